#!/bin/bash
# Installs what is missing: Debian packages with apt, sccache and Patroni with pip, and Kubernetes, actionlint and
# SeaweedFS with micromamba. Each tool takes its mirror from the settings of this machine. Needs no network if
# nothing is missing.
#
# A user other than root installs packages with sudo. Without sudo, deploy/setup/install-for-user.sh unpacks
# those that work in any directory. The groups `cache` and `test` install as much as they can, and never fail:
# tests/run.py reports the tests that cannot run.
set -euo pipefail

USAGE="usage: deps.sh build|cache|protoc|package|test|postgresql|kubernetes|seaweedfs|bench|h2load..."
PATRONI_VERSION=4.1.5
KUBERNETES_VERSION=1.34.3
SEAWEEDFS_VERSION=4.18
ACTIONLINT_VERSION=1.7.12
scripts=$(cd "$(dirname "$0")" && pwd)
target=$scripts/../../target
cache=${XDG_CACHE_HOME:-${HOME:-}/.cache}/nezha
PATH=$cache/debian/bin:$PATH:/usr/sbin:/sbin

# The packages of the next installation, and those of them that are missing.
wanted=() missing=()

has() { command -v "$1"; }
exists() { compgen -G "$1"; }
is_root() { [ "$(id -u)" -eq 0 ]; }

need() { # package, command that succeeds if it is installed
    wanted+=("$1")
    if ! "${@:2}" >/dev/null 2>&1; then missing+=("$1"); fi
}

# Asks for a password only on a terminal, and only a user who is allowed to use sudo.
can_become_root() {
    is_root || sudo --non-interactive true 2>/dev/null ||
        { has sudo >/dev/null && [ -t 0 ] && [[ " $(id -Gn) " = *" sudo "* ]] && sudo --validate; }
}

as_root() {
    if is_root; then "$@"; else sudo "$@"; fi
}

apt_install() { # package...
    # Without this setting, the package postgresql creates and starts a server of its own.
    local setting=/etc/postgresql-common/createcluster.d/nezha.conf code=0
    if [[ " $* " = *" postgresql "* ]]; then
        echo "create_main_cluster = false" | as_root install -D -m 644 /dev/stdin "$setting"
    fi
    # An unreachable source of other packages is no failure.
    as_root apt-get update -qq || true
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" || code=$?
    as_root rm -f "$setting"
    return "$code"
}

# Installs the missing packages of the preceding calls of `need`. With a name, they also work if they are only
# unpacked.
install_packages() { # [name]
    local all=("${wanted[@]}") packages=("${missing[@]}")
    wanted=() missing=()
    if [ "${#packages[@]}" -eq 0 ]; then
        return 0
    elif can_become_root; then
        echo "installing: ${packages[*]}"
        apt_install "${packages[@]}"
    elif [ "$#" -gt 0 ]; then
        echo "installing for this user, in $cache/debian: ${all[*]}"
        "$scripts/install-for-user.sh" "$1" "${all[@]}"
    else
        echo "cannot install packages without root: run 'apt-get install ${packages[*]}' as root" >&2
        return 1
    fi
}

install_build() {
    need gcc has cc
    need g++ has c++
    # .cargo/cxx.sh uses clang++, which compiles RocksDB in half of g++'s time.
    need clang has clang++
    # bindgen (librocksdb-sys) needs libclang at build time.
    need libclang-dev in_system_or_cache build "usr/lib/llvm-*/lib/libclang.so"
    install_packages build || return
    # For tests/run.py, and to install sccache and the Python packages of the tests.
    need python3-pip python3 -m pip --version
    install_packages python
}

in_system_or_cache() { exists "/$2" || exists "$cache/debian/$1/$2"; } # name of the installation, path

# The crate etcd-client compiles its .proto files with protoc. The tests and the program ycsb use it, and
# clippy checks them.
install_protoc() {
    need protobuf-compiler has protoc
    need libprotobuf-dev in_system_or_cache protoc usr/include/google/protobuf/descriptor.proto
    install_packages protoc
}

# .cargo/cxx.sh caches the objects of RocksDB with ccache, and .cargo/rustc.sh caches compiled dependencies
# with sccache. Debian's sccache is too old for the current rustc, so it comes from PyPI.
install_cache() (
    need ccache has ccache
    install_packages ccache
    # Prevents concurrent installations and server starts.
    mkdir -p "$cache" && exec 9>"$cache/lock" && flock 9 || return
    if ! [ -x "$cache/sccache/bin/sccache" ]; then
        echo "installing: sccache"
        python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --retries 1 --timeout 10 \
            --no-deps --upgrade --target "$cache/sccache" sccache==0.16.0 9>&- || return
    fi
    # Starts the server here if none is running, because it compiles with the priority of the process that
    # starts it.
    SCCACHE_SERVER_UDS=$cache/sccache.socket "$cache/sccache/bin/sccache" --zero-stats >/dev/null 2>&1 9>&-
)

# For `make package`. deploy/base.sh creates the base image with debootstrap.
install_package() {
    need dpkg-dev has dpkg-shlibdeps
    if is_root; then need debootstrap has debootstrap; fi
    install_packages
}

# For the reports of benchmarks and fault tests.
install_bench() {
    # One Python must have both.
    need python3-jinja2 "$scripts/python.sh" -c "import jinja2, matplotlib"
    need python3-matplotlib "$scripts/python.sh" -c "import jinja2, matplotlib"
    install_packages
}

# The client of the full scan in `make paper`.
install_h2load() {
    need nghttp2-client has h2load
    install_packages
}

# For docs/using/postgresql.md and tests/postgresql/. Patroni comes from PyPI: Debian 12 has only version 3.0.
install_postgresql() {
    local patroni=$target/patroni
    need postgresql exists "/usr/lib/postgresql/*/bin/postgres"
    need python3-venv /usr/bin/python3 -c "import ensurepip"
    install_packages || return
    if ! [ -e "$patroni/installed-$PATRONI_VERSION" ]; then
        echo "installing: Patroni $PATRONI_VERSION"
        /usr/bin/python3 -m venv --clear "$patroni" &&
            "$patroni/bin/pip" install --quiet --disable-pip-version-check --use-pep517 \
                "patroni[etcd3]==$PATRONI_VERSION" "psycopg[binary]" &&
            touch "$patroni/installed-$PATRONI_VERSION"
    fi
}

# Installs packages from conda-forge. The caller runs in a subshell, and defines `fail`.
conda_install() { # folder, description, package...
    local folder=$1 packages=("${@:3}")
    # Prevents concurrent installations.
    mkdir -p "$cache" && exec 9>"$folder.lock" && flock 9 || fail "cannot lock $folder.lock"
    # The file `installed` lists the packages of a complete installation.
    if [ "$(cat "$folder/installed" 2>/dev/null)" != "${packages[*]}" ]; then
        has micromamba >/dev/null || fail "micromamba not found"
        echo "installing: $2 in $folder"
        rm -rf "$folder" "$folder.download"
        CONDA_PKGS_DIRS=$folder.download micromamba create --yes --quiet --prefix "$folder" \
            --override-channels --channel conda-forge "${packages[@]}" ||
            fail "download failed: check the connection to conda-forge and the free disk space, and try again"
        rm -rf "$folder.download"
        echo "${packages[*]}" >"$folder/installed"
    fi
}

# Installs a program that Debian lacks, and links it as target/PACKAGE.
install_program() ( # package, version
    folder=$cache/$1-$2 program="$1 $2"
    fail() {
        echo "cannot install $program: $1" >&2
        exit 1
    }
    conda_install "$folder" "$program" "$1=$2"
    mkdir -p "$target" && ln -sfT "$folder" "$target/$1"
)

# The S3 server of tests/process/backup/s3.rs.
install_seaweedfs() { install_program seaweedfs "$SEAWEEDFS_VERSION"; }

# For docs/using/control-plane.md, tests/kubernetes/ and tests/kubernetes/bench.py. Links target/kubernetes to
# $KUBERNETES_DIR, or to an installation in the cache. Debian has no package of the API server.
install_kubernetes() (
    folder=${KUBERNETES_DIR:-$cache/kubernetes-$KUBERNETES_VERSION}
    programs=(kube-apiserver kube-controller-manager kube-scheduler kubeadm kubectl kubelet kube-proxy coredns helm)
    packages=(kubernetes-{server,client,node}="$KUBERNETES_VERSION" coredns=1.8.4 kubernetes-helm=4.2.0)
    fail() {
        echo "cannot install Kubernetes $KUBERNETES_VERSION: $1" >&2
        echo "alternatively, set KUBERNETES_DIR to a folder with these programs in bin/: ${programs[*]}" >&2
        exit 1
    }
    if [ -z "${KUBERNETES_DIR:-}" ]; then
        conda_install "$folder" "Kubernetes $KUBERNETES_VERSION (750 MB)" "${packages[@]}"
    fi
    for program in "${programs[@]}"; do
        [ -x "$folder/bin/$program" ] || fail "$folder/bin/$program not found"
    done
    folder=$(realpath "$folder")
    if [ "$(realpath -m "$target/kubernetes")" != "$folder" ]; then
        mkdir -p "$target" && ln -sfT "$folder" "$target/kubernetes" || exit
    fi
    need openssl has openssl
    if is_root; then
        # For docs/operating/kubernetes.md, and for the real node of tests/kubernetes/node/.
        need jq has jq
        need containerd has containerd
        need containernetworking-plugins exists /usr/lib/cni/bridge
        need iproute2 has ip
        need iptables has iptables
    fi
    install_packages
)

# Continues after each failure, because its caller ignores the exit code.
install_test() {
    need git has git
    need openssl has openssl
    need strace has strace
    need curl has curl
    need prometheus has promtool
    need etcd-client has etcdctl
    install_packages test
    # tests/etcd/ compiles programs with etcd's Go client, and etcd's own tests.
    need golang-go has go
    need golang-etcd-server-dev exists /usr/share/gocode/src/go.etcd.io/etcd/tests/e2e
    install_packages
    # tests/browser/ opens the status page.
    need chromium has chromium
    install_packages
    install_bench
    install_kubernetes
    install_seaweedfs
    install_program actionlint "$ACTIONLINT_VERSION"
    # Only root can run the tests that use the remaining packages.
    is_root || return 0
    need iproute2 has ip
    need nftables has nft
    need e2fsprogs has mkfs.ext4
    need mount has losetup
    need procps exists /bin/kill
    install_packages
    install_postgresql
    need docker.io has docker
    if ! docker compose version >/dev/null 2>&1; then need docker-compose has docker-compose; fi
    install_packages
    install_package
}

if ! has cargo >/dev/null; then
    echo "cargo not found: install Rust 1.95 or newer (https://rustup.rs) and try again" >&2
    exit 1
fi
for group in "${@:-}"; do
    case "$group" in
    build | protoc | package | postgresql | kubernetes | seaweedfs | bench | h2load) "install_$group" ;;
    cache) install_cache || echo "continuing without a compiler cache: each profile compiles all dependencies" >&2 ;;
    test) install_test || true ;;
    *)
        echo "$USAGE" >&2
        exit 2
        ;;
    esac
done
