#!/bin/sh
# Writes the root file system of the shop's image to standard output.
set -eu
root=$(mktemp -d)
trap 'rm -r "$root"' EXIT
cd "$root"

chmod 755 .
mkdir bin etc data usr
cp "$(command -v busybox)" bin/
ln -s busybox bin/sh
ln -s usr/lib usr/lib64 .
printf 'root:x:0:0::/:/bin/sh\npostgres:x:70:70::/:/bin/sh\n' >etc/passwd
touch data/.keep
chown -R 70:70 data
tar -c .
