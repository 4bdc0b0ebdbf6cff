#!/bin/bash
# Runs Docker Compose for the cluster, with the plugin or else with docker-compose. Example: compose.sh ps
set -euo pipefail

root=$(cd "$(dirname "$0")/.." && pwd)
if docker compose version >/dev/null 2>&1; then
    compose=(docker compose)
else
    compose=(docker-compose)
fi
export COMPOSE_PROJECT_NAME=${COMPOSE_PROJECT_NAME:-nezha}
# Containers find a folder of this machine at /backup.
case "${NEZHA_BACKUP:-}" in
"") ;;
s3://*) export NEZHA_BACKUP_URL=$NEZHA_BACKUP ;;
/*) export NEZHA_BACKUP_FOLDER=$NEZHA_BACKUP ;;
*)
    echo "invalid NEZHA_BACKUP: $NEZHA_BACKUP; use an absolute path or s3://BUCKET/PATH" >&2
    exit 2
    ;;
esac
# Compose 1.29 allocates a terminal even if the output is redirected, and kvctl then escapes binary values.
if [ "${1:-}" = run ] && ! [ -t 1 ]; then
    shift
    set -- run -T "$@"
fi
# Tests add a second file with COMPOSE_MORE.
exec "${compose[@]}" --file "$root/compose.yaml" ${COMPOSE_MORE:+--file "$COMPOSE_MORE"} "$@"
