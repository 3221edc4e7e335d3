# The polling helper of the shell scripts. It also works in busybox's shell.
# shellcheck shell=sh

# wait_until SECONDS COMMAND...: repeats the command until it succeeds. On a timeout, it prints the
# command's last output and fails.
wait_until() {
    wait_deadline=$(($(date +%s) + $1))
    shift
    until wait_output=$("$@" 2>&1); do
        if [ "$(date +%s)" -ge "$wait_deadline" ]; then
            printf 'timed out waiting for: %s\n%s\n' "$*" "$wait_output" >&2
            return 1
        fi
        sleep "${wait_pause:-0.1}"
    done
}
