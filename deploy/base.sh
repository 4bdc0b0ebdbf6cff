#!/bin/bash
# Creates the base image of the build stage from Debian packages, for machines that cannot reach a registry.
# Uses the Debian release of this machine, because binaries that were built here need its C library. Does
# nothing if the image exists. Prints the name of the image.
set -euo pipefail

# shellcheck source=/dev/null
release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
if ! [ -e /etc/debian_version ] || [ -z "$release" ]; then
    echo "base.sh: this machine does not run Debian; set BASE to a Rust image" >&2
    exit 1
fi
base=nezha-base:$release
# The tests remove the image after each run.
archive=${XDG_CACHE_HOME:-$HOME/.cache}/nezha/base-$release.tar
create_archive() {
    if [ "$(id -u)" -ne 0 ]; then
        echo "base.sh: debootstrap needs root" >&2
        exit 1
    fi
    root=$(mktemp -d)
    trap 'rm -rf "$root"' EXIT
    echo "creating $base from Debian packages (takes about a minute)" >&2
    mirror=$("$(dirname "$0")/setup/debian.sh" mirror)
    # debootstrap does not read the settings of apt.
    eval "$(apt-config shell http_proxy Acquire::http::Proxy https_proxy Acquire::https::Proxy)"
    export http_proxy https_proxy
    # binutils contains strip.
    if ! debootstrap --variant=minbase --include=binutils,libstdc++6 "$release" "$root" "$mirror" >"$root.log" 2>&1; then
        tail -20 "$root.log" >&2
        exit 1
    fi
    rm "$root.log"
    mkdir -p "${archive%/*}"
    tar -C "$root" --exclude '*.deb' -cf "$archive.$$" . && mv "$archive.$$" "$archive"
}
if ! docker image inspect "$base" >/dev/null 2>&1; then
    # An older archive lacks the security updates.
    [ -n "$(find "$archive" -mtime -7 2>/dev/null)" ] || create_archive
    docker import --message "debootstrap $release" "$archive" "$base" >/dev/null
fi
echo "$base"
