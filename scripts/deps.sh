#!/bin/bash
# Installs missing packages with apt, sccache and Patroni with pip, and Kubernetes with micromamba.
# Needs no network if nothing is missing.
# Usage: deps.sh build|cache|test|postgresql|kubernetes|docker|bench...
set -euo pipefail

if [ "$#" -eq 0 ]; then
    echo "usage: deps.sh build|cache|test|postgresql|kubernetes|docker|bench..." >&2
    exit 2
fi
missing=()
cache=
patroni=
PATRONI_VERSION=4.1.5
kubernetes=
KUBERNETES_VERSION=1.34.3
need_command() { # command, Debian package
    if ! PATH="$PATH:/usr/sbin:/sbin" command -v "$1" >/dev/null; then missing+=("$2"); fi
}
# For the reports of benchmarks and fault tests.
need_plots() {
    if ! "$(dirname "$0")/python.sh" -c "import jinja2, matplotlib" 2>/dev/null; then
        missing+=(python3-jinja2 python3-matplotlib)
    fi
}
# For docs/postgresql.md and tests/postgresql/. Patroni comes from PyPI: Debian 12 has only version 3.0.
need_postgresql() {
    if ! compgen -G "/usr/lib/postgresql/*/bin/postgres" >/dev/null; then missing+=(postgresql); fi
    if ! /usr/bin/python3 -c "import ensurepip" 2>/dev/null; then missing+=(python3-venv); fi
    patroni=$(dirname "$0")/../target/patroni
}
# For docs/kubernetes.md, tests/kubernetes/ and benches/kubernetes.py.
need_kubernetes() {
    need_command openssl openssl
    need_command jq jq
    # For the real node of tests/kubernetes/node/.
    need_command containerd containerd
    need_command ip iproute2
    need_command iptables iptables
    need_command strip binutils
    if ! [ -x /usr/lib/cni/bridge ]; then missing+=(containernetworking-plugins); fi
    kubernetes=$(dirname "$0")/../target/kubernetes
}
# Links target/kubernetes to $KUBERNETES_DIR, or to an installation in the cache. Debian has no package of the API server.
install_kubernetes() (
    folder=${KUBERNETES_DIR:-${XDG_CACHE_HOME:-${HOME:-}/.cache}/nezha/kubernetes-$KUBERNETES_VERSION}
    programs=(kube-apiserver kube-controller-manager kube-scheduler kubeadm kubectl kubelet kube-proxy coredns helm)
    packages=(kubernetes-{server,client,node}="$KUBERNETES_VERSION" coredns=1.8.4 kubernetes-helm=4.2.0)
    fail() {
        echo "cannot install Kubernetes $KUBERNETES_VERSION: $1" >&2
        echo "alternatively, set KUBERNETES_DIR to a folder with these programs in bin/: ${programs[*]}" >&2
        exit 1
    }
    if [ -z "${KUBERNETES_DIR:-}" ]; then
        # Prevents concurrent installations.
        mkdir -p "$(dirname "$folder")" && exec 9>"$folder.lock" && flock 9 || fail "cannot lock $folder.lock"
        # The file `installed` lists the packages of a complete installation.
        if [ "$(cat "$folder/installed" 2>/dev/null)" != "${packages[*]}" ]; then
            command -v micromamba >/dev/null ||
                fail "micromamba not found: install it (https://mamba.readthedocs.io) and try again"
            echo "installing: Kubernetes $KUBERNETES_VERSION (750 MB) in $folder"
            rm -rf "$folder" "$folder.download"
            micromamba create --yes --quiet --no-rc --root-prefix "$folder.download" --prefix "$folder" \
                --override-channels --channel conda-forge "${packages[@]}" ||
                fail "download failed: check the connection to conda.anaconda.org and the free disk space, and try again"
            rm -rf "$folder.download"
            echo "${packages[*]}" >"$folder/installed"
        fi
    fi
    for program in "${programs[@]}"; do
        [ -x "$folder/bin/$program" ] || fail "$folder/bin/$program not found"
    done
    folder=$(realpath "$folder")
    if [ "$(realpath -m "$kubernetes")" != "$folder" ]; then
        mkdir -p "$(dirname "$kubernetes")" && ln -sfT "$folder" "$kubernetes"
    fi
)

for group in "$@"; do
    case "$group" in
    build)
        need_command cc gcc
        need_command c++ g++
        need_command make make
        # For scripts/test.py and the tests of the benchmark scripts.
        need_command python3 python3
        # scripts/cxx.sh uses clang++, which compiles RocksDB in half of g++'s time.
        need_command clang++ clang
        # etcd-client (the benchmark's driver for etcd) compiles its .proto files with protoc. Nezha does not need protoc.
        need_command protoc protobuf-compiler
        if ! [ -e /usr/include/google/protobuf/descriptor.proto ]; then missing+=(libprotobuf-dev); fi
        # bindgen (librocksdb-sys) needs libclang and clang's own headers at build time.
        if ! compgen -G "/usr/lib/llvm-*/lib/libclang*.so*" >/dev/null || ! compgen -G "/usr/lib/llvm-*/lib/clang/*/include" >/dev/null; then
            missing+=(libclang-dev)
        fi
        ;;
    cache)
        # scripts/cxx.sh caches the objects of RocksDB with ccache, and scripts/rustc.sh caches compiled dependencies with sccache.
        # Both are optional. Debian's sccache is too old for the current rustc, so the script installs it from PyPI.
        cache=${XDG_CACHE_HOME:-${HOME:-}/.cache}/nezha
        if [ "$(id -u)" -eq 0 ]; then
            need_command ccache ccache
            if ! [ -x "$cache/sccache/bin/sccache" ] && ! python3 -m pip --version >/dev/null 2>&1; then missing+=(python3-pip); fi
        fi
        ;;
    test)
        need_command strace strace
        need_command ip iproute2
        need_command nft nftables
        need_command mkfs.ext4 e2fsprogs
        need_command losetup mount
        # deploy/monitoring/test.py also needs promtool, which is in the same package.
        need_command promtool prometheus
        # tests/etcd/ uses Debian's etcdctl, compiles etcd's tests, and gets a client from PyPI.
        need_command etcdctl etcd-client
        need_command go golang-go
        if ! [ -e /usr/share/gocode/src/go.etcd.io/etcd/tests/e2e ]; then missing+=(golang-etcd-server-dev); fi
        if ! python3 -m pip --version >/dev/null 2>&1; then missing+=(python3-pip); fi
        need_plots
        need_postgresql
        need_kubernetes
        ;;
    postgresql)
        need_postgresql
        ;;
    kubernetes)
        need_kubernetes
        ;;
    docker)
        # Debian's Docker engine, if none is installed.
        need_command docker docker.io
        if ! docker compose version >/dev/null 2>&1; then need_command docker-compose docker-compose; fi
        # deploy/base.sh creates the base image with debootstrap if no registry is reachable.
        need_command debootstrap debootstrap
        need_command mkfs.ext4 e2fsprogs
        need_command losetup mount
        need_command python3 python3
        ;;
    bench)
        need_plots
        ;;
    *)
        echo "deps.sh: unknown group $group" >&2
        exit 2
        ;;
    esac
done

if ! command -v cargo >/dev/null; then
    echo "cargo not found: install Rust 1.95 or newer (https://rustup.rs) and try again" >&2
    exit 1
fi
if [ "${#missing[@]}" -gt 0 ]; then
    echo "installing: ${missing[*]}"
    if [ "$(id -u)" -ne 0 ]; then
        echo "installing packages needs root: run 'apt-get install ${missing[*]}' as root and try again" >&2
        exit 1
    fi
    export DEBIAN_FRONTEND=noninteractive
    if [[ " ${missing[*]} " = *" postgresql "* ]]; then
        # Without this setting, the package creates and starts a server of its own.
        setting=/etc/postgresql-common/createcluster.d/nezha.conf
        trap 'rm -f "$setting"' EXIT
        mkdir -p "$(dirname "$setting")"
        echo "create_main_cluster = false" >"$setting"
    fi
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends "${missing[@]}"
fi
if [ -n "$patroni" ] && ! [ -e "$patroni/installed-$PATRONI_VERSION" ]; then
    echo "installing: Patroni $PATRONI_VERSION"
    /usr/bin/python3 -m venv --clear "$patroni"
    "$patroni/bin/pip" install --quiet --disable-pip-version-check --use-pep517 \
        "patroni[etcd3]==$PATRONI_VERSION" "psycopg[binary]"
    touch "$patroni/installed-$PATRONI_VERSION"
fi
if [ -n "$kubernetes" ] && ! install_kubernetes; then
    if [[ " $* " = *" kubernetes "* ]]; then exit 1; fi
    echo "continuing without Kubernetes: the test sections 'kubernetes' and 'pods' will fail" >&2
fi
if [ -n "$cache" ] && mkdir -p "$cache"; then
    # Prevents concurrent installations and server starts.
    exec 9>"$cache/lock"
    flock 9
    if ! [ -x "$cache/sccache/bin/sccache" ]; then
        echo "installing: sccache"
        python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --retries 1 --timeout 10 \
            --no-deps --upgrade --target "$cache/sccache" sccache==0.16.0 9>&- ||
            echo "cannot install sccache: each profile and each clone will compile all dependencies" >&2
    fi
    # Starts the server here if none is running, because it compiles with the priority of the process that starts it.
    SCCACHE_SERVER_UDS=$cache/sccache.socket "$cache/sccache/bin/sccache" --zero-stats >/dev/null 2>&1 9>&- || true
fi
