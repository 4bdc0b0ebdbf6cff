#!/bin/bash
# Builds the sdist of the Python client, and from it the wheel for this platform. Replaces those of an earlier run in
# OUTPUT. Needs `deploy/setup/deps.sh maturin`. The release workflow also runs it on macOS.
set -euo pipefail
if [ "$#" -ne 1 ]; then
    echo "usage: wheel.sh OUTPUT" >&2
    exit 2
fi
mkdir -p "$1"
output=$(cd "$1" && pwd)
cd "$(dirname "$0")/../.."
maturin=$PWD/target/maturin/bin/maturin
export CARGO_TARGET_DIR=$PWD/target/wheel
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

rm -f "$output"/nezha_client-*
"$maturin" sdist --manifest-path proto/python/Cargo.toml --out "$output"
# With the archive's fixed modification times, cargo would keep the code of an earlier run.
tar -xm --strip-components=1 -C "$work" -f "$output"/nezha_client-*.tar.gz
deploy/package/licenses.py --wheel "$work"
cd "$work"
# The empty RUSTFLAGS keep settings of this machine, such as RocksDB's search path, out of the wheel.
RUSTFLAGS='' "$maturin" build --release --strip --compatibility pypi --auditwheel check --out "$output"
