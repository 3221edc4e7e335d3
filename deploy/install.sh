#!/bin/sh
# Installs, upgrades or uninstalls Shoal in /usr/local. Run it with --help for details.
#
# An upgrade keeps the previous files until the new daemon is running, and restores them if it
# isn't. If the script is interrupted, run it again.
set -eu
umask 022

PREFIX=/usr/local
OWN=$PREFIX/lib/shoal
# The installed files, relative to PREFIX.
MANIFEST=$OWN/files
# Exists once an install has succeeded, which makes the next one an upgrade.
COMPLETE=$OWN/complete
# Hard links to the files of the last version that worked, while an upgrade is in progress.
PREVIOUS=$OWN/previous
WORK=$PREFIX/lib/shoal.tmp
DOWNLOAD_BYTES_MAX=1073741824

usage() {
    cat <<'EOF'
Usage: install.sh [--sha256 HEX] TARBALL|URL
       install.sh uninstall [--force]

Installs Shoal in /usr/local and starts the daemon. If Shoal is already installed, upgrades it
while containers keep running.

The tarball is verified with the file SHA256SUMS next to it.

Options:
  --sha256 HEX   Verify the tarball with this checksum instead. Required for http:// URLs
  --force        Uninstall even if the node is in a cluster or containers are still running

Uninstalling keeps your data in /var/lib/shoal and your settings in /etc/shoal.
EOF
}

say() { printf 'install.sh: %s\n' "$*"; }
die() {
    say "$*" >&2
    exit 1
}

prepare() {
    [ "$(uname -s)" = Linux ] || die "the daemon only runs on Linux"
    [ "$(id -u)" = 0 ] || die "run this script as root"
    for program in flock gzip sha256sum tar timeout; do
        command -v "$program" >/dev/null || die "$program is missing: install it and try again"
    done
    exec 9>/run/shoal-install.lock
    flock --nonblock 9 || die "another install is in progress"
    trap 'rm -rf "$WORK"' EXIT
    trap 'exit 1' HUP INT TERM
}

# fetch SOURCE FILE
fetch() {
    case $1 in
        http://* | https://*)
            command -v curl >/dev/null || die "curl is missing: install it, or download the tarball"
            # A checksum from an unencrypted connection proves nothing.
            protocols=https
            [ -z "$checksum" ] || protocols=http,https
            curl --fail --silent --show-error --location --globoff --proto "=$protocols" \
                --proto-redir "=$protocols" --connect-timeout 20 --speed-limit 1024 --speed-time 30 \
                --max-time 3600 --max-filesize "$DOWNLOAD_BYTES_MAX" --output "$2" --url "$1"
            ;;
        *) [ -f "$1" ] && cp -- "$1" "$2" ;;
    esac
}

# Prints the tarball's checksum from the SHA256SUMS next to it.
listed_checksum() {
    case $source in
        http://*) die "an http:// URL needs --sha256, because anyone could replace its SHA256SUMS" ;;
        https://*) location=${source%%\?*} ;;
        *) location=$source ;;
    esac
    sums=$(dirname -- "$location")/SHA256SUMS
    fetch "$sums" "$WORK/sums" || die "cannot read $sums: provide that file, or pass --sha256"
    # Dropping these bytes makes a file with a BOM, CRLF or UTF-16 read like a clean one.
    LC_ALL=C tr -d '\000\r\357\273\277\376\377' <"$WORK/sums" >"$WORK/sums.clean"
    while read -r sum name || [ -n "$sum" ]; do
        case ${name#\*} in
            "${location##*/}" | "./${location##*/}") echo "$sum" && return ;;
        esac
    done <"$WORK/sums.clean"
    die "$sums doesn't list ${location##*/}"
}

download_and_verify() {
    case $source in
        http://* | https://*) ;;
        *) [ -f "$source" ] || die "$source is not a file or an https:// URL" ;;
    esac
    expected=$checksum
    [ -n "$expected" ] || expected=$(listed_checksum)
    expected=$(printf %s "$expected" | tr A-F a-f)
    fetch "$source" "$WORK/tarball" || die "cannot fetch $source"
    actual=$(sha256sum <"$WORK/tarball")
    [ "${actual%% *}" = "$expected" ] ||
        die "checksum mismatch: $source has ${actual%% *}, expected $expected. Nothing was changed."
}

unpack() {
    mkdir "$WORK/new"
    # tar detects the compression, which `node add` leaves out.
    tar -xf "$WORK/tarball" -C "$WORK/new" --strip-components 1 --no-same-owner ||
        die "cannot unpack $source. Use the .tar.gz of a release, and check the free disk space."
    [ -f "$WORK/new/lib/shoal/files" ] || die "$source is not a Shoal release"
    version=$("$WORK/new/bin/shoal" --version) ||
        die "the binary in $source doesn't run here. Check that it is the $(uname -m) release," \
            "and that $PREFIX isn't mounted noexec."
}

# Links a file if possible, which needs no disk space.
duplicate() { ln -f "$1" "$2" 2>/dev/null || cp -p "$1" "$2"; }
inode_of() { stat -c %d:%i "$1" 2>/dev/null; }

# After an interrupted upgrade, the saved files are still the last ones that worked.
save_previous() {
    [ ! -d "$PREVIOUS" ] || return 0
    while read -r file; do
        [ -f "$PREFIX/$file" ] || continue
        mkdir -p "$(dirname "$WORK/previous/$file")"
        duplicate "$PREFIX/$file" "$WORK/previous/$file"
    done <"$MANIFEST"
    mv "$WORK/previous" "$PREVIOUS"
}

# Moving the directory first keeps a half-deleted one from being restored later.
discard_previous() { mv "$PREVIOUS" "$WORK/discarded"; }

remove_staged() { while read -r staged; do rm -f "$PREFIX/$staged.new"; done <"$list"; }

# Installs the files below a directory. All are written in full before the first is renamed into
# place, so a full disk leaves the installed version as it is.
replace_files() {
    list=$1/lib/shoal/files
    remove_staged
    while read -r file; do
        [ -f "$1/$file" ] || continue
        [ "$(inode_of "$1/$file")" != "$(inode_of "$PREFIX/$file")" ] || continue
        mkdir -p "$(dirname "$PREFIX/$file")" && duplicate "$1/$file" "$PREFIX/$file.new" && continue
        remove_staged
        die "cannot write $PREFIX/$file"
    done <"$list"
    sync -f "$OWN" "$PREFIX/bin"
    if [ -f "$MANIFEST" ]; then
        grep -vxFf "$list" "$MANIFEST" | while read -r file; do rm -f "$PREFIX/$file"; done
    fi
    while read -r file; do
        [ ! -f "$PREFIX/$file.new" ] || mv -f "$PREFIX/$file.new" "$PREFIX/$file"
    done <"$list"
    sync -f "$OWN" "$PREFIX/bin"
    # Files keep the SELinux label of the directory in which they were unpacked.
    if command -v restorecon >/dev/null; then
        sed "s|^|$PREFIX/|" "$list" | restorecon -i -f - || true
    fi
}

lifecycle() { sh "$OWN/lifecycle" "$@" 9>&-; }

first_install() {
    [ ! -d "$PREVIOUS" ] || discard_previous
    replace_files "$WORK/new"
    lifecycle installed || [ $? = 3 ] ||
        die "the files are installed, but the daemon isn't running. Fix the cause and run this again."
    touch "$COMPLETE"
    say "installed $version"
}

upgrade() {
    state_before=$(lifecycle state)
    # After an interrupted upgrade, the state is already that of the new version.
    [ ! -d "$PREVIOUS" ] || state_before=unknown
    save_previous
    replace_files "$WORK/new"
    status=0
    lifecycle upgraded || status=$?
    # Going back wouldn't help a node that had the same problem before.
    if [ "$status" = 0 ] || { [ "$status" = 3 ] && [ "${state_before:-error}" = error ]; }; then
        discard_previous
        say "upgraded to $version"
        return
    fi
    # A daemon that is recovering many containers must not be interrupted.
    [ "$status" != 4 ] || die "the new files are installed. Once the daemon is up, run this again."
    say "the upgrade failed, restoring the previous version" >&2
    replace_files "$PREVIOUS"
    discard_previous
    lifecycle restored || die "the previous version is restored, but it doesn't work either"
    die "$version was not installed. The previous version is running again."
}

install() {
    if [ -e /usr/lib/systemd/system/shoal.service ]; then
        die "Shoal is installed as a package. Upgrade it with apt or dnf, or remove it first."
    fi
    rm -rf "$WORK"
    mkdir -p "$WORK"
    download_and_verify
    unpack
    if [ -e "$COMPLETE" ]; then upgrade; else first_install; fi
}

uninstall() {
    [ -f "$MANIFEST" ] ||
        die "Shoal wasn't installed by this script. If it is a package, remove it with apt or dnf."
    # An interrupted uninstall may have stopped the daemon and removed the binary already.
    if [ -f "$PREFIX/bin/shoal" ]; then
        if [ -z "$force" ] && lifecycle is-member; then
            die "this node is in a cluster. Run 'shoal swarm leave' first, or pass --force."
        fi
        lifecycle removing || [ -n "$force" ] ||
            die "no files were removed. To remove them anyway, pass --force. To keep using Shoal," \
                "run 'systemctl enable --now shoal'."
        rm -f "$COMPLETE" "$PREFIX/bin/shoal"
    fi
    list=$MANIFEST
    remove_staged
    grep -v '^lib/shoal/' "$MANIFEST" | while read -r file; do rm -f "$PREFIX/$file"; done
    rmdir "$PREFIX/share/doc/shoal" 2>/dev/null || true
    rm -rf "$OWN"
    [ ! -d /run/systemd/system ] || systemctl daemon-reload
    say "uninstalled Shoal. Your data in /var/lib/shoal and settings in /etc/shoal were kept."
}

set_checksum() {
    checksum=$1
    case $checksum in
        *[!0-9a-fA-F]*) ;;
        *) [ "${#checksum}" != 64 ] || return 0 ;;
    esac
    die "--sha256 needs 64 hexadecimal digits"
}

main() {
    source=
    checksum=
    force=
    while [ $# -gt 0 ]; do
        case $1 in
            -h | --help) usage && exit ;;
            --force) force=yes ;;
            --sha256) set_checksum "${2:-}" && shift ;;
            --sha256=*) set_checksum "${1#*=}" ;;
            -*) die "unknown option $1. See --help." ;;
            *)
                [ -z "$source" ] || die "unexpected argument $1. See --help."
                source=$1
                ;;
        esac
        shift
    done
    case $source in
        "") usage >&2 && exit 2 ;;
        uninstall) [ -z "$checksum" ] || die "--sha256 doesn't apply to uninstall" ;;
        *) [ -z "$force" ] || die "--force only applies to uninstall" ;;
    esac
    prepare
    if [ "$source" = uninstall ]; then uninstall; else install; fi
}

# Nothing runs until the whole script has been read, which matters if it comes from a pipe.
main "$@"
