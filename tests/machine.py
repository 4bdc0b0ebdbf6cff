"""Requirements of the tests, and the probes that find out which ones this machine meets.

A probe does what the tests do, because the user id says little: root in a container may not mount, and a kernel may lack a module.
"""

import functools
import pathlib
import re
import subprocess
import tempfile
import threading

ROOT = pathlib.Path(__file__).resolve().parents[1]


class Need:
    """A requirement of tests. The machine meets it if the Bash script `probe` succeeds. `$tmp` is an empty directory."""

    def __init__(self, what, probe):
        self.what, self.probe = what, probe
        self.probing = threading.Lock()

    def problem(self):
        """Returns the last message of a failed probe, or None if the machine meets the requirement."""
        with self.probing:
            return self.run_probe()

    @functools.cache  # noqa: B019 (each Need lives as long as the process, so the cache leaks nothing)
    def run_probe(self):
        with tempfile.TemporaryDirectory() as directory:
            command = ["bash", "-euo", "pipefail", "-c", f"exec 2>&1; tmp=$1\n{self.probe}", "probe", directory]
            done = subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode == 0:
            return None
        # Indented lines continue a message.
        messages = re.findall(r"^(?:probe: line \d+: )?(\S.*)", done.stdout, re.MULTILINE)
        return messages[-1] if messages else f"exit code {done.returncode}"


NAMESPACES = Need(
    "root with network namespaces, bridges and nftables",
    """ip netns add nezha-probe-$$
    trap 'ip netns del nezha-probe-$$' EXIT
    ip -n nezha-probe-$$ link add bridge0 type bridge
    ip -n nezha-probe-$$ link add veth0 type veth peer name veth1
    ip netns exec nezha-probe-$$ nft 'add table ip probe; add chain ip probe output { type nat hook output priority 0; }
        add rule ip probe output ct mark 1 drop'""",
)
ISOLATION = Need("root with namespaces for processes, mounts and the network", "tests/isolate.sh true")
MOUNTS = Need(
    "root with loop mounts",
    """mkdir "$tmp/disk"
    mount -t tmpfs tmpfs "$tmp/disk"
    umount "$tmp/disk"
    truncate -s 8M "$tmp/image"
    mkfs.ext4 -q "$tmp/image"
    mount -o loop "$tmp/image" "$tmp/disk"
    umount "$tmp/disk"
    """,
)
EMULATED_DISKS = Need(
    "root with FUSE, loop mounts and XFS",
    """tests/isolate.sh deploy/setup/python.sh -c 'import pathlib, sys, cloud.devices
with cloud.devices.mounted_disk(pathlib.Path(sys.argv[1]), "xfs"): pass' "$tmp/disk"
    """,
)
# The tests attach strace to processes that it has not started.
TRACING = Need("strace, and the permission to attach it", 'sleep 1 & strace -qq -o "$tmp/trace" -p $!')
CGROUPS = Need(
    "root with writable cgroups, and their block controller",
    """root=/sys/fs/cgroup
    if [ -e $root/blkio/blkio.throttle.write_bps_device ]; then root+=/blkio; else echo +io >$root/cgroup.subtree_control; fi
    mkdir $root/nezha-probe-$$
    rmdir $root/nezha-probe-$$""",
)
DOCKER = Need(
    "root with a running Docker engine, Compose and debootstrap",
    """docker ps --quiet
    deploy/compose.sh version
    docker run --rm "$(deploy/base.sh)" true""",
)
SYSTEMD = Need(
    "the package dpkg-dev, and containers that can mount their own cgroup",
    """dpkg-shlibdeps --version
    tests/e2e/deploy/machines.sh probe""",
)
ACTIONLINT = Need("conda, which installs actionlint", "target/actionlint/bin/actionlint -version")
CARGO_DENY = Need("conda, which installs cargo-deny", "target/cargo-deny/bin/cargo-deny --version")
RUFF = Need("conda, which installs ruff", "target/ruff/bin/ruff --version")
SHELLCHECK = Need("conda, which installs shellcheck", "target/shellcheck/bin/shellcheck --version")
GRPCURL = Need("grpcurl, or conda, which installs it", "PATH=target/grpcurl/bin:$PATH grpcurl -version")
GRPC_PYTHON = Need("grpcio-tools and the Python client's dependencies from PyPI", "test -e target/grpc-python/installed && target/grpc-python/bin/python -c 'import grpc_tools'")
GRPC_PLUGINS = Need(
    "the packages protoc-gen-go, protoc-gen-go-grpc and protobuf-compiler-grpc-java-plugin",
    "hash protoc protoc-gen-go-grpc grpc_java_plugin && PATH=target/protoc-gen-go/usr/bin:$PATH protoc-gen-go --version </dev/null",
)
RUSTFMT = Need("rustfmt (rustup component add rustfmt)", "cargo fmt --version")
CLIPPY = Need("clippy (rustup component add clippy)", "cargo clippy --version")
GIT = Need("git, and a clone instead of an archive", "git ls-files --error-unmatch Makefile")
RELEASE = Need("a clone with the commit of the last release", 'eval "$(grep ^COMMIT= tests/e2e/releases/build.sh)"; git cat-file -e "$COMMIT"')
MEMORY_LIMIT = Need(
    "root with writable cgroups, and their memory controller",
    "deploy/setup/python.sh -c 'from scale import memory_limit\nwith memory_limit.MemoryLimit(1 << 30): pass'",
)
H2LOAD = Need("the package nghttp2-client", "h2load --version")
OPENSSL = Need("the package openssl", "openssl version")
PLOTS = Need("the packages python3-jinja2 and python3-matplotlib", "deploy/setup/python.sh -c 'import jinja2, matplotlib'")
PROMETHEUS = Need("the packages prometheus and curl", "prometheus --version; promtool --version; curl --version")
NGINX = Need("the package nginx", "nginx -v")
CHROMIUM = Need("the package chromium", "chromium --version")
ETCD = Need("etcd 3.5 from a mirror that has Debian 13", "deploy/setup/python.sh -c 'from e2e.support import find_etcd; find_etcd()'")
ETCDCTL = Need("the package etcd-client", "command -v etcdctl || etcdctl")
GO = Need("the packages golang-go and golang-etcd-server-dev", "go version; ls /usr/share/gocode/src/go.etcd.io/etcd/tests/e2e")
POSTGRESQL = Need(
    "the package postgresql, Patroni from PyPI, and root that can become the user postgres",
    "tests/e2e/postgresql/isolate.sh true; ls target/patroni/installed-*",
)
KUBERNETES = Need(
    "conda, which installs Kubernetes, or KUBERNETES_DIR (docs/internals/testing.md)",
    "target/kubernetes/bin/kube-apiserver --version",
)
SEAWEEDFS = Need("conda, which installs SeaweedFS", "target/seaweedfs/bin/weed version")
NODE = Need(
    "containerd, SeaweedFS, iptables and 12 GiB of memory",
    """containerd --version
    ls target/seaweedfs/bin/weed
    tests/isolate.sh iptables --table nat --list
    awk 'NR == 1 { print; exit $2 < 12 * 2 ^ 20 }' /proc/meminfo""",
)
