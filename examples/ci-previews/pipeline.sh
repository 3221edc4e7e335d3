#!/bin/sh
# The steps of the pipeline, for any CI system. README.md lists the variables.
set -eu

deploy() {
    # The nodes keep this login, so it should be read-only and must outlive the job.
    printf %s "$PULL_PASSWORD" | shoal login -u "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}"
    shoal stack deploy --with-registry-auth --prune -c compose.yaml "$@"
    echo "Deployed to https://$SITE_NAME"
}

case ${1:-} in
    build)
        printf %s "$PUSH_PASSWORD" |
            docker login -u "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}"
        docker build -t "$IMAGE" .
        docker push "$IMAGE"
        ;;
    production)
        export SITE_NAME="$DOMAIN" REPLICAS=2
        deploy shop
        ;;
    preview)
        export SITE_NAME="pr-$2.$PREVIEW_DOMAIN"
        deploy --expires "${PREVIEW_LIFETIME:-3d}" --expire-volumes "pr-$2"
        ;;
    *)
        echo "usage: $0 build | production | preview NUMBER" >&2
        exit 2
        ;;
esac
