#!/bin/bash
# Builds two images for the cluster test: nezha:test from the release build, and nezha:test-next with another
# version of kvd. Only the program kvd contains the version, so that the second build only links it again.
set -euo pipefail
cd "$(dirname "$0")/../.."

if ! docker info >/dev/null 2>&1; then
    echo "cannot connect to Docker: start dockerd and try again" >&2
    exit 1
fi

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
NEZHA_VERSION="$version+next" cargo build --release --workspace --locked --bin kvd
mkdir -p target/next
cp --remove-destination target/release/kvd target/next/kvd
cargo build --release --workspace --locked --bin kvd --bin kvctl
cp --remove-destination target/release/kvctl target/next/kvctl
if cmp -s target/release/kvd target/next/kvd; then
    echo "target/release/kvd still has the version of nezha:test-next" >&2
    exit 1
fi
BASE=debian deploy/image.sh nezha:test
BASE=debian BINARIES=target/next deploy/image.sh nezha:test-next
