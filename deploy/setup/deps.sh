#!/bin/bash
# Installs the programs that are missing, and says why: Debian packages with apt, pytest and Patroni with pip, and others from
# conda-forge. Each tool takes its mirror from the settings of this machine. Needs neither apt nor a network if
# nothing is missing, and starts no service.
#
# A user other than root is asked before sudo is used. Without sudo, deploy/setup/install-for-user.sh unpacks
# the packages that work in any directory. The group `test` installs as much as it can, and never
# fails: tests/run.py reports the tests that cannot run.
set -euo pipefail

GROUP="build|clang|protoc|python|package|test|postgresql|kubernetes|seaweedfs|prometheus|go|chromium|actionlint|bench|h2load"
GROUP+="|grpcurl|grpc_python|grpc_plugins|grpc_java|nginx|cargo_deny|ruff|shellcheck|peers"
PYTHON_PACKAGES=(pytest==8.4.2 etcd3gw==2.8.0)
GRPC_PACKAGES=(grpcio-tools==1.81.2 grpcio==1.86.1)
# What the tests of proto/python/ install: its build tool with current dependencies, and an etcd client with the oldest protobuf.
CURRENT_WHEELS=(flit_core==3.12.0 grpcio==1.86.1 protobuf==6.33.6)
OLDEST_WHEELS=(etcd3==0.12.0 grpcio==1.86.1 protobuf==3.20.3)
GRPCURL_VERSION=1.9.3
PATRONI_VERSION=4.1.5
KUBERNETES_VERSION=1.34.3
SEAWEEDFS_VERSION=4.18
ACTIONLINT_VERSION=1.7.12
CARGO_DENY_VERSION=0.19.0
RUFF_VERSION=0.16.9
SHELLCHECK_VERSION=0.11.0
POSTGRESQL_VERSION=18.6
MONGODB_VERSION=8.3.7
scripts=$(cd "$(dirname "$0")" && pwd)
target=$scripts/../../target
cache=${XDG_CACHE_HOME:-${HOME:-}/.cache}/nezha
PATH=$cache/debian/bin:$PATH:/usr/sbin:/sbin

# The packages of the next installation, and those of them that are missing.
wanted=() missing=()

has() { command -v "$1"; }
exists() { compgen -G "$1"; }
is_root() { [ "$(id -u)" -eq 0 ]; }
conda_program() { has micromamba || has mamba || has conda; }

need() { # package, command that succeeds if it is installed
    wanted+=("$1")
    if ! "${@:2}" >/dev/null 2>&1; then missing+=("$1"); fi
}

# On a terminal, asks for the permission to use sudo. Without one, uses sudo only if it needs no password.
can_become_root() {
    if is_root; then return 0; fi
    if ! [ -t 0 ]; then
        sudo --non-interactive true 2>/dev/null
    elif has sudo >/dev/null; then
        [ -n "${may_sudo:-}" ] || read -rp "Install missing packages with sudo apt-get? Otherwise they are unpacked into $cache. [y/N] " may_sudo
        [[ "${may_sudo:=n}" = [yY]* ]] && sudo --validate
    else
        return 1
    fi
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
    [ -n "${is_updated:-}" ] || as_root apt-get update -qq || true
    is_updated=1
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null || code=$?
    if [ -e "$setting" ]; then as_root rm "$setting"; fi
    return "$code"
}

# Installs the missing packages of the preceding calls of `need`. With a name, they also work if they are only
# unpacked. With `unpack`, even root only unpacks them, because Debian would start their service.
install_packages() { # reason, [name, [unpack]]
    local all=("${wanted[@]}") packages=("${missing[@]}")
    wanted=() missing=()
    if [ "${#packages[@]}" -eq 0 ]; then return 0; fi
    echo "missing packages: ${packages[*]} ($1)"
    if ! has apt-get >/dev/null; then
        echo "these are the names of Debian's packages: install the equivalent ones of your distribution" >&2
        return 1
    elif [ "$#" -lt 3 ] && can_become_root; then
        echo "installing them with apt-get"
        apt_install "${packages[@]}"
    elif [ "$#" -gt 1 ]; then
        echo "unpacking them into $cache/debian"
        "$scripts/install-for-user.sh" "$2" "${all[@]}"
    else
        echo "cannot install packages without root: run 'apt-get install ${packages[*]}' as root" >&2
        return 1
    fi
}

# bindgen needs the library and its headers.
has_libclang() {
    [ -n "${LIBCLANG_PATH:-}" ] || exists "$cache/debian/build/usr/lib/llvm-*/lib/libclang.so" || {
        { exists "/usr/lib*/libclang.so*" || exists "/usr/lib*/llvm*/lib*/libclang.so*"; } &&
            exists "/usr/lib*/clang/*/include/stdbool.h"
    }
}

install_build() {
    need gcc has cc
    need g++ has c++
    need libclang-dev has_libclang
    install_packages "for the C libraries and the bindings of RocksDB; LIBCLANG_PATH can name another libclang" build
}

install_clang() {
    need clang has clang++
    install_packages "optional; compiles RocksDB twice as fast as g++" clang
}

install_protoc() {
    local header=usr/include/google/protobuf/descriptor.proto
    need protobuf-compiler has protoc
    need libprotobuf-dev test -e "/$header" -o -e "$cache/debian/protoc/$header"
    install_packages "to compile etcd's Rust client" protoc
}

# deploy/setup/python.sh finds the packages in target/python.
install_python() {
    if [ "$(cat "$target/python/installed" 2>/dev/null)" = "${PYTHON_PACKAGES[*]}" ]; then return 0; fi
    need python3-pip python3 -m pip --version
    install_packages "for the tests in Python" python
    echo "installing: ${PYTHON_PACKAGES[*]}"
    rm -rf "$target/python"
    PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --disable-pip-version-check --no-warn-conflicts \
        --target "$target/python" "${PYTHON_PACKAGES[@]}"
    echo "${PYTHON_PACKAGES[*]}" >"$target/python/installed"
}

# For `make package`. deploy/base.sh creates the base image with debootstrap.
install_package() {
    need dpkg-dev has dpkg-shlibdeps
    if is_root; then need debootstrap has debootstrap; fi
    install_packages "for the package and the image"
}

# For the reports of benchmarks and fault tests.
install_bench() {
    # One Python must have both.
    need python3-jinja2 "$scripts/python.sh" -c "import jinja2, matplotlib"
    need python3-matplotlib "$scripts/python.sh" -c "import jinja2, matplotlib"
    install_packages "for the plots of reports"
}

# The client of the full scans in `make paper` and `make scale`.
install_h2load() {
    need nghttp2-client has h2load
    install_packages "for the scans of the benchmark"
}

# For docs/using/postgresql.md and tests/e2e/postgresql/. Patroni comes from PyPI: Debian 12 has only version 3.0.
install_postgresql() {
    local patroni=$target/patroni
    need postgresql exists "/usr/lib/postgresql/*/bin/postgres"
    need python3-venv /usr/bin/python3 -c "import ensurepip"
    install_packages "for the tests of PostgreSQL" || return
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
    local folder=$1 packages=("${@:3}") conda
    # Prevents concurrent installations.
    if ! { mkdir -p "$cache" && exec 9>"$folder.lock" && flock 9; }; then fail "cannot lock $folder.lock"; fi
    # The file `installed` lists the packages of a complete installation.
    if [ "$(cat "$folder/installed" 2>/dev/null)" != "${packages[*]}" ]; then
        conda=$(conda_program) || fail "neither micromamba, mamba nor conda found"
        echo "installing $2 from conda-forge into $folder"
        rm -rf "$folder" "$folder.download"
        CONDA_PKGS_DIRS=$folder.download "$conda" create --yes --quiet --prefix "$folder" \
            --override-channels --channel conda-forge "${packages[@]}" || {
            rm -rf "$folder" "$folder.download"
            fail "download failed: check the connection to conda-forge and the free disk space, and try again"
        }
        rm -rf "$folder.download"
        echo "${packages[*]}" >"$folder/installed"
    fi
}

# Installs a package that Debian lacks, and links it as target/PACKAGE.
install_conda() ( # package, version, [build]
    folder=$cache/$1-$2 program="$1 $2"
    fail() {
        echo "not using conda-forge's $program: $1" >&2
        exit 1
    }
    conda_install "$folder" "$program" "$1=$2${3:+=$3}"
    mkdir -p "$target" && ln -sfT "$folder" "$target/$1"
)

# The S3 server of tests/process/backup/s3.rs.
install_seaweedfs() { install_conda seaweedfs "$SEAWEEDFS_VERSION"; }

# The stores of `make bench-peers`, and their client libraries. conda-forge has neither NATS nor Ceph, and only
# Debian unstable has their current versions, so these are unpacked with their own libraries as target/debian-sid.
install_peers() {
    local sid=$cache/debian-sid
    need pkgconf has pkg-config
    need libpq-dev pkg-config --exists libpq
    need libmongoc-dev pkg-config --exists libmongoc-1.0
    need libnats-dev exists /usr/include/nats/nats.h
    need librados-dev exists /usr/include/rados/librados.h
    install_packages "for the load generator of the other stores"
    install_conda postgresql "$POSTGRESQL_VERSION"
    install_conda mongodb "$MONGODB_VERSION"
    if ! [ -e "$sid/installed" ]; then
        echo "unpacking NATS and Ceph from Debian unstable into $sid"
        rm -rf "$sid"
        "$scripts/debian.sh" unpack-all-from sid "$sid" nats-server ceph-mon ceph-osd
        touch "$sid/installed"
    fi
    ln -sfT "$sid" "$target/debian-sid"
}

# For docs/using/control-plane.md, tests/e2e/kubernetes/ and benches/kubernetes/run.py. Links target/kubernetes to
# $KUBERNETES_DIR, or to an installation in the cache. Debian has no package of the API server.
install_kubernetes() (
    folder=${KUBERNETES_DIR:-$cache/kubernetes-$KUBERNETES_VERSION}
    programs=(kube-apiserver kube-controller-manager kube-scheduler kubeadm kubectl kubelet kube-proxy coredns helm)
    packages=(kubernetes-{server,client,node}"=$KUBERNETES_VERSION" coredns=1.8.4 kubernetes-helm=4.2.0)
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
        # For docs/operating/kubernetes.md, and for the real node of tests/e2e/kubernetes/node/.
        need jq has jq
        need containernetworking-plugins exists /usr/lib/cni/bridge
        need iproute2 has ip
        need iptables has iptables
    fi
    install_packages "for the tests of Kubernetes"
)

# Continues after each failure, because its caller ignores the exit code.
install_test() {
    local package
    for package in git openssl strace curl; do
        need "$package" has "$package"
        install_packages "for the process tests" "$package"
    done
    need etcd-client has etcdctl
    install_packages "for the comparison with etcd" etcd-client
    install_bench
    # Only root can run the tests that use the remaining packages.
    is_root || return 0
    need iproute2 has ip
    need nftables has nft
    need e2fsprogs has mkfs.ext4
    need xfsprogs has mkfs.xfs
    need mount has losetup
    need procps exists /bin/kill
    install_packages "to cut networks and to mount disks"
    has docker >/dev/null || return 0
    if ! docker compose version >/dev/null 2>&1; then need docker-compose has docker-compose; fi
    need debootstrap has debootstrap
    install_packages "for the cluster in containers"
}

install_prometheus() {
    need prometheus has promtool
    install_packages "to test the alert rules" prometheus unpack
}

install_nginx() {
    need nginx has nginx
    install_packages "to test clients behind a balancer" nginx unpack
}

install_go() {
    need golang-go has go
    need golang-etcd-server-dev exists /usr/share/gocode/src/go.etcd.io/etcd/tests/e2e
    install_packages "for etcd's Go client and etcd's own tests"
}

install_chromium() {
    need chromium has chromium
    install_packages "to open the status page"
}

install_grpcurl() { install_conda grpcurl "$GRPCURL_VERSION"; }

# For proto/reference.py, docs/using/grpc.md and the Python client. These packages are compiled for one version of Python, so
# they have a virtual environment. Its folder of wheels lets tests create further environments without a network.
install_grpc_python() {
    local folder=$target/grpc-python versions="${GRPC_PACKAGES[*]} ${CURRENT_WHEELS[*]} ${OLDEST_WHEELS[*]}"
    if [ "$(cat "$folder/installed" 2>/dev/null)" = "$versions" ]; then return 0; fi
    need python3-pip python3 -m pip --version
    install_packages "for gRPC in Python" python
    echo "installing: $versions"
    python3 -m venv --clear --without-pip "$folder"
    python3 -m pip --python "$folder/bin/python" install --quiet --disable-pip-version-check pip "${GRPC_PACKAGES[@]}"
    local download=("$folder/bin/python" -m pip wheel --quiet --disable-pip-version-check --wheel-dir "$folder/wheels")
    "${download[@]}" "${CURRENT_WHEELS[@]}"
    "${download[@]}" "${OLDEST_WHEELS[@]}"
    echo "$versions" >"$folder/installed"
}

install_grpc_plugins() {
    need protoc-gen-go-grpc has protoc-gen-go-grpc
    need protobuf-compiler-grpc-java-plugin has grpc_java_plugin
    install_packages "to generate stubs for Go and Java"
    # Unpacked, because the packages of `install_go` conflict with it, and install a version that is too old.
    if ! PATH=$target/protoc-gen-go/usr/bin:$PATH protoc-gen-go --version </dev/null &>/dev/null; then
        "$scripts/debian.sh" unpack "$target/protoc-gen-go" protoc-gen-go
    fi
}

# For benches/ycsb/java/build.sh. Debian's libgrpc-java does not depend on the libraries that it needs.
install_grpc_java() {
    local jars=/usr/share/java
    need default-jdk-headless has javac
    need protobuf-compiler exists /usr/bin/protoc
    need protobuf-compiler-grpc-java-plugin exists /usr/bin/grpc_java_plugin
    need libgrpc-java exists "$jars/grpc-api.jar"
    need libgeronimo-annotation-1.3-spec-java exists "$jars/geronimo-annotation-1.3-spec.jar"
    need libguava-java exists "$jars/guava.jar"
    need libnetty-java exists "$jars/netty-codec-http2.jar"
    need libperfmark-java exists "$jars/perfmark-api.jar"
    need libprotobuf-java exists "$jars/protobuf.jar"
    install_packages "for the Java YCSB's binding"
}

install_actionlint() { install_conda actionlint "$ACTIONLINT_VERSION"; }
install_cargo_deny() { install_conda cargo-deny "$CARGO_DENY_VERSION"; }
install_ruff() { install_conda ruff "$RUFF_VERSION"; }
install_shellcheck() { install_conda shellcheck "$SHELLCHECK_VERSION"; }

# A machine that only runs the Java YCSB needs no Rust.
if [ "$*" != grpc_java ] && ! has cargo >/dev/null; then
    echo "cargo not found: install Rust 1.95 or newer (https://rustup.rs) and try again" >&2
    exit 1
fi
if [ "${1:-}" = conda ]; then
    install_conda "${@:2}"
    exit
fi
for group in "${@:-}"; do
    if ! [[ "$group" =~ ^($GROUP)$ ]]; then
        echo "usage: deps.sh $GROUP..., or deps.sh conda PACKAGE VERSION [BUILD]" >&2
        exit 2
    fi
    if [ "$group" = test ]; then install_test || true; else "install_$group"; fi
done
