#!/bin/bash
# Prints the version of `make package`. Unless HEAD has the tag of the release, it includes the time and the
# hash of the commit, so that apt and `kvctl status` can distinguish builds.
set -euo pipefail
cd "$(dirname "$0")/../.."

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
if [ -e .git ] && [ -z "$(git tag --points-at HEAD "v$version")" ]; then
    version+=$(TZ=UTC git show --no-patch --date=format-local:%Y%m%d%H%M%S --format=+git%cd.%h)
fi
echo "$version"
