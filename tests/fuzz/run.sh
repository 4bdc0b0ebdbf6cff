#!/bin/bash
# Runs fuzz targets with libFuzzer, one after the other, and stops at the first bug. The folder
# target/fuzz/TARGET keeps the corpus for the next run, and each input that has found a bug.
#
# usage: run.sh SECONDS [TARGET...]
set -euo pipefail
cd "$(dirname "$0")/../.."

seconds=${1:?usage: run.sh SECONDS [TARGET...]}
targets=(authority etcd-snapshot gateway log record transaction value-segment)
if [ "$#" -gt 1 ]; then targets=("${@:2}"); fi

# Cargo keeps the crates that this wrapper compiles apart from those of other builds.
RUSTC_WORKSPACE_WRAPPER=$PWD/tests/fuzz/rustc.sh \
    cargo build --workspace --locked --features nezha-fuzz/libfuzzer-sys --bin nezha-fuzz
program=$PWD/target/debug/nezha-fuzz

# Limits the address space to 1 GiB, so that an allocation of a corrupt length fails.
ulimit -v $((1 << 20))
for target in "${targets[@]}"; do
    folder=$PWD/target/fuzz/$target
    mkdir -p "$folder/corpus"
    echo "fuzzing $target for $seconds s"
    if ! (cd "$folder" && NEZHA_FUZZ_TARGET=$target "$program" corpus \
        -max_total_time="$seconds" -max_len=16384 -timeout=60 2>log); then
        tail -n 40 "$folder/log"
        echo "FAILED: to repeat an input, run: cd $folder && NEZHA_FUZZ_TARGET=$target $program FILE"
        exit 1
    fi
    grep DONE "$folder/log"
done
