"""Runs etcdctl against Nezha and against etcd: the output and the exit codes must be equal.

Uses the version on the search path, which is 3.4 in Debian 12, and the version of the etcd that runs. Ids, addresses, sizes and
versions are replaced first, because they belong to one cluster.
"""

import re

import pytest

from e2e.support import KVCTL, TIMEOUT, etcd_tool, run

pytestmark = [pytest.mark.ci, pytest.mark.needs("etcd", "etcdctl")]

# Arguments and standard input of each command. {lease} is the id that the last `lease grant` has printed.
COMMANDS = [
    (["put", "a/1", "one"], ""),
    (["put", "a/2", "two"], ""),
    (["put", "b", "three", "--prev-kv"], ""),
    (["put", "b", "four", "--prev-kv"], ""),
    (["put", "b", "--ignore-value"], ""),
    (["get", "a/", "--prefix"], ""),
    (["get", "", "--prefix", "--keys-only"], ""),
    (["get", "", "--from-key", "--limit=2", "--order=DESCEND", "--sort-by=MODIFY"], ""),
    (["get", "a/1", "a/2", "-w", "fields"], ""),
    (["get", "b", "--print-value-only"], ""),
    (["get", "a", "--prefix", "--count-only", "-w", "fields"], ""),
    (["get", "b", "--consistency=s"], ""),
    (["get", "b", "--rev=99"], ""),
    (["get", "", "--prefix", "--rev=4"], ""),
    (["compaction", "5"], ""),
    (["get", "b", "--rev=4"], ""),
    (["get", "absent"], ""),
    (["txn"], 'mod("a/1") > "0"\nvalue("b") = "four"\n\nput c five\nget a/ --prefix\n\nget absent\n\n'),
    (["txn"], 'create("c") = "0"\n\nput c six\n\ndel c\nget b\n\n'),
    (["txn"], '\nput x 1\nput x 2\n\n\n'),
    (["lease", "grant", "600"], ""),
    (["put", "leased", "1", "--lease={lease}"], ""),
    (["lease", "timetolive", "{lease}", "--keys"], ""),
    (["lease", "keep-alive", "{lease}", "--once"], ""),
    (["lease", "list"], ""),
    (["lease", "revoke", "{lease}"], ""),
    (["lease", "revoke", "{lease}"], ""),
    (["lease", "timetolive", "{lease}"], ""),
    (["get", "leased"], ""),
    (["put", "y", "1", "--lease=77"], ""),
    (["del", "a/", "--prefix", "--prev-kv"], ""),
    (["del", "absent"], ""),
    (["member", "list"], ""),
    (["member", "list", "-w", "table"], ""),
    (["endpoint", "health"], ""),
    (["endpoint", "status"], ""),
    (["endpoint", "hashkv"], ""),
    (["alarm", "list"], ""),
    (["defrag"], ""),
]
# Texts that `kvctl txn` and `etcdctl txn` must understand alike. Each has its comparisons and its first list of requests.
# None has single quotes, because etcdctl 3.5 truncates such strings.
TRANSACTIONS = [
    '\nput a 3\nput b "\\u00e9\\101\\x42\\U0001F600"\nput c "x\\" y"\nput -- -d --4\nput --lease=0 e 1',
    'val(`a`) = `3`\nver("b") != "0"\n\nget a c\nget a ""\nget "" --from-key\nget --prefix=false a',
    '\nput a 5 --prev-kv --ignore-lease\nput b --ignore-value --lease 0\nget a --rev=2 --consistency s',
    '\nget "" --prefix --sort-by=modify --order DESCEND --limit=2 --keys-only\nget b --from-key --print-value-only',
    '\ndel a ""\ndel b d --prev-kv\nget "" --prefix',
]
# Replaced in all outputs.
CHANGING = [
    (r"127\.0\.0\.1:\d+", "ADDRESS"),
    (r"took = [\d.µm]+s", "took = TIME"),
    (r'"(ClusterID|MemberID|RaftTerm)" : \d+', r'"\1" : NUMBER'),
    (r"remaining\(\d+s\)", "remaining(TIME)"),
]


class Client:
    """Runs etcdctl for one server."""

    def __init__(self, program, server):
        self.program, self.endpoint, self.lease = program, server.endpoint(0), ""

    def run(self, arguments, text):
        """Returns exit code and comparable output of a command."""
        words = [argument.replace("{lease}", self.lease) for argument in arguments]
        command = [self.program, f"--endpoints={self.endpoint}", "--command-timeout=5s", *words]
        done = run(*command, input=text, check=False, timeout=TIMEOUT, variables={"ETCDCTL_API": "3"})
        # Lines of JSON on standard error are the log of the client.
        errors = [line for line in done.stderr.splitlines() if not line.startswith("{")]
        printed = done.stdout + "\n".join(errors)
        if granted := re.search(r"lease (\w+) granted", printed):
            self.lease = granted[1]
        if self.lease:
            printed = printed.replace(self.lease, "LEASE")
        for pattern, replacement in CHANGING:
            printed = re.sub(pattern, replacement, printed)
        if arguments[0] in ("member", "endpoint"):
            # Ids, versions, sizes, terms and hashes, and the widths of their columns.
            printed = re.sub(r"-+", "-", re.sub(r"\b[0-9a-f.]*\d[0-9a-f.]*( [kM]?B)?\b", "NUMBER", printed))
            printed = re.sub(r" +", " ", printed)
        return done.returncode, printed


def test_outputs_and_exit_codes_are_equal(etcd, nezha):
    differences = []
    for program in "etcdctl", etcd_tool("etcdctl"):
        clients = [Client(program, server) for server in (etcd, nezha)]
        for arguments, text in COMMANDS:
            expected, found = [client.run(arguments, text) for client in clients]
            if expected != found:
                differences.append(f"{program} {' '.join(arguments)} differs\n  etcd   {expected}\n  Nezha  {found}")
    assert not differences, "\n".join(differences)


def test_kvctl_takes_the_transactions_of_etcdctl(etcd, nezha):
    for text in TRANSACTIONS:
        expected = run(etcd_tool("etcdctl"), "--endpoints", etcd.endpoint(0), "txn", input=text + "\n\n\n")
        found = run(KVCTL, "--endpoints", nezha.endpoint(0), "txn", input=text)
        # kvctl prints a key and its value on one line.
        assert expected.stdout.split() == found.stdout.split(), text
