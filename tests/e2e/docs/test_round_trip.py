"""Moves a cluster from etcd to Nezha and back with the commands of docs/migration.md, while its clients run.

clients: etcd's Go client with users, leases, locks, writers and a watcher; see tests/e2e/etcd/go/round_trip/main.go.
patroni: three PostgreSQL servers. One session inserts rows during both moves, and must see no error.

Each case ends with a deliberate mistake, which its checks must find.
"""

import pytest

from clusters import ROOT
from e2e.docs.blocks import ROUND_TRIP, blocks, original_text, run_blocks, sections_of
from e2e.support import build_go, find_etcd

PAGE = "docs/migration.md"
SETUP, TO_NEZHA, TO_ETCD, PATRONI = (blocks(original_text(part)) for part in ROUND_TRIP)


def block(commands, *expected):
    return ("sh", commands + "\n", expected)


def moves():
    """Returns the name and the blocks of each move. The last block checks which store serves the clients."""
    is_nezha = 'echo "Nezha: $(curl -sf 127.0.0.1:2379/metrics | grep -c "^nezha_alarms")"'
    return [("to Nezha", [*TO_NEZHA, block(is_nezha, "Nezha: 1")]), ("back to etcd", [*TO_ETCD, block(is_nezha, "Nezha: 0")])]


def clients():
    def check(step, failed=""):
        return block(f'echo {step} >&"${{clients[1]}}"; read -ru "${{clients[0]}}"; echo "$REPLY"', f"failed checks: [{failed}]")

    program = build_go(ROOT / "tests/e2e/etcd/go/round_trip/main.go", "round_trip")
    yield from SETUP
    yield block(f"""
        export ETCDCTL_{{DIAL,COMMAND}}_TIMEOUT=30s
        for name in root app; do
            etcdctl user add $name:$name-password
            etcdctl role add $name
            etcdctl user grant-role $name $name
        done
        etcdctl role grant-permission app readwrite /app/ --prefix
        etcdctl auth enable
        export ETCDCTL_USER=root:root-password
        coproc clients {{ '{program}' 127.0.0.{{1,2,3}}:2379 2> >(tee clients.log >&2); }}""")
    yield check("without a move")
    for name, steps in moves():
        yield from steps
        yield check(name)
    # The mistake: an outdated snapshot, a revoked lease of a lock, and an additional permission.
    # With simple tokens, etcd would block each call until its log reaches the index in the old token.
    yield block("""
        kill -9 "${members[@]}"
        etcdutl snapshot restore nezha.db --data-dir outdated
        "$etcd" --data-dir outdated --{listen,advertise}-client-urls=http://127.0.0.1:2379 \
            --auth-token jwt,sign-method=HS256,priv-key=etcd.db >outdated.log 2>&1 &
        retry etcdctl role grant-permission app read /secret
        owner=$(etcdctl get /app/held/ --prefix --keys-only --sort-by create --limit 1)
        etcdctl lease revoke "${owner##*/}" """)
    yield check("with a deliberate mistake", "leases locks revisions users watcher writes")


def patroni():
    yield block('export PATH="$PWD/target/patroni/bin:$(ls -dv /usr/lib/postgresql/*/bin | tail -n 1):$PATH"')
    yield from SETUP
    yield block("""
        KVCTL_ENDPOINTS=127.0.0.1:2379,127.0.0.2:2379,127.0.0.3:2379
        get() { etcdctl get --print-value-only "$1" | grep .; }""")
    start = sections_of("docs/using/postgresql.md")["docs/using/postgresql.md#start-patroni"]
    yield from blocks(start.replace("kvctl get", "get"))
    yield block(r"""
        sql() { psql postgresql://postgres@127.0.0.1:5441/postgres -At -v ON_ERROR_STOP=1 "$@"; }
        sql -c 'CREATE TABLE beats (at timestamptz)'
        { sql <<<'INSERT INTO beats VALUES (now()) \watch 0.1' || true; touch disconnected; } >session.log 2>&1 &
        inserts_after() { sql -c "SELECT 1 FROM beats WHERE at > '$1' LIMIT 1" | grep 1; }""")
    pause, resume = PATRONI
    for name, steps in moves():
        yield from [block("SECONDS=0"), pause, *steps, resume]
        yield block(
            f"""
            echo "downtime of the failover {name}: $SECONDS s"
            retry inserts_after "$(sql -c 'SELECT now()')"
            test ! -e disconnected
            sql -c "SELECT 'downtime of PostgreSQL: ' || max(gap) FROM (SELECT at - lag(at) OVER (ORDER BY at) AS gap FROM beats) gaps"
            retry two_replicas
            patronictl list""",
            "| pg1    | 127.0.0.1:5441 | Leader",
        )
    # The mistake: the store stops without a pause, so that the primary demotes itself.
    yield block('kill -9 "${members[@]}"; retry test -e disconnected')


@pytest.mark.needs("root", "etcd")
@pytest.mark.parametrize(
    "steps, isolation",
    [
        pytest.param(clients, "tests", id="clients", marks=pytest.mark.needs("go")),
        pytest.param(patroni, "tests/e2e/postgresql", id="patroni", marks=pytest.mark.needs("target/patroni/bin/patroni")),
    ],
)
def test_moves(steps, isolation):
    # The isolated shell cannot download it.
    find_etcd()
    run_blocks(PAGE, list(steps()), [ROOT / isolation / "isolate.sh"])
