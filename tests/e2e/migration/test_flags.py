"""Starts etcd, and kvd under the name etcd, with the same flags. Both must accept and refuse the same clients.

Also checks that kvd knows all flags of etcd, and that neither program starts in the data directory of the other.
"""

import contextlib
import http.client
import os
import pathlib
import re
import socket
import ssl
import subprocess

import pytest

import clusters
from clusters import Failed, wait_for
from e2e.support import KVD, TIMEOUT, etcd_tool, find_etcd

pytestmark = pytest.mark.needs("etcd", "etcdctl")

TLS, PLAIN, BOTH, METRICS, PEER = clusters.free_ports(5)
CERT, KEY = "users/root.pem", "users/root-key.pem"
URLS = {
    "listen-client-urls": f"https://127.0.0.1:{TLS},http://127.0.0.1:{PLAIN},http://127.0.0.1:{BOTH},https://127.0.0.1:{BOTH}",
    "advertise-client-urls": f"http://127.0.0.1:{PLAIN}",
    "listen-metrics-urls": f"https://0.0.0.0:{METRICS}",
    "listen-peer-urls": f"http://127.0.0.1:{PEER}",
}
FILES = {"cert-file": "members/n1.pem", "key-file": "members/n1-key.pem", "trusted-ca-file": "ca.pem"}
FLAGS = [f"--{name}={value}" for name, value in (URLS | FILES).items()]
# More than the log allows for a repeated event.
IGNORED = """snapshot-count=9 max-wals=9 max-snapshots=9 backend-batch-limit=9 pre-vote enable-pprof logger=zap cors=*
metrics=basic log-outputs=stderr strict-reconfig-check peer-auto-tls""".split()


def run_merged(*words):
    """Runs a command, whose result has stderr in `stdout`."""
    return subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT, check=False)


def etcdctl(line):
    """Returns the output of etcdctl, which has the certificate of root."""
    options = [f"--endpoints=https://127.0.0.1:{TLS}", "--cacert=ca.pem", f"--cert={CERT}", f"--key={KEY}"]
    return run_merged(etcd_tool("etcdctl"), *options, "--dial-timeout=30s", "--command-timeout=30s", *line.split()).stdout


def tls(has_certificate=True, suite=None):
    """Returns the settings of a client. With a cipher suite, it uses TLS 1.2."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations("ca.pem")
    if has_certificate:
        context.load_cert_chain(CERT, KEY)
    if suite:
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(suite)
    return context


def serves(port, context=None, path="/version"):
    kind, options = (http.client.HTTPSConnection, {"context": context}) if context else (http.client.HTTPConnection, {})
    with contextlib.closing(kind("127.0.0.1", port, timeout=TIMEOUT, **options)) as connection:
        try:
            connection.request("GET", path)
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False


def accepts_ipv6(port):
    with contextlib.suppress(OSError), socket.create_connection(("::1", port), TIMEOUT):
        return True
    return False


def streams_max():
    """Returns the limit in the first frame of HTTP/2, which has the settings of the server."""
    with socket.create_connection(("127.0.0.1", PLAIN), TIMEOUT) as connection, connection.makefile("rb") as frames:
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0")
        settings = [frames.read(6) for _ in range(int.from_bytes(frames.read(9)[:3]) // 6)]
    return {setting[1]: int.from_bytes(setting[2:]) for setting in settings}.get(3)


@contextlib.contextmanager
def member(*command, **variables):
    """Runs a member, with its output in the file `log`."""
    with open("log", "w") as log:
        process = subprocess.Popen(command, env=os.environ | variables, stderr=log, preexec_fn=clusters.die_with_parent)
    try:
        wait_for("the member", lambda: process.poll() is not None or serves(PLAIN, path="/health"))
        assert process.poll() is None, "exit code"
        yield
    except (Failed, AssertionError) as error:
        raise Failed(f"{command[0]}: {error}\n{pathlib.Path('log').read_text()[-3000:]}") from None
    finally:
        process.kill()
        process.wait()


def check_flags(program, name):
    """Starts a new member with flags and variables, and enables authentication. Returns whether 0.0.0.0 includes IPv6."""
    flags = [*FLAGS, "--cipher-suites", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"]
    flags += ["--max-request-bytes=4096", *(f"-{flag}" for flag in IGNORED)]
    with member(program, *flags, ETCD_NAME=name, ETCD_MAX_CONCURRENT_STREAMS="7"):
        for port, expected in [(TLS, [False, False, True]), (BOTH, [True, False, True]), (METRICS, [False, False, True])]:
            found = [serves(port, context, "/livez") for context in (None, tls(False), tls())]
            assert found == expected, f"port {port} without TLS, without and with a certificate"
        for path in ("/readyz", "/health?exclude=NOSPACE&serializable=true", "/health?serializable=false", "/metrics"):
            wait_for(path, lambda path=path: serves(METRICS, tls(), path))
        found = [serves(TLS, tls(suite=suite)) for suite in ("AES128+AESGCM", "CHACHA20", "AES256")]
        assert found == [True, True, False], "cipher suites"
        assert streams_max() == 7, "limit of streams"
        assert etcdctl("member list").split(", ")[4] == URLS["advertise-client-urls"], "client URL"
        assert etcdctl("put key value") == "OK\n", "small value"
        assert etcdctl(f"put key {'x' * 5000}").splitlines()[-1] == "Error: etcdserver: request is too large", "large value"
        for line in ("user add root:password", "role add root", "user grant-role root root", "auth enable"):
            etcdctl(line)
        assert etcdctl("get key").splitlines()[-1] == "Error: etcdserver: user name is empty", "without --client-cert-auth"
        return accepts_ipv6(METRICS)


def check_file(program, name):
    """Restarts the member with a file. Its initial cluster has changed, which must have no effect."""
    settings = URLS | {"name": name, "tls-min-version": "TLS1.3", "client-transport-security": FILES | {"client-cert-auth": True}}
    settings |= {"initial-cluster": f"{name}=http://127.0.0.1:{PEER},other=http://127.0.0.1:1", "initial-cluster-token": "other"}
    pathlib.Path("etcd.yaml").write_text("".join(f"{key}: {value}\n" for key, value in settings.items()))
    with member(program, "--config-file=etcd.yaml", "--name=ignored", ETCD_DATA_DIR="ignored"):
        assert etcdctl("get key") == "key\nvalue\n", "with --client-cert-auth"
        assert serves(TLS, tls(suite="AESGCM")) is False, "TLS 1.2"


def check_refused(directory, command, code, text):
    def files():
        return {path: (path.stat().st_mtime_ns, path.stat().st_mode) for path in pathlib.Path(directory).rglob("*")}

    before, result = files(), run_merged(*command, f"--data-dir={directory}")
    assert (result.returncode, text in result.stdout) == (code, True), f"exit code and message of {command[0]} in\n{result.stdout}"
    assert files() == before, f"files in {directory}"


def test_flags_variables_and_files_have_the_same_effects(scratch, monkeypatch):
    etcd = find_etcd()
    monkeypatch.chdir(scratch)
    os.symlink(KVD, "etcd")
    run_merged(KVD, "certs", "--dir=.", "n1=127.0.0.1").check_returncode()
    flags = re.compile(r"^  --(?:experimental-)?([\w-]+)", re.MULTILINE)
    known, wanted = (set(flags.findall(run_merged(program, "--help").stdout)) for program in ("./etcd", etcd))
    assert (wanted - known, len(wanted) > 90) == (set(), True), "unknown flags"
    assert run_merged("./etcd", "-version").stdout[:18] == "etcd Version: 3.5.", "version"
    has_ipv6 = check_flags(etcd, "real")
    check_file(etcd, "real")
    assert check_flags("./etcd", "nezha") == has_ipv6, "IPv6"
    logged = re.findall(r'"setting":"--([\w-]+)"', pathlib.Path("log").read_text())
    assert sorted(logged) == sorted(flag.partition("=")[0] for flag in IGNORED), "logged flags"
    check_refused("real.etcd", ["./etcd", *FLAGS], 13, "kvctl import")
    check_refused("real.etcd", [KVD, "--name=real", "--initial-cluster=real=127.0.0.1:7380"], 13, "kvctl import")
    check_refused("nezha.etcd", [etcd, *FLAGS], 1, "not a directory")
    check_refused("nezha.etcd", ["./etcd", "--force-new-cluster"], 2, "--force-new-cluster")
    check_file("./etcd", "nezha")
