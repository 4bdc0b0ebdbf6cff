#!/bin/bash
# Repeats fault tests of five minutes with all faults and workloads, and of one minute for deadlines, each
# with a new seed, until HOURS have passed.
# Stops at the first run that fails, with its exit code. Usage: repeat.sh HOURS
set -euo pipefail
cd "$(dirname "$0")/.."

until=$((SECONDS + $(awk -v hours="${1:?hours}" 'BEGIN { printf "%d", hours * 3600 }')))
while [ "$SECONDS" -lt "$until" ]; do
    target/debug/nezha-jepsen run --kvd target/release/kvd --seconds 300 --dir target/jepsen
    target/debug/nezha-jepsen run --kvd target/release/kvd --seconds 60 --dir target/jepsen --workload ttl,register
done
