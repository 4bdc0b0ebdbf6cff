#!/bin/bash
# Builds two images for the cluster test: nezha:test from the release build, and nezha:test-next with another
# version of kvd. Only the program kvd contains the version, so that the second build only links it again.
set -euo pipefail
cd "$(dirname "$0")/../../.."

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
NEZHA_VERSION="$version+next" deploy/setup/build.sh next kvd
deploy/setup/build.sh release kvd kvctl
ln -f target/release/kvctl target/next/
if cmp -s target/release/kvd target/next/kvd; then
    echo "target/release/kvd still has the version of nezha:test-next" >&2
    exit 1
fi
BASE=debian BINARIES=target/release deploy/image.sh nezha:test
BASE=debian BINARIES=target/next deploy/image.sh nezha:test-next
