#!/usr/bin/env python3
"""Starts etcd, and kvd under the name etcd, with the same flags. Both must accept and refuse the same clients.

Also checks that kvd knows all flags of etcd, and that neither program starts in the data directory of the other.
"""

import argparse
import contextlib
import http.client
import os
import pathlib
import re
import socket
import ssl
import subprocess
import sys
import tempfile

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1]))

from servers import MEMORY, ROOT, TIMEOUT, clusters, find_etcd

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


def expect(what, found, expected):
    if found != expected:
        raise clusters.Failed(f"{what}: expected {expected!r}, found {found!r}")


def run(*words):
    return subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT)


def etcdctl(line):
    """Returns the output of etcdctl, which has the certificate of root."""
    options = [f"--endpoints=https://127.0.0.1:{TLS}", "--cacert=ca.pem", f"--cert={CERT}", f"--key={KEY}"]
    return run(find_etcd().with_name("etcdctl"), *options, "--dial-timeout=30s", "--command-timeout=30s", *line.split()).stdout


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
        clusters.wait_for("the member", lambda: process.poll() is not None or serves(PLAIN, path="/health"))
        expect("exit code", process.poll(), None)
        yield
    except clusters.Failed as error:
        raise clusters.Failed(f"{command[0]}: {error}\n{pathlib.Path('log').read_text()[-3000:]}") from None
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
            expect(f"port {port} without TLS, without and with a certificate", found, expected)
        for path in ("/readyz", "/health?exclude=NOSPACE&serializable=true", "/health?serializable=false", "/metrics"):
            clusters.wait_for(path, lambda path=path: serves(METRICS, tls(), path))
        found = [serves(TLS, tls(suite=suite)) for suite in ("AES128+AESGCM", "CHACHA20", "AES256")]
        expect("cipher suites", found, [True, True, False])
        expect("limit of streams", streams_max(), 7)
        expect("client URL", etcdctl("member list").split(", ")[4], URLS["advertise-client-urls"])
        expect("small value", etcdctl("put key value"), "OK\n")
        expect("large value", etcdctl(f"put key {'x' * 5000}").splitlines()[-1], "Error: etcdserver: request is too large")
        for line in ("user add root:password", "role add root", "user grant-role root root", "auth enable"):
            etcdctl(line)
        expect("without --client-cert-auth", etcdctl("get key").splitlines()[-1], "Error: etcdserver: user name is empty")
        return accepts_ipv6(METRICS)


def check_file(program, name):
    """Restarts the member with a file. Its initial cluster has changed, which must have no effect."""
    settings = URLS | {"name": name, "tls-min-version": "TLS1.3", "client-transport-security": FILES | {"client-cert-auth": True}}
    settings |= {"initial-cluster": f"{name}=http://127.0.0.1:{PEER},other=http://127.0.0.1:1", "initial-cluster-token": "other"}
    pathlib.Path("etcd.yaml").write_text("".join(f"{key}: {value}\n" for key, value in settings.items()))
    with member(program, "--config-file=etcd.yaml", "--name=ignored", ETCD_DATA_DIR="ignored"):
        expect("with --client-cert-auth", etcdctl("get key"), "key\nvalue\n")
        expect("TLS 1.2", serves(TLS, tls(suite="AESGCM")), False)


def check_refused(directory, command, code, text):
    def files():
        return {path: (path.stat().st_mtime_ns, path.stat().st_mode) for path in pathlib.Path(directory).rglob("*")}

    before, result = files(), run(*command, f"--data-dir={directory}")
    expect(f"exit code and message of {command[0]} in\n{result.stdout}", (result.returncode, text in result.stdout), (code, True))
    expect(f"files in {directory}", files(), before)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kvd", default=ROOT / "target/release/kvd", type=pathlib.Path, help="kvd binary (%(default)s)")
    kvd, etcd = parser.parse_args().kvd.resolve(), find_etcd()
    with tempfile.TemporaryDirectory(dir=MEMORY) as directory, contextlib.chdir(directory):
        os.symlink(kvd, "etcd")
        run(kvd, "certs", "--dir=.", "n1=127.0.0.1").check_returncode()
        flags = re.compile(r"^  --(?:experimental-)?([\w-]+)", re.MULTILINE)
        known, wanted = (set(flags.findall(run(program, "--help").stdout)) for program in ("./etcd", etcd))
        expect("unknown flags", (wanted - known, len(wanted) > 90), (set(), True))
        expect("version", run("./etcd", "-version").stdout[:18], "etcd Version: 3.5.")
        has_ipv6 = check_flags(etcd, "real")
        check_file(etcd, "real")
        expect("IPv6", check_flags("./etcd", "nezha"), has_ipv6)
        logged = re.findall(r'"setting":"--([\w-]+)"', pathlib.Path("log").read_text())
        expect("logged flags", sorted(logged), sorted(flag.partition("=")[0] for flag in IGNORED))
        check_refused("real.etcd", ["./etcd", *FLAGS], 13, "kvctl import")
        check_refused("real.etcd", [kvd, "--name=real", "--initial-cluster=real=127.0.0.1:7380"], 13, "kvctl import")
        check_refused("nezha.etcd", [etcd, *FLAGS], 1, "not a directory")
        check_refused("nezha.etcd", ["./etcd", "--force-new-cluster"], 2, "--force-new-cluster")
        check_file("./etcd", "nezha")
    print("flags, variables and the configuration file have the same effects as in etcd")


if __name__ == "__main__":
    clusters.run_script(main)
