#!/bin/bash
# Runs a three-node cluster on loopback until Ctrl-C. Usage: run-local.sh DATA_DIR CLIENT_PORT PEER_PORT
# `kvd local` prints example commands when the cluster is ready.
set -euo pipefail
cd "$(dirname "$0")/.."

mkdir -p "$1"
cat <<TEXT

Starting three nodes with data directory $1. Run this first in another terminal:

  export PATH="$PWD/target/release:\$PATH"

TEXT
exec target/release/kvd local --nodes 3 --data-dir "$1" --client-port "$2" --peer-port "$3"
