#!/bin/bash
# Runs sections of the tests, and names those that have failed. `make ci` and `make test-all` build the programs first.
#
#   section.sh NAME...    runs sections, paths below tests/e2e/ such as kubernetes/pods, or ci: the list of `make ci`
#   section.sh --list     prints the sections, which together have all tests
set -u
cd "$(dirname "$0")/.." || exit

SECTIONS=(unit scripts fuzz simulation process neighbour s3)
for folder in tests/e2e/[a-z]*/; do SECTIONS+=("$(basename "$folder")"); done
# Filters of nextest.
PROCESS='binary(=process) | binary(=commands) | binary(=cluster) | binary(=mechanisms)'
NEIGHBOUR='test(a_bad_neighbour_hurts_no_other_client)'
S3='test(backup::s3::)'
failures=()

run() { "$@" || failures+=("$name: $*"); }

# Succeeds if the tests that need root shall run.
runs_as_root() {
    if [ -n "${STRICT:-}" ] || tests/isolate.sh true 2>/dev/null; then return 0; fi
    echo "skipping the tests that need root; with STRICT=1, they fail" >&2
    return 1
}

nextest() { # filter, option...
    local filter=$1 skipped
    if ! runs_as_root; then
        # nextest cannot filter by the reason in `#[ignore]`.
        skipped=$(grep -rhA2 --include='*.rs' --exclude-dir=target '#\[ignore = "needs root' | grep -oP 'fn \K\w+' | paste -sd'|')
        filter="($filter) - test(/\\b($skipped)\$/)"
    fi
    target/ci/bin/cargo-nextest nextest run --workspace --locked --test-threads=$((2 * $(nproc))) \
        --run-ignored="${IGNORED:-all}" --filterset="$filter" "${@:2}"
}

# Runs the tests of a path below tests/e2e/, in the surroundings that they need.
e2e() { # path, option...
    local pytest=(tests/pytest "tests/e2e/$1" "${@:2}")
    case $1 in
    client/python*) tests/e2e/client/python/with_wheel.sh "${pytest[@]}" ;;
    cloud* | kubernetes/checks*) if runs_as_root; then tests/isolate.sh "${pytest[@]}"; else "${pytest[@]}"; fi ;;
    postgresql*) ! runs_as_root || tests/e2e/postgresql/isolate.sh "${pytest[@]}" ;;
    *) "${pytest[@]}" --ignore=tests/e2e/client/python ;;
    esac
}

# If this fails, the tests say what they lack.
install() { # section
    case $1 in
    ci) deploy/setup/deps.sh grpc-python ;;
    s3) deploy/setup/deps.sh seaweedfs ;;
    benchmarks*) deploy/setup/deps.sh bench ;;
    browser* | etcd*) deploy/setup/deps.sh systems ;;
    client*) deploy/setup/deps.sh systems grpc-python maturin ;;
    deploy*) deploy/setup/deps.sh systems containers kubernetes ;;
    docs*) deploy/setup/deps.sh systems containers kubernetes seaweedfs postgresql grpc-python ;;
    kubernetes*) deploy/setup/deps.sh containers kubernetes seaweedfs ;;
    postgresql*) deploy/setup/deps.sh postgresql ;;
    esac
}

section() {
    case $1 in
    ci)
        IGNORED=only run nextest 'all()' --profile=ci
        section scripts
        run e2e "" -m ci --ignore=tests/e2e/cloud
        run e2e client/python -m ci
        run e2e cloud -m ci
        ;;
    unit)
        run nextest "not ($PROCESS | package(nezha-sim))"
        run cargo test --workspace --locked --doc
        ;;
    scripts) run tests/pytest -qq benches/suite jepsen/report ;;
    fuzz) run tests/fuzz/run.sh 10 ;;
    simulation)
        NEZHA_BIN_DIR=$PWD/target/release run nextest 'package(nezha-sim)'
        if [ -n "${NEZHA_TEST_ALL:-}" ]; then
            run target/release/nezha-sim --jobs "$(nproc)" --seeds 1500
            run target/release/nezha-sim --jobs "$(nproc)" --seeds 100 --schedule ordinary-day
            run target/release/nezha-sim --jobs "$(nproc)" --seeds 200 --schedule full-disks
        fi
        ;;
    process) run nextest "($PROCESS) - $NEIGHBOUR - $S3" ;;
    neighbour) run nextest "$NEIGHBOUR" ;;
    s3) run nextest "$S3" ;;
    client) run e2e client && run e2e client/python ;;
    kubernetes) run e2e kubernetes/checks && run e2e kubernetes/pods ;;
    *) run e2e "$1" ;;
    esac
}

if [ "$*" = --list ]; then
    printf '%s\n' "${SECTIONS[@]}"
    exit
fi
for name in "${@:-}"; do
    if [[ " ci ${SECTIONS[*]} " != *" ${name%%/*} "* ]]; then
        echo "unknown section '$name': choose from ${SECTIONS[*]}" >&2
        exit 2
    fi
done
trap 'exit 130' INT
for name in "${@%/}"; do
    echo "=== $name"
    install "$name"
    section "$name"
done
for failure in "${failures[@]}"; do echo "FAILED in section $failure" >&2; done
[ "${#failures[@]}" -eq 0 ]
