#!/bin/bash
# Builds kvd and kvctl of the last release once, and prints their folder in ~/.cache/nezha.
set -euo pipefail
COMMIT=69b88e21
cd "$(dirname "$0")/../../.."
folder=${XDG_CACHE_HOME:-$HOME/.cache}/nezha/release-$COMMIT

if ! [ -d "$folder" ]; then
    echo "building the release $COMMIT into $folder; this is needed once" >&2
    source=$(mktemp -d)
    trap 'rm -rf "$source" "$folder.$$"' EXIT
    # A copy of the current build saves compiling the libraries again. Cargo does compile the release's own crates,
    # because --touch makes their sources newer than this copy.
    mkdir "$source/target"
    if [ -d target/release ]; then cp -a target/release "$source/target"; fi
    git archive "$COMMIT" | tar --extract --touch --directory "$source"
    "$source/deploy/setup/build.sh" release kvd kvctl >&2
    install -D -t "$folder.$$" "$source"/target/release/{kvd,kvctl}
    mv -T "$folder.$$" "$folder"
fi
echo "$folder"
