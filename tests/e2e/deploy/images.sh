#!/bin/bash
# Builds two images for the cluster test: nezha:test from the programs of the tests, and nezha:test-next with another
# version of kvd. Only the program kvd contains the version, so that the second build only links it again.
set -euo pipefail
cd "$(dirname "$0")/../../.."

profile=${NEZHA_PROFILE:-release}
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
# Shares the compiled crates, but does not replace the kvd that other tests are using.
CARGO_BUILD_BUILD_DIR=$PWD/target CARGO_TARGET_DIR=target/next NEZHA_VERSION="$version+next" deploy/setup/build.sh "$profile" kvd
deploy/setup/build.sh "$profile" kvd kvctl
ln -f "target/$profile/kvctl" "target/next/$profile/"
if cmp -s "target/$profile/kvd" "target/next/$profile/kvd"; then
    echo "target/$profile/kvd still has the version of nezha:test-next" >&2
    exit 1
fi
BASE=debian BINARIES=target/$profile deploy/image.sh nezha:test
BASE=debian BINARIES=target/next/$profile deploy/image.sh nezha:test-next
