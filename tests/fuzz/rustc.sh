#!/bin/bash
# Runs the Rust compiler with the instrumentation that libFuzzer needs. run.sh uses it only for the crates of
# this workspace, so cargo reuses the dependencies of the tests. Their generic code, such as the JSON
# parser, is compiled as part of our crates and is instrumented too.
set -euo pipefail

# Build scripts and probes of the compiler do not link libFuzzer.
if [[ "${CARGO_CRATE_NAME:-}" != nezha_* ]]; then exec "$@"; fi
exec "$@" -C opt-level=2 -C codegen-units=1 -C passes=sancov-module \
    -Cllvm-args=-sanitizer-coverage-{level=4,inline-8bit-counters,pc-table,trace-compares}
