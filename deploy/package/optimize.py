#!/usr/bin/env python3
"""Builds target/pgo/kvd with profile-guided optimization, for `make package`. Needs target/dist/kvctl and h2load.

An instrumented kvd runs a local cluster under load, and its profile guides a second build. The compiler optimizes code
that this load does not run for size, so the load must cover all frequent calls. Only `make package`
does this, because it builds kvd twice.
"""

import contextlib
import os
import pathlib
import re
import shutil
import subprocess
import tempfile

ROOT = pathlib.Path(__file__).resolve().parents[2]
KVD, KVCTL = ROOT / "target/pgo/kvd", ROOT / "target/dist/kvctl"
# The cluster must not receive the options of the user.
ENV = {name: value for name, value in os.environ.items() if not name.startswith(("KVD_", "KVCTL_"))}


def run(*command, **env):
    return subprocess.check_output(command, cwd=ROOT, env=ENV | env, text=True).strip()


def find_llvm_profdata():
    """Returns the program for the LLVM of rustc: from conda-forge if possible, or else from rustup."""
    of_rustup = pathlib.Path(run("rustc", "--print", "target-libdir")).parent / "bin/llvm-profdata"
    if not of_rustup.exists():
        with contextlib.suppress(subprocess.CalledProcessError):
            run("deploy/setup/deps.sh", "conda", "llvm-tools", re.search(r"LLVM version: (\S+)", run("rustc", "-vV"))[1])
            return ROOT / "target/llvm-tools/bin/llvm-profdata"
        run("rustup", "component", "add", "llvm-tools")
    return of_rustup


def build(flag):
    # With a target, cargo does not pass the flag to build scripts.
    target = run("rustc", "--print", "host-tuple")
    flags = f"{ENV.get('RUSTFLAGS', '')} {flag}"
    run("deploy/setup/build.sh", "dist", "kvd", CARGO_BUILD_TARGET=target, RUSTFLAGS=flags)
    KVD.parent.mkdir(exist_ok=True)
    shutil.copy(ROOT / "target" / target / "dist/kvd", KVD)


def field(number, value):
    """Encodes a field of protobuf with less than 16 KiB."""
    size = len(value)
    return bytes([number << 3 | 2, *([size] if size < 128 else [size & 127 | 128, size >> 7])]) + value


def call_etcd_api(endpoints, work):
    get, put = field(1, b"key"), field(1, b"key") + field(2, bytes(256))
    # Compares mod_revision > 0, and puts.
    txn = field(1, b"\x08\x01\x10\x02" + field(3, b"key") + b"\x30\x00") + field(2, field(2, put))
    for method, body in ("Put", put), ("Range", get), ("Txn", txn):
        (work / "body").write_bytes(b"\0" + len(body).to_bytes(4, "big") + body)
        for endpoint in endpoints.split(","):
            for load in ["-n1000"], ["-n20000", "-c4", "-m32"]:
                url = f"http://{endpoint}/etcdserverpb.KV/{method}"
                run("h2load", *load, "-d", work / "body", "-H", "content-type: application/grpc", "-H", "te: trailers", url)


def call_with_kvctl(env, work):
    with subprocess.Popen([KVCTL, "watch", "256"], env=ENV | env, stdout=subprocess.DEVNULL) as watch:
        try:
            for size, keys, form in (256, 20000, "random"), (4096, 10000, "json"), (65536, 500, "random"):
                settings = [f"-ptable={size}", f"-precordcount={keys}", "-pfieldcount=1", f"-pfieldlength={size}", f"-pvalueformat={form}"]
                run(KVCTL, "bench", "ycsb", "--load", "--threads=64", *settings, **env)
                for workload in "ae":
                    # The instrumented programs are slow, and a timeout does not spoil the profile.
                    limits = ["-pmaxexecutiontime=2", "--allow-failures"]
                    run(KVCTL, "bench", "ycsb", "--run", "--threads=32", f"--workload={workload}", *settings, *limits, **env)
        finally:
            watch.kill()
    for command in ["gc", "run", "--wait"], ["du"], ["scrub"], ["backup", "save", work / "backup.nzb"]:
        run(KVCTL, *command, **env)


def train(profiles, options):
    """Runs a cluster with these options of `kvd local` under load. Each node writes its profile when it ends."""
    with tempfile.TemporaryDirectory(dir=KVD.parent) as folder:
        work = pathlib.Path(folder)
        env = ENV | {"TMPDIR": folder, "LLVM_PROFILE_FILE": f"{profiles}/%p.profraw", "NEZHA_WRITE_PROFILE": "1"}
        with subprocess.Popen([KVD, "local", *options], env=env, stdout=subprocess.PIPE, text=True) as cluster:
            try:
                client = {"KVCTL_ENDPOINTS": cluster.stdout.readline().strip()}
                if tls := next(work.glob("*/tls"), None):
                    client |= {"KVCTL_CACERT": tls / "ca.pem", "KVCTL_CERT": tls / "client.pem", "KVCTL_KEY": tls / "client-key.pem"}
                else:
                    call_etcd_api(client["KVCTL_ENDPOINTS"], work)
                call_with_kvctl(client, work)
            finally:
                cluster.terminate()
    if cluster.returncode != 0:
        raise SystemExit(f"the instrumented cluster has ended with exit code {cluster.returncode}")


def main():
    llvm_profdata, merged = find_llvm_profdata(), KVD.with_suffix(".profdata")
    build("-Cprofile-generate")
    with tempfile.TemporaryDirectory() as profiles:
        for options in [], ["--tls"]:
            train(profiles, options)
        run(llvm_profdata, "merge", "--output", merged, profiles)
    build(f"-Cprofile-use={merged}")


if __name__ == "__main__":
    main()
