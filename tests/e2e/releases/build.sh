#!/bin/bash
# Builds kvd and kvctl of the last release once, as they shipped, and prints their folder in ~/.cache/nezha.
set -euo pipefail
COMMIT=69b88e21
cd "$(dirname "$0")/../../.."
folder=${XDG_CACHE_HOME:-$HOME/.cache}/nezha/release-$COMMIT

if ! [ -d "$folder" ]; then
    echo "building the release $COMMIT into $folder; this is needed once" >&2
    source=$(mktemp -d)
    trap 'rm -rf "$source" "$folder.$$"' EXIT
    git archive "$COMMIT" | tar --extract --directory "$source"
    # Compile RocksDB only once if both use the same version.
    if cmp -s <(grep -A1 '"librocksdb-sys"$' Cargo.lock) <(grep -A1 '"librocksdb-sys"$' "$source/Cargo.lock"); then
        ROCKSDB_LIB_DIR=$(deploy/setup/rocksdb.sh bundled dist)
        export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
    fi
    (cd "$source" && RUSTC_WRAPPER='' cargo build --workspace --locked --profile dist --target-dir target --bin kvd --bin kvctl)
    install -D -t "$folder.$$" "$source"/target/dist/{kvd,kvctl}
    mv -T "$folder.$$" "$folder"
fi
echo "$folder"
