#!/bin/bash
# Builds the image TAG, and TAG-etcd, which replaces the image of etcd. Usage: image.sh [TAG]. Default:
# nezha:dev.
#
# BASE       Base image of the build stage. A Rust image compiles kvd and kvctl. `debian` copies binaries that
#            were built on this machine into an image of the same Debian release. Default: the one in
#            Dockerfile if it exists locally or in a reachable registry, else debian.
# BINARIES   With `debian`: the directory of kvd and kvctl. Default: the script builds them as they
#            ship. Tests pass target/release.
# VERSION    With a Rust image: the version to compile in, see Dockerfile. Copied binaries already contain
#            their version.
set -euo pipefail
cd "$(dirname "$0")/.."

tag=${1:-nezha:dev}
rust=$(sed -n 's/^ARG BASE=//p' deploy/Dockerfile)
base=${BASE:-}
if [ -z "$base" ]; then
    if docker image inspect "$rust" >/dev/null 2>&1 || docker pull --quiet "$rust" 2>/dev/null; then
        base=$rust
    else
        echo "cannot pull $rust: copying local binaries"
        base=debian
    fi
fi

recent=()
rm -rf target/image
mkdir -p target/image
version=${VERSION:-}
if [ "$base" = debian ]; then
    binaries=${BINARIES:-target/dist}
    if [ -z "${BINARIES:-}" ]; then
        deploy/setup/deps.sh build
        NEZHA_PROFILE=dist deploy/setup/build.sh dist kvd kvctl
    fi
    deploy/setup/rocksdb.sh copy "$binaries/kvd" target/image/lib
    cp "$binaries/kvd" "$binaries/kvctl" /etc/ssl/certs/ca-certificates.crt target/image/
    deploy/package/licenses.py target/image/licenses
    version=$(target/image/kvd --version | cut -d' ' -f2)
    base=$(deploy/base.sh)
    recent=(--filter until=1h)
fi
: "${version:=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)}"

revision=$(git describe --always --abbrev=40 --exclude '*' --dirty 2>/dev/null || echo unknown)
# The time of the commit, so that the same sources give the same image.
created=$(git show --no-patch --format=%cI 2>/dev/null || echo unknown)
build() { # stage, tag
    docker build --file deploy/Dockerfile --target "$1" --tag "$2" \
        --build-arg "BASE=$base" --build-arg "VERSION=$version" \
        --build-arg "REVISION=$revision" --build-arg "CREATED=$created" .
}
build kvd "$tag"
build etcd "$tag-etcd"
# Deletes unnamed images that builds leave behind. Keeps recent images of copied binaries, because the next
# build reuses them.
for label in nezha.stage=build org.opencontainers.image.title=Nezha; do
    docker image prune --force --filter "label=$label" "${recent[@]}" >/dev/null
done
docker image inspect "$tag" --format "$tag: {{.Size}} bytes, version $version"
