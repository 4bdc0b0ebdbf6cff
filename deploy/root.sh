#!/bin/bash
# Creates the root file system of the image: the two programs, the libraries that they load, licences, and CA
# certificates. Runs in the build stage. Usage: root.sh ROOT VOLUME [BINARIES]. In VOLUME, it creates the
# empty directories `data` and `secret` with the mode of new volumes.
#
# The script copies the programs from the directory BINARIES. Without this argument, it copies the programs,
# licences and certificates that deploy/image.sh has put next to it.
set -euo pipefail

here=$(dirname "$0")
root=${1:?directory for the root file system is missing} volume=${2:?directory for the volume is missing}
docs=$root/usr/share/doc
if [ "$#" -gt 2 ]; then
    binaries=$3 certificates=/etc/ssl/certs/ca-certificates.crt
    "$here/setup/rocksdb.sh" copy "$binaries/kvd" "$root/usr/local/lib/nezha"
else
    binaries=$here certificates=$here/ca-certificates.crt
    install -D -m 0644 -t "$docs/nezha" "$here"/licenses/*
    if [ -d "$here/lib" ]; then install -D -t "$root/usr/local/lib/nezha" "$here"/lib/*; fi
fi

mkdir -p "$root/usr/local/bin" "$root/etc"
install -m 0755 "$binaries/kvd" "$binaries/kvctl" "$root/usr/local/bin/"
# Debug information takes half of the size. Symbols remain, for backtraces.
strip --strip-debug "$root/usr/local/bin/"*

# `ldd` uses the loader of this release, and therefore finds libraries that would be missing in the image.
loaded=$(ldd "$root/usr/local/bin/"*)
if grep "not found" <<<"$loaded" >&2; then
    echo "root.sh: a library is missing" >&2
    exit 1
fi
# Lines of libraries: `libc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x...)`. Line of the loader:
# `/lib64/ld-linux-x86-64.so.2 (0x...)`.
mapfile -t libraries < <(awk '$2 == "=>" { print $3 } $1 ~ /^\// && NF == 2 { print $1 }' <<<"$loaded" | grep -v /lib/nezha/ | sort -u)
for library in "${libraries[@]}"; do
    install -D -m 0755 "$(readlink -f "$library")" "$root/$library"
done
# Under this name, kvd takes the flags of etcd.
ln -s kvd "$root/usr/local/bin/etcd"
for package in libc6 libstdc++6; do install -D -m 0644 -t "$docs/$package" "/usr/share/doc/$package/copyright"; done
cp -r /usr/share/common-licenses "$root/usr/share/"
# Backups and restores verify the certificate of an S3 server.
install -D -m 0644 "$certificates" "$root/etc/ssl/certs/ca-certificates.crt"
# The C library resolves the names of members: first with /etc/hosts, then with DNS.
echo "hosts: files dns" >"$root/etc/nsswitch.conf"
# Lets tools show the name of the user.
echo "nezha:x:65532:65532:Nezha:/data:/nologin" >"$root/etc/passwd"
echo "nezha:x:65532:" >"$root/etc/group"
# For the temporary file of `kvctl import`.
install -d -m 1777 "$root/tmp"
install -d -m 0700 "$volume/data" "$volume/secret"
find "$root" -type f -exec ls -l {} +
