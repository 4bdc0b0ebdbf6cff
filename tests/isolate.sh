#!/bin/bash
# Runs a command with its own network, processes, /dev/shm and /etc, so that all ports are free and nothing
# remains after it ends. Needs root. Usage: isolate.sh COMMAND ARGUMENT...
set -euo pipefail

if [ "$$" -ne 1 ]; then
    exec setpriv --pdeathsig KILL unshare --net --ipc --pid --mount-proc --kill-child "$0" "$@"
fi
ip link set lo up
# No proxy is reachable from this network.
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
# Temporary files stay in memory: other tests can block a sync of the disk for longer than the timeouts of
# Patroni or Kubernetes.
mount -t tmpfs tmpfs /dev/shm
export TMPDIR=/dev/shm
# kubeadm always writes to /etc/kubernetes, and must not find the files of a real node there.
tar -C / -c --exclude etc/kubernetes etc | tar -C /dev/shm -x
mount --bind /dev/shm/etc /etc
# Without `exec`, because process 1 must reap orphans: Patroni waits until PostgreSQL is not even a zombie.
"$@"
