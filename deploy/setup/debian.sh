#!/bin/bash
# Gets Debian packages from the mirror in the settings of apt. Needs no root, and does not change the system.
#
#   debian.sh mirror                                       prints the address of the mirror
#   debian.sh unpack DIRECTORY PACKAGE...                  unpacks packages of this release, with all dependencies
#   debian.sh unpack-from RELEASE DIRECTORY PACKAGE...     unpacks packages of another release, without dependencies
#   debian.sh unpack-all-from RELEASE DIRECTORY PACKAGE... the same with all dependencies, down to the C library
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/lists/partial" "$work/archives/partial"
# Private package lists, in which no package is installed. The hooks of the machine would write into the
# system.
touch "$work/status"
cat >"$work/apt.conf" <<END
Dir::State::lists "$work/lists";
Dir::State::status "$work/status";
Dir::Cache "$work";
Dir::Cache::archives "$work/archives";
Debug::NoLocking "true";
APT::Sandbox::User "$(id -un)";
Acquire::Languages "none";
#clear APT::Update;
END

apt() {
    apt-get --config-file "$work/apt.conf" -qq --yes "$@"
}

# Only the package lists show which of the sources is Debian's own archive.
mirror() {
    # shellcheck disable=SC2016 # apt-get expands $(REPO_URI).
    local query=(indextargets --format '$(REPO_URI)' 'Label: Debian' 'Component: main') found
    found=$(apt-get "${query[@]}")
    if [ -z "$found" ]; then
        apt update >&2 || true
        found=$(apt "${query[@]}")
    fi
    found=${found%%$'\n'*}
    if [ -z "$found" ]; then
        echo "debian.sh: the sources of apt contain no reachable mirror of Debian" >&2
        return 1
    fi
    # Debian's cloud images name a file that lists the mirrors.
    if [[ "$found" = mirror+file:* ]]; then
        found=${found#mirror+file:}
        found=$(awk '!/^#/ && NF { print $1; exit }' "${found%/}")
    fi
    echo "$found"
}

select_release() { # release
    local address
    address=$(mirror)
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $address $1 main" >"$work/sources.list"
    echo "Dir::Etc::sourcelist \"$work/sources.list\"; Dir::Etc::sourceparts \"/dev/null\";" >>"$work/apt.conf"
    apt update
}

extract() { # directory
    mkdir -p "$1"
    for package in "$work"/archives/*.deb; do dpkg-deb --extract "$package" "$1"; done
}

case "${1:-}" in
mirror)
    mirror
    ;;
unpack)
    # An unreachable source of other packages is no failure.
    apt update || true
    apt install --download-only --no-install-recommends "${@:3}"
    extract "$2"
    ;;
unpack-from)
    select_release "$2"
    (cd "$work/archives" && apt download "${@:4}")
    extract "$3"
    ;;
unpack-all-from)
    select_release "$2"
    apt install --download-only --no-install-recommends "${@:4}"
    extract "$3"
    ;;
*)
    sed -n 's/^#   /usage: /p' "$0" >&2
    exit 2
    ;;
esac
