#!/bin/bash
# Installs what is missing from the lists in packages/. Needs neither a network nor sudo if nothing is missing, starts
# no service, and uses the mirrors that this machine has configured. After a failure, it still installs the rest.
#
#   deps.sh NAME...                          installs the lists NAME.*
#   deps.sh conda PACKAGE VERSION [BUILD]    installs one package from conda-forge as target/PACKAGE
#
# apt.sh installs the list NAME.apt into the system. Each other list becomes target/NAME, or target/FOLDER if it is
# called NAME.FOLDER.KIND. The function install_KIND below says how.
# shellcheck disable=SC2329 # `provide` calls the functions install_KIND.
set -euo pipefail
shopt -s nullglob
scripts=$(cd "$(dirname "$0")" && pwd)
target=${scripts%/deploy/setup}/target
cache=${XDG_CACHE_HOME:-${HOME:-}/.cache}/nezha
export PATH=$cache/debian/bin:$PATH PIP_QUIET=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore

fail() {
    echo "$1" >&2
    exit "${2:-1}"
}

# Packages from conda-forge.
install_conda() { # folder, package...
    local conda
    conda=$(command -v micromamba || command -v mamba || command -v conda) || fail "micromamba, mamba or conda is needed"
    CONDA_PKGS_DIRS=$1.download "$conda" create --yes --quiet --override-channels --channel conda-forge --prefix "$@"
}

# Packages from PyPI, in a virtual environment. Only target/python is a plain folder, which any Python can import from.
install_pip() { # folder, requirement...
    local python=python3
    case "$1" in
    */python) python3 -m pip install --no-warn-conflicts --target "$@"; return ;;
    # The tests run Patroni as another user, who may not be able to read this user's Python.
    */patroni) python=/usr/bin/python3 ;;
    esac
    "$python" -m venv --without-pip "$1" && python3 -m pip --python "$1/bin/python" install --use-pep517 "${@:2}"
}

# Wheels from PyPI, in the folder wheels/ of a virtual environment. Each line is resolved separately.
install_wheels() { # folder, line...
    printf '%s\n' "${@:2}" | xargs -L 1 "${1%/wheels}/bin/python" -m pip wheel --wheel-dir "$1"
}

# Debian packages that are only unpacked.
install_unpack() { "$scripts/debian.sh" unpack "$@"; }

# Fills a folder, unless its file `installed` already lists these packages. The lock prevents concurrent installations.
provide() ( # kind, folder, package...
    folder=$2 packages=("${@:3}")
    mkdir -p "$(dirname "$folder")" && exec 9>"$folder.lock" && flock 9 || exit
    if [ "$(cat "$folder/installed" 2>/dev/null)" = "${packages[*]}" ]; then exit 0; fi
    echo "installing into $folder: ${packages[*]}"
    trap 'rm -rf "$folder.download"' EXIT
    rm -rf "$folder"
    ("install_$1" "$folder" "${packages[@]}") || fail "cannot install ${packages[*]}"
    echo "${packages[*]}" >"$folder/installed"
)

# Conda environments are large, so all clones share them.
provide_cached() { # name, version, package...
    provide conda "$cache/$1-$2" "${@:3}" && mkdir -p "$target" && ln -sfT "$cache/$1-$2" "$target/$1"
}

if [ "${1:-}" = conda ] && [ "$#" -ge 3 ]; then
    provide_cached "$2" "$3" "$2=$3${4:+=$4}"
    exit
fi
names=$(basename -a "$scripts"/packages/* | cut -d. -f1 | sort -u | xargs)
for name in "${@:-}"; do
    [[ " $names " = *" $name "* ]] || fail "unknown list '$name': choose from $names" 2
    if [ "$name" = build ] && ! command -v cargo >/dev/null; then
        fail "cargo not found: install Rust 1.95 or newer (https://rustup.rs) and try again"
    fi
done

code=0
"$scripts/apt.sh" "$@" || code=1
for name in "$@"; do
    for list in "$scripts/packages/$name".*{conda,pip,wheels,unpack}; do
        kind=${list##*.} folder=$(basename "${list%.*}" | cut -d. -f2)
        mapfile -t packages < <(grep '^[^#]' "$list")
        case "$kind" in
        conda) provide_cached "$folder" "$(cksum <<<"${packages[*]}" | cut -d' ' -f1)" "${packages[@]}" ;;
        wheels) provide wheels "$target/$folder/wheels" "${packages[@]}" ;;
        *) provide "$kind" "$target/$folder" "${packages[@]}" ;;
        esac || code=1
    done
done
exit "$code"
