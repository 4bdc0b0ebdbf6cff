#!/bin/bash
# Runs a script with a Python that has matplotlib and Jinja2, which the reports of benchmarks and fault tests
# need: python3 in PATH, or else Debian's. If neither has them, it still runs python3. Usage: python.sh SCRIPT
# ARGUMENT...
for python in python3 /usr/bin/python3; do
    if "$python" -c "import jinja2, matplotlib" 2>/dev/null; then exec "$python" -B "$@"; fi
done
exec python3 -B "$@"
