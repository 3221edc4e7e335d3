# The start of every suite's shell script. It prints the script's first comment for `--help`, and
# otherwise changes to the root of the checkout.
# shellcheck shell=sh

script=$(realpath "$0")
checkout=${script%/tests/*}

for argument in "$@"; do
    case $argument in -h | --help)
        sed -n '1d; /^#/!q; s/^# \{0,1\}//p' "$script"
        exit
        ;;
    esac
done

cd "$checkout" || exit
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
. tests/support/wait.sh

# enter_lab OPTION... -- ARGUMENT...: starts the script again inside `lab run`, and returns only
# there. Everything that the script starts or mounts from then on ends with it.
enter_lab() {
    [ "${LAB_SCRIPT:-}" != "$script" ] || return 0
    export LAB_SCRIPT="$script" PATH="$checkout/target/tools/servers/usr/bin:$PATH"

    # The script's path goes after the first `--`.
    separator=
    for argument in "$@"; do
        shift
        set -- "$@" "$argument"
        if [ "$argument" = -- ] && [ -z "$separator" ]; then
            separator=seen
            set -- "$@" "$script"
        fi
    done
    exec "${LAB_BIN:-$target/debug/lab}" run "$@"
}

# inside COMMAND...: runs a command on the lab's first host.
inside() { lab exec h1 "$@"; }

# skipped NAME REASON: reports a part that cannot run here, also in the summary of `./test`.
skipped() {
    mkdir -p "$target/test-logs"
    echo "skipped: $1: $2" | tee -a "$target/test-logs/skipped"
}

# use_current_docker SUITE: makes `lab dockerd` run the Docker from tests/support/tools/peers, unless
# DOCKERD_ROOT names another. Without one, it reports the suite as skipped, and exits.
use_current_docker() {
    export DOCKERD_ROOT="${DOCKERD_ROOT:-$checkout/target/tools/peers}"
    if ! "$DOCKERD_ROOT/bin/dockerd" --version 2>/dev/null; then
        skipped "$1" "no current Docker runs here: run tests/support/tools/peers"
        exit 77
    fi
    "$checkout/tests/support/tools/dockerd"
}
