# A host in a network namespace with one daemon, for the scripts that source this.
#
# Wants $name, of the namespace, and $work, a folder for the daemon's log and data; runs in the root of the
# project, `$here`. `$DOCKER_HOST` is the daemon's. After `begin_host`, `end_host` removes all of it.
# shellcheck shell=sh

here=$PWD
PATH=$here/target/tools/servers/usr/bin:$PATH
run=/run/$name
export DOCKER_HOST="unix://$run/shoal.sock"
program=${SHOAL_BIN:-${CARGO_TARGET_DIR:-$here/target}/debug/shoal}
host_pids=

inside() { nsenter --net="/run/netns/$name" "$@"; }
shoal() { "$program" -H "$DOCKER_HOST" "$@"; }

# skipped NAME REASON: reports a part that cannot run here, also in the summary of `./test`
skipped() {
    mkdir -p "${CARGO_TARGET_DIR:-$here/target}/test-logs"
    echo "skipped: $1: $2" | tee -a "${CARGO_TARGET_DIR:-$here/target}/test-logs/skipped"
}

begin_host() {
    ip netns add "$name"
    ip -n "$name" link set lo up
    ip -n "$name" link add eth0 type veth peer name eth1
    ip -n "$name" link set eth0 up
    ip -n "$name" link set eth1 up
    ip -n "$name" addr add 10.254.9.2/24 dev eth0
    ip -n "$name" route add default via 10.254.9.1
}

# in_background LOG COMMAND...: in the host, until `end_host`
in_background() {
    log=$1
    shift
    # Without `inside`: the pid is the command's own.
    nsenter --net="/run/netns/$name" "$@" >"$log" 2>&1 &
    host_pids="$! $host_pids"
}

# wait_for LOG COMMAND...: until it succeeds
wait_for() {
    log=$1 tries=0
    shift
    until "$@" >/dev/null 2>&1; do
        tries=$((tries + 1))
        [ "$tries" -lt 300 ] || { echo "no success of \`$*\` after 30 s: see $log" >&2; exit 1; }
        sleep 0.1
    done
}

# begin_daemon SETTING...: takes lines of shoal.toml, and waits until the daemon responds
begin_daemon() {
    printf '%s\n' "$@" | cat "$here/tests/support/ignore-disk-usage.toml" - >"$work/shoal.toml"
    in_background "$work/daemon.log" "$program" daemon --data-dir "$work/data" --run-dir "$run" \
        --config "$work/shoal.toml"
    wait_for "$work/daemon.log" shoal version
}

# Containers and netd outlive a daemon. Its cgroups carry the id of its data directory.
end_leftovers() {
    instance=$(cat "$work/data/instance" 2>/dev/null) && [ -n "$instance" ] || return 0
    cgroups=$(find /sys/fs/cgroup -depth -type d -path "*/shoal/$instance*" 2>/dev/null)
    for cgroup in $cgroups; do
        xargs -r kill -9 <"$cgroup/cgroup.procs"
        [ -e "$cgroup/freezer.state" ] && echo THAWED >"$cgroup/freezer.state"
    done
    ip netns pids "$name" | xargs -r kill -9
    for cgroup in $cgroups; do
        rmdir "$cgroup" || { sleep 0.2; rmdir "$cgroup"; }
    done
    awk -v run="$run/" -v data="$work/data/" 'index($2 "/", run) == 1 || index($2 "/", data) == 1 { print $2 }' \
        /proc/self/mounts | sort -r | xargs -r -n 1 umount -l
}

end_host() {
    shoal swarm leave --force >/dev/null 2>&1 || true
    { shoal ps -aq | timeout 60 xargs -r "$program" -H "$DOCKER_HOST" rm -f; } >/dev/null 2>&1 || true
    for pid in $host_pids; do
        kill "$pid" 2>/dev/null || true
        wait "$pid" 2>/dev/null || true
    done
    end_leftovers 2>/dev/null || true
    ip netns del "$name"
    rm -rf --one-file-system "$run" "$work/data"
}
