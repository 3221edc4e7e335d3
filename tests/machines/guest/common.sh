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
