#!/bin/bash
# Builds optimized programs into target/FOLDER. Usage: build.sh FOLDER PROGRAM... Without arguments, it only
# provides RocksDB for other calls of cargo.
#
# NEZHA_PROFILE is dev (default), or dist: the programs as they ship, with the bundled RocksDB.
set -euo pipefail
cd "$(dirname "$0")/../.."
folder=target/${1:-} programs=("${@:2}")
# Every build selects the whole workspace, so that the features of a dependency never change.
build=(cargo build --workspace --locked "${programs[@]/#/--bin=}")

# Cargo prints nothing while it compiles RocksDB or a large crate.
report_progress() {
    while read -rt 30 || [ "$?" -gt 128 ]; do
        objects=$(find target/*/build/librocksdb-sys-*/out -name '*.o' 2>/dev/null | wc -l) || true
        echo "still building after $SECONDS s$([ "$objects" -eq 0 ] || echo "; RocksDB: $objects of about 350 files")" >&2
    done
}
# The loop ends when this script closes the pipe.
exec 8> >(report_progress)

if [ "${NEZHA_PROFILE:-dev}" = dist ]; then
    # Replaces the settings of target/rocksdb.toml.
    export RUSTFLAGS=${RUSTFLAGS:-} ROCKSDB_STATIC=1
    library=$(deploy/setup/rocksdb.sh bundled dist) built=target/${CARGO_BUILD_TARGET:-.}/dist
    [ "$#" -eq 0 ] || ROCKSDB_LIB_DIR=$library "${build[@]}" --profile dist
else
    deploy/setup/rocksdb.sh configure
    # The dependencies are in target/debug, but the programs there are those of the tests.
    built=target/optimized/debug
    [ "$#" -eq 0 ] || CARGO_BUILD_BUILD_DIR=target "${build[@]}" --target-dir target/optimized
fi
mkdir -p "$folder"
for program in "${programs[@]}"; do
    [ "$folder/$program" -ef "$built/$program" ] || ln -f "$built/$program" "$folder/"
done
