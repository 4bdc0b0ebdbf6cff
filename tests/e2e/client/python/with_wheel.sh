#!/bin/bash
# Builds the wheel of proto/python/, installs it into a new virtual environment, and runs a command whose Python tests use it.
# Needs `deploy/setup/deps.sh grpc-python`. pip needs no network, and maturin reuses the crates that `make build` has compiled.
# Usage: with_wheel.sh tests/pytest tests/e2e/client/python
set -euo pipefail
root=$(realpath "$(dirname "$0")/../../../..")
folder=$(mktemp --directory)
trap 'rm -rf "$folder"' EXIT
export PIP_NO_INDEX=1 PIP_FIND_LINKS=$root/target/grpc-python/wheels PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_QUIET=1
pip=("$root/target/grpc-python/bin/python" -m pip)

"${pip[@]}" wheel --no-deps --wheel-dir "$folder" "$root/proto/python"
NEZHA_WHEEL=$(echo "$folder"/*.whl)
python3 -m venv --without-pip "$folder/venv"
"${pip[@]}" --python "$folder/venv/bin/python" install --no-compile "${NEZHA_WHEEL}[fsspec]" gevent pandas protobuf pyarrow
NEZHA_WHEEL=$NEZHA_WHEEL NEZHA_PYTHON=$folder/venv/bin/python "$@"
