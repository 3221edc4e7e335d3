# Prints what a task's main process sees, as lines of `FACT=VALUE`. It runs in busybox.
# shellcheck shell=sh

tr '\0' '\n' </proc/1/environ | sed 's/^/env /'
echo "command=$(tr '\0' ' ' </proc/1/cmdline)"
echo "directory=$(readlink /proc/1/cwd)"
echo "stdin=$(readlink /proc/1/fd/0 | tr -d 0-9)"
echo "hostname=$(hostname)"
echo "domainname=$(grep -c example /proc/sys/kernel/domainname)"
sed -nE 's/^(Uid|Gid|Groups|CapEff|CapBnd|NoNewPrivs|Seccomp):/status \1=/p' /proc/1/status

# The defaults depend on the machine, so only the values that the stack sets are reported.
echo "limit files=$(grep -cE 'open files +512 +1024 ' /proc/1/limits)"
echo "limit msgqueue=$(grep -cE 'msgqueue size +4096 +4096 ' /proc/1/limits)"
echo "limit oom_score_adj=$(grep -cx 100 /proc/1/oom_score_adj)"
echo "limit somaxconn=$(grep -cx 777 /proc/sys/net/core/somaxconn)"

# limit NAME CGROUP_V1_FILE CGROUP_V2_FILE
limit() {
    cat "/sys/fs/cgroup/$2" "/sys/fs/cgroup/$3" 2>/dev/null |
        sed -E "s/ .*//; s/^(-1|[0-9]{19})$/max/; s/^/limit $1=/"
}
limit memory memory/memory.limit_in_bytes memory.max
limit cpu cpu/cpu.cfs_quota_us cpu.max
limit pids pids/pids.max pids.max

# tests/compat/isolation compares the mounts below /proc, /sys and /dev.
awk '$5 !~ "^/(proc|sys|dev)" { print "mount " $5 "=" substr($6, 1, 2) }' /proc/1/mountinfo
echo "propagation=$(grep -c ' /data/bind .* master:' /proc/1/mountinfo)"
for path in /dev/shm /data/tmpfs /data/options; do
    [ ! -e $path ] || echo "size $path=$(($(stat -f -c '%b * %S' $path)))"
done
for path in /data/* /run/secrets/* /config/* /short /dev/extra; do
    [ ! -e "$path" ] || stat -c 'file %n=%A %u:%g' "$path"
    [ ! -f "$path" ] || echo "content $path=$(cat "$path")"
done

ip -o -4 address | while read -r _ name _ address _; do
    echo "interfaces=$name"
    echo "interface ${address%/*} prefix=${address#*/}"
    echo "interface ${address%/*} mtu=$(cat "/sys/class/net/$name/mtu")"
done
ip route | awk '$1 == "default" { print "gateway=" $3 }'
awk '/^[^#]/ { for (i = 2; i <= NF; i++) print "hosts " $i "=" $1 }' /etc/hosts
sed -nE 's/^([a-z]+) /resolv.conf \1=/p' /etc/resolv.conf
