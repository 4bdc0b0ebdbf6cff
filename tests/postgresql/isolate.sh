#!/bin/bash
# Runs a command with its own network, processes and /dev/shm, so that all ports are free and nothing remains after it ends.
# Needs root. Usage: isolate.sh COMMAND ARGUMENT...
set -euo pipefail

if [ "$$" -ne 1 ]; then
    exec setpriv --pdeathsig KILL unshare --net --ipc --pid --mount-proc --kill-child "$0" "$@"
fi
ip link set lo up
# Temporary files stay in memory: other tests can block a sync of the disk for longer than Patroni's timeouts.
mount -t tmpfs tmpfs /dev/shm
export TMPDIR=/dev/shm
# PostgreSQL refuses to run as root. The capabilities let its user read this repository, and cut off a node.
capabilities=+dac_override,+net_admin,+setgid
# Without `exec`, because process 1 must reap orphans: Patroni waits until PostgreSQL is not even a zombie.
nice -n -5 setpriv --reuid postgres --regid postgres --clear-groups --securebits +no_setuid_fixup \
    --inh-caps $capabilities --ambient-caps $capabilities "$@"
