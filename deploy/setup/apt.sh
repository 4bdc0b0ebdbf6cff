#!/bin/bash
# Installs the missing Debian packages of packages/NAME.apt, for deps.sh. Usage: apt.sh NAME...
#
# A line of a list names a package. A command may follow, which succeeds if this machine can do without the package,
# for example because it runs another distribution. By default, a program with the package's name is enough.
# shellcheck disable=SC2329 # The lists call the functions.
set -euo pipefail
scripts=$(dirname "$0")
unpacked=${XDG_CACHE_HOME:-${HOME:-}/.cache}/nezha/debian
PATH=$PATH:/usr/sbin:/sbin

has() { command -v "$1" >/dev/null; }
has_file() { compgen -G "/$1" || compgen -G "$unpacked/*/$1"; }
has_libclang() {
    if [ -n "${LIBCLANG_PATH:-}" ]; then return 0; fi
    has_file "usr/lib*/libclang.so*" || has_file "usr/lib*/llvm*/lib*/libclang.so*" || return 1
    has_file "usr/lib*/clang/*/include/stdbool.h" || has_file "usr/lib*/llvm*/lib/clang/*/include/stdbool.h"
}
is_root() { [ "$(id -u)" -eq 0 ]; }
as_root() { if is_root; then "$@"; else sudo "$@"; fi; }

missing_packages() { # list
    grep '^[^#]' "$1" | while read -r package check; do
        if [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null)" != installed ]; then
            eval "${check:-has $package}" </dev/null &>/dev/null || echo "$package"
        fi
    done
}

# On a terminal, asks once for permission to use sudo. Without one, uses sudo only if it needs no password.
can_become_root() {
    if is_root; then return 0; fi
    has sudo || return 1
    if [ -t 0 ]; then
        [ -n "${answer:-}" ] || read -rp "Install missing packages with sudo apt-get? [y/N] " answer
        [[ "${answer:=n}" = [yY]* ]] && sudo --validate
    else
        sudo --non-interactive true 2>/dev/null
    fi
}

apt_install() { # package...
    # Without this setting, the package postgresql creates and starts a server of its own.
    local setting=/etc/postgresql-common/createcluster.d/nezha.conf result=0
    if [[ " $* " = *" postgresql "* ]]; then
        echo "create_main_cluster = false" | as_root install -D -m 644 /dev/stdin "$setting"
    fi
    # An unreachable source of other packages is no failure.
    as_root apt-get update -qq || true
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null || result=1
    if [ -e "$setting" ]; then as_root rm "$setting"; fi
    return "$result"
}

code=0
for name in "$@"; do
    [ -e "$scripts/packages/$name.apt" ] || continue
    mapfile -t missing < <(missing_packages "$scripts/packages/$name.apt")
    [ "${#missing[@]}" -gt 0 ] || continue
    echo "missing Debian packages for '$name': ${missing[*]}"
    if ! has apt-get; then
        echo "apt-get not found: install the equivalent packages of your distribution" >&2
        code=1
    elif can_become_root; then
        apt_install "${missing[@]}" || code=1
    elif [[ "$name" =~ ^(build|test)$ ]]; then
        "$scripts/install-for-user.sh" "$name" || code=1
    else
        echo "cannot install them without root: run 'apt-get install --no-install-recommends ${missing[*]}' as root" >&2
        code=1
    fi
done
exit "$code"
