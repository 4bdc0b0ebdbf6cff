#!/bin/bash
# Runs tests without the variables that could lead them to your own cluster, data or credentials. Cargo and
# tests/pytest start all tests through this script. Usage: clean-env.sh COMMAND ARGUMENT...

# `cargo run` comes here too, but only cargo's test programs are in deps/.
if [[ -n ${CARGO_PKG_NAME:-} && $1 != */deps/* ]]; then exec "$@"; fi

unset "${!KVD_@}" "${!KVCTL_@}" "${!ETCD_@}" "${!ETCDCTL_@}" "${!PATRONI_@}" "${!COMPOSE_@}" "${!AWS_@}" "${!NEZHA_BACKUP@}"
unset VOLUMES KUBECONFIG MAKEFLAGS
# After `su`, PATH lacks the programs for root.
export PATH=$PATH:/usr/sbin:/sbin
exec "$@"
