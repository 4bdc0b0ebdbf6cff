#!/bin/bash
# Runs Python with the modules of the tests and benchmarks, and with the packages of `deps.sh test`. Prefers
# a Python that has matplotlib and Jinja2, which the reports need: python3 in PATH, or else Debian's. NEZHA_PYTHON overrides this.
# Usage: python.sh SCRIPT ARGUMENT...
root=$(realpath "$(dirname "$0")/../..")
export PYTHONPATH=$root/tests:$root/benches/suite:$root/target/python
if [ -n "${NEZHA_PYTHON:-}" ]; then exec "$NEZHA_PYTHON" -B "$@"; fi
for python in python3 /usr/bin/python3; do
    if "$python" -c "import jinja2, matplotlib" 2>/dev/null; then exec "$python" -B "$@"; fi
done
exec python3 -B "$@"
