#!/bin/bash
# Builds programs with cargo into target/PROFILE, and reports progress. Usage: build.sh PROFILE PROGRAM... Without a program,
# it only provides RocksDB for other calls of cargo.
#
# PROFILE is release, or dist: the programs as they ship, with the bundled RocksDB.
set -euo pipefail
cd "$(dirname "$0")/../.."
profile=${1:-}
programs=("${@:2}")
if ! [[ "$profile" =~ ^(release|dist)$ ]]; then
    echo "unknown profile '$profile': choose release or dist" >&2
    exit 2
fi

# Cargo prints nothing while it compiles RocksDB or a large crate.
report_progress() {
    while read -rt 30 || [ "$?" -gt 128 ]; do
        objects=$(find target/*/build/librocksdb-sys-*/out -name '*.o' 2>/dev/null | wc -l) || true
        echo "still building after $SECONDS s$([ "$objects" -eq 0 ] || echo "; RocksDB: $objects of about 350 files")" >&2
    done
}
# The loop ends when this script closes the pipe.
exec 8> >(report_progress)

if [ "$profile" = dist ]; then
    # Replaces the settings of target/rocksdb.toml.
    export RUSTFLAGS=${RUSTFLAGS:-} ROCKSDB_STATIC=1
    ROCKSDB_LIB_DIR=$(deploy/setup/rocksdb.sh bundled dist)
    export ROCKSDB_LIB_DIR
else
    deploy/setup/rocksdb.sh configure
fi
if [ "${#programs[@]}" -gt 0 ]; then
    # Every build selects the whole workspace, so that the features of a dependency never change.
    cargo build --workspace --locked --profile "$profile" "${programs[@]/#/--bin=}"
fi
