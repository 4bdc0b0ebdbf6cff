#!/bin/bash
# Runs the tests with instrumented programs, and prints the lines of src/raft/, src/store/, vlog/ and gc/ that no test runs.
# Usage: coverage.sh [SECTION,SECTION...]. With --report instead, it runs no test. Needs conda, and takes more than an hour.
# It then deletes the instrumented programs from target/release. A failed test does not stop it, but sets its exit code.
set -euo pipefail

# Cargo calls this script instead of rustc for the crates of the workspace, so that it can reuse their dependencies.
if [[ ${1:-} == *rustc ]]; then
    # The counters are in a mapped file, so that they survive kill -9.
    exec "$@" -Cinstrument-coverage -Cllvm-args=-runtime-counter-relocation
fi
cd "$(dirname "$0")/.."
folder=$PWD/target/coverage tools=target/llvm-tools/bin
deploy/setup/deps.sh conda llvm-tools "$(rustc -vV | sed -n 's/^LLVM version: //p')"
if [ "${1:-}" != --report ]; then
    rm -rf "$folder" && mkdir -p "$folder"
    export NEZHA_PROFILE=release
    export RUSTC_WORKSPACE_WRAPPER=$PWD/tests/coverage.sh LLVM_PROFILE_FILE="$folder/%c%4m.profraw"
    trap 'rm -f target/release/{kvd,kvctl,nezha-sim}' EXIT
    make ci ONLY="${1:-unit,process,simulation,faults,etcd,migration}" || code=$?
    ln -f target/release/{kvd,nezha-sim} "$folder"
    cargo test --workspace --locked --no-run --message-format=json >"$folder/tests.json"
fi
mapfile -t tests < <(grep -oP '"executable":"\K[^"]+' "$folder/tests.json")
$tools/llvm-profdata merge --sparse --failure-mode=all --output "$folder/all.profdata" "$folder"/*.profraw
$tools/llvm-cov export --format=lcov --instr-profile "$folder/all.profdata" --ignore-filename-regex '/tests|planted|/crash_fs/' \
    "$folder/kvd" --object="$folder/nezha-sim" "${tests[@]/#/--object=}" --sources src/raft src/store vlog/src gc/src |
    awk -F '[:,]' -v root="$PWD/" '
        /^SF:/ { file = substr($2, length(root) + 1); missed = "" }
        /^DA:/ { lines++; if ($3 == 0) { missed = missed " " $2; misses++ } }
        /^end_of_record/ && missed { print file ":" missed }
        END { printf "no test runs %d of %d lines\n", misses, lines }'
exit "${code:-0}"
