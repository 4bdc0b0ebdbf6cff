#!/bin/bash
# Runs a command as the user postgres, inside tests/isolate.sh. Needs root. Usage: isolate.sh COMMAND
# ARGUMENT...
set -euo pipefail

# PostgreSQL refuses to run as root. The capabilities let its user read this repository, and cut off a node.
capabilities=+dac_override,+net_admin,+setgid
exec "$(dirname "$0")/../../isolate.sh" nice -n -5 setpriv --reuid postgres --regid postgres --clear-groups \
    --securebits +no_setuid_fixup --inh-caps $capabilities --ambient-caps $capabilities "$@"
