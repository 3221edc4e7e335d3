# Save this as .github/workflows/deploy.yml.
name: Deploy

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read
  id-token: write

concurrency:
  group: deploy-${{ github.ref }}

jobs:
  deploy:
    # Pull requests from forks get no secrets, and shouldn't run on your cluster.
    if: >-
      github.event_name == 'push' ||
      github.event.pull_request.head.repo.full_name == github.repository
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: ${{ github.event_name == 'push' && 'production' || 'preview' }}
    env:
      IMAGE: ${{ vars.IMAGE_REPOSITORY }}:${{ github.sha }}
      REGISTRY_USER: ${{ vars.REGISTRY_USER }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Get Shoal's CLI
        working-directory: ${{ runner.temp }}
        run: |
          curl -fsSL -o shoal.deb '${{ vars.SHOAL_DEB_URL }}'
          echo '${{ vars.SHOAL_DEB_SHA256 }}  shoal.deb' | sha256sum --check
          dpkg-deb -x shoal.deb shoal
          echo "$PWD/shoal/usr/bin" >>"$GITHUB_PATH"

      - name: Build and push
        env:
          PUSH_PASSWORD: ${{ secrets.PUSH_PASSWORD }}
        run: ./pipeline.sh build

      - name: Deploy
        env:
          SHOAL_HOST: ${{ vars.SHOAL_HOST }}
          # Production has none, so `shoal` exchanges the job's ID token.
          SHOAL_TOKEN: ${{ secrets.SHOAL_TOKEN }}
          PULL_PASSWORD: ${{ secrets.PULL_PASSWORD }}
          DOMAIN: ${{ vars.DOMAIN }}
          PREVIEW_DOMAIN: ${{ vars.PREVIEW_DOMAIN }}
          TARGET: ${{ github.event_name == 'push' && 'production' || 'preview' }}
        run: ./pipeline.sh "$TARGET" ${{ github.event.number }}
