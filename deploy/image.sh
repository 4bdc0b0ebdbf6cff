#!/bin/bash
# Builds the image TAG, and TAG-etcd, which replaces the image of etcd. Usage: image.sh [TAG]. Default:
# nezha:dev.
#
# BASE           Base image of the build stage. A Rust image compiles kvd and kvctl. `debian` copies binaries that
#                were built on this machine into an image of the same Debian release. Default: the one in
#                Dockerfile if it exists locally or in a reachable registry, else debian.
# BINARIES       With `debian`: the directory of kvd and kvctl. Default: the script builds them.
# NEZHA_PROFILE  release (default): optimized as for `make run`. dist: with link-time optimization.
set -euo pipefail
cd "$(dirname "$0")/.."

profile=${NEZHA_PROFILE:-release}
if ! [[ "$profile" =~ ^(release|dist)$ ]]; then
    echo "unknown NEZHA_PROFILE '$profile': choose release or dist" >&2
    exit 2
fi
# Fails with the message of Docker if its engine does not run.
docker version >/dev/null
tag=${1:-nezha:dev}
rust=$(sed -n 's/^ARG BASE=//p' deploy/Dockerfile)
base=${BASE:-}
if [ -z "$base" ]; then
    if docker image inspect "$rust" >/dev/null 2>&1 || docker pull "$rust"; then
        base=$rust
    elif [ -e /etc/debian_version ]; then
        echo "cannot pull $rust: copying local binaries"
        base=debian
    else
        echo "cannot pull $rust: check the connection to the registry, or set BASE to a copy of this image" >&2
        exit 1
    fi
fi

# Fills a folder with local binaries, and with a Dockerfile whose build stage only copies them.
create_context() { # folder
    local binaries=${BINARIES:-target/$profile}
    base=$(deploy/base.sh)
    if [ -z "${BINARIES:-}" ]; then
        deploy/setup/deps.sh build
        deploy/setup/build.sh "$profile" kvd kvctl
    fi
    deploy/setup/rocksdb.sh copy "$binaries/kvd" "$1/lib"
    cp "$binaries/kvd" "$binaries/kvctl" deploy/root.sh /etc/ssl/certs/ca-certificates.crt "$1/"
    deploy/package/licenses.py "$1/licenses"
    cat >"$1/Dockerfile" <<END
FROM $base AS build
LABEL nezha.stage=build
COPY . /src
RUN /src/root.sh /root-of-image /volume-of-image
END
    sed -n '/^FROM scratch/,$p' deploy/Dockerfile >>"$1/Dockerfile"
}

if [ "$base" = debian ]; then
    mkdir -p target
    context=$(mktemp -d target/image-context.XXXXXX)
    trap 'rm -rf "$context"' EXIT
    create_context "$context"
    version=$("$context/kvd" --version | cut -d' ' -f2)
    input=("$context")
else
    version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
    input=(--file deploy/Dockerfile --build-arg "BASE=$base" --build-arg "PROFILE=$profile" .)
fi

revision=$(git describe --always --abbrev=40 --exclude '*' --dirty 2>/dev/null || echo unknown)
# The time of the commit, so that the same sources give the same image.
created=$(git show --no-patch --format=%cI 2>/dev/null || echo unknown)
build() { # stage, tag
    docker build --target "$1" --tag "$2" --build-arg "VERSION=$version" \
        --build-arg "REVISION=$revision" --build-arg "CREATED=$created" "${input[@]}"
}
build kvd "$tag"
build etcd "$tag-etcd"
# Deletes older unnamed images that builds leave behind. The stages that compile have no label and remain,
# because they are the cache of the classic builder.
for label in nezha.stage=build org.opencontainers.image.title=Nezha; do
    docker image prune --force --filter "label=$label" --filter until=1h >/dev/null
done
docker image inspect "$tag" --format "$tag: {{.Size}} bytes, version $version"
