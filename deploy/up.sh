#!/bin/bash
# Builds the image, starts three nodes, and waits until each node serves linearizable reads. Then starts
# the continuous backup, if NEZHA_BACKUP names a target. With --restore, the nodes first restore this backup,
# and then adopt its target.
#
# This script, image.sh and compose.sh also run on a Mac, which has bash 3.2 and the tools of BSD.
set -euo pipefail
cd "$(dirname "$0")/.."

backup=${NEZHA_BACKUP:-}

fail() {
    echo "$1" >&2
    exit 1
}

# Prints the log of n1 until all nodes serve the restored data. A large backup may take any time.
restore() (
    [ -n "$backup" ] || fail "no backup to restore: set NEZHA_BACKUP"
    [[ $backup != /* || -d $backup ]] || fail "folder not found: $backup"
    # A member with data from the same restore would keep it, and the restore would seem to succeed.
    volumes=$(docker volume ls --quiet --filter "label=com.docker.compose.project=${COMPOSE_PROJECT_NAME:-nezha}" | sed '/_secret$/d')
    [ -z "$volumes" ] || fail "a restore needs empty members: 'make down VOLUMES=delete' deletes their data"
    deploy/compose.sh --file deploy/compose-restore.yaml up --detach n1 n2 n3
    n1=$(deploy/compose.sh ps --quiet --all n1)
    docker logs --follow "$n1" &
    trap 'kill $! 2>/dev/null || true' EXIT
    until docker exec "$n1" kvctl --endpoints n1:7379,n2:7379,n3:7379 health --service &>/dev/null; do
        if [ "$(docker inspect --format '{{.State.Status}} {{.RestartCount}}' "$n1")" != "running 0" ]; then
            deploy/compose.sh stop n1 n2 n3
            fail "the restore failed: see the log above, and run 'make down VOLUMES=delete' before the next attempt"
        fi
        sleep 1
    done
)

deploy/image.sh "${NEZHA_IMAGE:-nezha:dev}"
if [ "${1:-}" = --restore ]; then
    restore
else
    if [[ $backup = /* && $(uname -s) != Linux ]]; then
        # Docker Desktop lets each user of a container write to a shared folder.
        # shellcheck disable=SC2174 # Only the folder of the backup must be private, not its parents.
        mkdir -p -m 0700 "$backup"
    elif [[ $backup = /* ]]; then
        [ -e "$backup" ] || install -d -m 0700 -o 65532 "$backup" || true
        [ "$(stat -L -c %u "$backup")" = 65532 ] ||
            fail "the user of the containers must own the folder: run 'sudo install -d -m 0700 -o 65532 $backup'"
    fi
    deploy/compose.sh up --detach n1 n2 n3
fi
# The first read waits for a leader. The followers need a little longer.
deploy/compose.sh run --rm --no-deps kvctl --timeout 60s get greeting --allow-missing >/dev/null
for ((attempt = 1; ; attempt++)); do
    if deploy/compose.sh run --rm --no-deps kvctl health --cluster; then break; fi
    [ "$attempt" -lt 10 ] || fail "some nodes do not serve reads: see 'deploy/compose.sh logs'"
    sleep 1
done
if [ "${1:-}" = --restore ]; then deploy/compose.sh run --rm --no-deps backup adopt "$([[ $backup = /* ]] && echo /backup || echo "$backup")"; fi
if [ -n "$backup" ]; then deploy/compose.sh --profile backup up --detach backup; fi
deploy/compose.sh run --rm --no-deps kvctl status
addresses=$(for node in n1 n2 n3; do deploy/compose.sh port "$node" 7379; done | paste -s -d , -)
echo "For kvctl on this machine: export KVCTL_ENDPOINTS=$addresses"
echo "Status page: http://${addresses%%,*}/ui"
