# The kernel and the files of a guest, for the scripts that source this.
#
# Wants `say`, $work, the folder of the kernel, and $root, the guest's root. `unpack_kernel` sets $version.
# shellcheck shell=bash

# The kernel that the meta package names now.
unpack_kernel() {
    local package
    package=$(apt-cache depends linux-image-cloud-amd64 |
        sed -n 's/^ *Depends: *\(linux-image-.*-cloud-amd64\)$/\1/p' | head -1)
    [ -n "$package" ] || { say "apt knows no linux-image-cloud-amd64; run apt-get update"; exit 1; }
    if [ ! -e "$work/$package.done" ]; then
        say "downloading $package"
        rm -rf "$work/kernel" "$work"/*.deb
        (cd "$work" && apt-get download "$package" 2>/dev/null)
        dpkg-deb -x "$work"/"$package"_*.deb "$work/kernel"
        depmod -b "$work/kernel" "${package#linux-image-}"
        rm -f "$work"/*.deb
        touch "$work/$package.done"
    fi
    version=${package#linux-image-}
}

# A program with the libraries it needs, at the same places.
copy_program() {
    local from=$1 to=$2 library
    strip -g -o "$root$to" "$from"
    for library in $(ldd "$from" | grep -o '/[^ ]*'); do
        [ -e "$root$library" ] && continue
        mkdir -p "$root$(dirname "$library")"
        cp -L "$library" "$root$library"
    done
}

# copy_modules [MODULE...]: those that a node needs, and these. /modules/order lists them.
copy_modules() {
    local module path
    # Kernels differ in what is a module and what is built in.
    for module in overlay veth bridge vxlan macvlan ipvlan dummy 8021q nf_tables nft_chain_nat \
        nft_masq nft_nat nft_ct nft_fib_inet nft_counter nft_numgen nft_objref nft_reject_inet \
        nfnetlink_cttimeout nf_conntrack_netlink tcp_diag sctp sch_netem sch_ingress cls_bpf tun \
        wireguard nft_compat nft_limit nft_log nft_reject_ipv4 nft_reject_ipv6 ipt_REJECT ip6t_REJECT \
        ip6t_rt ip_tables ip6_tables nf_log_syslog xt_addrtype xt_comment xt_conntrack xt_hl xt_limit \
        xt_LOG xt_MASQUERADE xt_nat xt_recent xt_tcpudp "$@"; do
        modprobe -d "$work/kernel" -S "$version" --show-depends "$module" 2>/dev/null |
            sed -n 's/^insmod \([^ ]*\).*/\1/p' || true
    done | awk '!seen[$0]++' | while read -r path; do
        cp "$path" "$root/modules/"
        echo "/modules/$(basename "$path")" >> "$root/modules/order"
    done
}

# Docker and its client, with everything that Swarm mode needs. DOCKERD_ROOT names another one than
# Debian 12's.
copy_docker() {
    tests/support/tools/dockerd
    local docker=${DOCKERD_ROOT:-$PWD/target/clients/dockerd} iptables=$PWD/target/clients/iptables
    local path=$docker/usr/sbin:$docker/usr/bin:$docker/bin:$iptables/usr/sbin:$PWD/target/clients:$PATH
    local libraries=lib/x86_64-linux-gnu
    local library_path=$docker/$libraries:$docker/usr/$libraries:$iptables/usr/$libraries
    local program
    for program in dockerd docker-proxy docker containerd containerd-shim-runc-v2 iptables runc ip; do
        LD_LIBRARY_PATH=$library_path copy_program "$(PATH=$path type -P "$program")" "/bin/$program"
    done
    cp -a "$iptables/usr/$libraries/xtables" "$root/xtables"
    echo "$library_path" >"$root/etc/library-path"
    copy_modules br_netfilter ip_vs ip_vs_rr xt_ipvs xt_mark xt_REDIRECT xt_state xfrm_user
}

# boot_guest MEGABYTES: runs $root/init without a network, until it powers off. It packs and then
# removes $initramfs, the parent of $root, and writes the console to $log.
boot_guest() {
    cp /bin/busybox "$root/bin/"
    cp /bin/busybox "$initramfs/bin/"
    cp tests/machines/guest/first-init "$initramfs/init"
    (cd "$initramfs" && find . | cpio --quiet -o -H newc) >"$initramfs.cpio"

    # With fixed addresses, QEMU reuses its translation of a program each time that it starts.
    timeout 1800 tests/support/tools/qemu x86_64 -accel tcg,thread=single -m "$1" -nographic -no-reboot \
        -nic none -kernel "$work/kernel/boot/vmlinuz-$version" -initrd "$initramfs.cpio" \
        -append "console=ttyS0 quiet panic=-1 mitigations=off norandmaps" </dev/null >"$log" 2>&1 || true
    rm -rf "$initramfs" "$initramfs.cpio"
}
