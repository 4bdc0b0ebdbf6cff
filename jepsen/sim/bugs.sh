#!/bin/bash
# Prints how many seeds the simulation needs to find each planted bug, at most 500. Ends with exit code 1 if
# it misses a bug. Default: all bugs that the simulation can find. Usage: bugs.sh [BUG...]
set -euo pipefail
cd "$(dirname "$0")/../.."
deploy/setup/build.sh release
cargo build --profile planted --workspace --locked --features nezha-sim/testing --bin nezha-sim

# The simulation cannot find vote-unordered: Raft waits for each write, so that a vote cannot overtake a
# queued write. The crash tests of the log find this bug.
reachable="ack-before-fsync apply-before-commit flush-without-log purge-past-flushed relocate-without-compare
    unlink-before-flush unlink-pinned stale-read-deposed read-index-reused write-lost-on-transfer snapshot-misses-last
    scan-two-revisions skip-crc install-not-atomic txn-compares-own-write lease-local-clock snapshot-misses-history history-bytes-kept
    progress-overtakes-event slow-watch-loses-event event-before-commit watch-misses-start
    follower-reuses-read-index resend-before-fence answer-of-other-write
    compared-value-outdated snapshot-misses-users token-outlives-password restore-keeps-revision expiry-skips-earlier-terms"
# These bugs need slow links or disks. Quick runs find the others sooner, because they have more operations.
slow="late-vote-dropped late-heartbeat-dropped"
full="discarded-store-is-used"
# Only an ordinary day has wrong wall clocks.
clock="deadline-local-clock"
failed=0
bugs=${*:-$reachable $slow $full $clock}
for bug in $bugs; do
    conditions=(--conditions 0/0)
    if [[ " $slow " == *" $bug "* ]]; then
        conditions=()
    elif [[ " $full " == *" $bug "* ]]; then
        conditions+=(--schedule full-disks)
    elif [[ " $clock " == *" $bug "* ]]; then
        conditions+=(--schedule ordinary-day)
    fi
    if ! NEZHA_PLANTED_BUG=$bug target/planted/nezha-sim --seeds 1..501 --until-found "${conditions[@]}"; then
        failed=1
    fi
done
exit "$failed"
