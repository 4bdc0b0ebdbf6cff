"""Tests a package of the tested programs, or the files in NEZHA_PACKAGE_DIR, on three fresh Debian machines with systemd.

The test runs all commands of docs/operating/production.md and upgrades.md. A comment in the first line of each block
names its machines. It also runs the procedures of recovery.md, one after the other.
Then Debian's unit of etcd runs kvd, as docs/operating/install.md describes. The tests continue on the same machines.
"""

import json
import os
import pathlib
import re
import tempfile
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusters import ROOT, wait_for
from e2e.deploy.docker import docker
from e2e.docs.blocks import blocks, sections_of
from e2e.support import PROGRAMS, expect, on_failure, output, run

pytestmark = pytest.mark.needs("root", "docker", "dpkg-shlibdeps")

MACHINES = ROOT / "tests/e2e/deploy/machines.sh"
NAME = "nezha-package"
HOSTS = ["n1", "n2", "n3"]
# Time limit of each command and of each wait, in seconds.
STEP_TIMEOUT = 300
PAGE = [body for name in ("production", "upgrades") for _, body, _ in blocks((ROOT / f"docs/operating/{name}.md").read_text())]
INSTALL, CERTIFICATES, CONFIGURE, USERS, BACKUP, RESTART = PAGE
# The blocks of each section of recovery.md, and the sections that have run.
RECOVERY = {name.partition("#")[2]: [body for _, body, _ in blocks(text)] for name, text in sections_of("docs/operating/recovery.md").items()}
RECOVERED = set()
REPLACE_ETCD, RESTORE_ETCD = (body for _, body, _ in blocks((ROOT / "docs/operating/install.md").read_text()))
ETCD_DEFAULTS = """
ETCD_LISTEN_PEER_URLS="http://0.0.0.0:2380"
ETCD_LISTEN_CLIENT_URLS="http://0.0.0.0:2379,unix:///var/lib/etcd/socket"
ETCD_INITIAL_ADVERTISE_PEER_URLS="http://$HOSTNAME:2380"
ETCD_ADVERTISE_CLIENT_URLS="http://$HOSTNAME:2379"
ETCD_INITIAL_CLUSTER="n1=http://n1:2380,n2=http://n2:2380,n3=http://n3:2380"
ETCD_INITIAL_CLUSTER_STATE="new"
ETCD_INITIAL_CLUSTER_TOKEN="package-test"
"""
WIPE = "systemctl stop nezha nezha-backup; find /var/lib/nezha -mindepth 1 -delete"


def shell(host, script):
    return docker("exec", f"{NAME}-{host}", "bash", "-euo", "pipefail", "-c", script, timeout=STEP_TIMEOUT)


def everywhere(script):
    """Runs a script on one machine after the other, so that it hangs if it waits for a later machine."""
    return [shell(host, script) for host in HOSTS]


def in_parallel(script):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda host: shell(host, script), HOSTS))


def admin(script):
    return shell("n1", f". ~/kvctl.env; {script}")


def follow(block):
    place = re.match(r".*# on (n1|each machine)", block)[1]
    return shell("n1", block) if place == "n1" else everywhere(block)


def show(host, name, unit="nezha"):
    return shell(host, f"systemctl show --value --property={name} {unit}")


def wait_property(host, name, text, unit="nezha"):
    wait_for(f"{name} of {unit} on {host} has {text!r}", lambda: text in show(host, name, unit), STEP_TIMEOUT)


def expect_in(text, printed):
    expect(text in printed, f"expected {text!r} in:\n{printed[:2000]}")


def expect_data():
    wait_for("the cluster is healthy", lambda: admin("kvctl status"), STEP_TIMEOUT)
    expect_in("hello", admin("kvctl get app/greeting"))


def check_files(folder, package, work):
    """Package, archive and image have the same programs and licences. Returns a package with a higher version."""
    [archive], [image] = folder.glob("*-linux-*.tar.gz"), folder.glob("*-image-*.tar.gz")
    checked = output("sha256sum", "--check", "SHA256SUMS", cwd=folder)
    for file in (package, archive, image):
        expect_in(f"{file.name}: OK", checked)
    run("dpkg-deb", "--raw-extract", package, work / "package")
    run("tar", "--extract", "--strip-components=1", "--file", archive, cwd=work)
    tag, etcd_tag = sorted(line.split()[-1] for line in docker("load", "--quiet", "--input", image).splitlines())
    expect_in("etcd Version", docker("run", "--rm", etcd_tag, "etcd", "--version"))
    container = docker("create", tag)
    try:
        docker("cp", f"{container}:/usr", work / "image")
    finally:
        docker("rm", "--volumes", container)
    licenses = "share/doc/nezha/THIRD-PARTY.txt"
    for file in ("local/bin/kvd", "local/bin/kvctl", licenses):
        for prefix in (work, work / "package/usr"):
            run("cmp", work / "image" / file, prefix / file.removeprefix("local/"))
    expect(".debug_info" not in output("readelf", "--sections", work / "bin/kvd"), "kvd is not stripped")
    for text in ("\nopenraft ", "rocksdb/LICENSE.leveldb", "aws-lc/LICENSE", "zstd/LICENSE", "c_src/mimalloc/"):
        expect_in(text, (work / licenses).read_text(encoding="utf-8"))
    run("sed", "-i", "/^Version:/s/$/+next/", work / "package/DEBIAN/control")
    run("dpkg-deb", "-Znone", "--build", work / "package", work / "next.deb")
    return work / "next.deb"


@pytest.fixture(scope="module", autouse=True)
def machines(request, removing_images):
    def print_journals():
        for host in HOSTS:
            print(docker("exec", f"{NAME}-{host}", "journalctl", "-unezha*", "-uetcd", "--lines=30", check=False))

    folder = ROOT / os.environ.get("NEZHA_PACKAGE_DIR", "target/test/package")
    if "NEZHA_PACKAGE_DIR" not in os.environ:
        run(ROOT / "deploy/package/build.sh", PROGRAMS, folder, "nezha:package-test", variables={"DPKG_DEB_COMPRESSOR_TYPE": "none"})
    [package] = folder.glob("*.deb")
    request.addfinalizer(lambda: run(MACHINES, "down", NAME))
    with on_failure(request, print_journals):
        with tempfile.TemporaryDirectory() as work:
            run(MACHINES, "up", NAME, package, check_files(folder, package, pathlib.Path(work)), timeout=4 * STEP_TIMEOUT)
        yield


def test_installation():
    in_parallel(INSTALL)
    expect_in("inactive", show("n1", "ActiveState"))
    expect_in("disabled", show("n1", "UnitFileState"))
    expect_in(r"log\-segment\-bytes", shell("n1", "zcat /usr/share/man/man1/kvd.1.gz"))
    expect_in("retention", shell("n1", "zcat /usr/share/man/man1/kvctl-backup-run.1.gz"))
    complete = "COMP_WORDS=(kvctl ba) COMP_CWORD=1; _kvctl kvctl ba kvctl; echo $COMPREPLY"
    expect_in("backup", shell("n1", f". /usr/share/bash-completion/completions/kvctl; {complete}"))
    shell("n1", "cd /usr/share; ls zsh/*/_{kvd,kvctl} fish/*/{kvd,kvctl}.fish nezha/{monitoring/rules.yml,proto/nezha/v1}")
    units = "/lib/systemd/system/nezha*.service"
    warnings = shell("n1", f"systemd-analyze verify --man=no {units} 2>&1")
    expect(not warnings, warnings)
    shell("n1", f"systemd-analyze security --offline=yes --threshold=20 {units}")


def test_single_member_with_etcd():
    shell("n3", "apt-get install -y --no-download etcd-server etcd-client; systemctl start etcd nezha")
    wait_property("n3", "StatusText", "serving as the leader")
    shell("n3", "etcdctl --command-timeout=1m put store etcd; kvctl put store nezha")
    expect_in("etcd\nnezha", shell("n3", "etcdctl --command-timeout=1m get store; kvctl get store"))
    # In a container, systemd silently omits the parts of a sandbox that it cannot set up.
    process = f"/proc/{show('n3', 'MainPID')}"
    expect_in("nezha", shell("n3", f"stat --format=%U {process}"))
    expect_in(" / ro,", shell("n3", f"cat {process}/mountinfo"))
    shell("n3", WIPE)


def test_three_members():
    # The commands do not repeat their writes, so an overloaded machine must not cause an election.
    everywhere("echo KVD_ELECTION_TIMEOUT=3s >>/etc/nezha/kvd.env")
    for block in (CERTIFICATES, CONFIGURE, USERS):
        follow(block)
    # A renewal keeps the CA, and the members can still read their files.
    shell("n1", f"cp certs/ca.pem .; {CERTIFICATES} cmp ca.pem /etc/nezha/tls/ca.pem; mv certs/ca-key.pem .")
    everywhere("grep -x 'initial-cluster-state = .existing.' /etc/nezha/kvd.toml")
    expect_data()
    expect_in("code 14", admin("kvctl --cert certs/users/app.pem --key certs/users/app-key.pem put other 1 || echo code $?"))


def recover(section, replacements=None):
    """Runs the commands of a section of recovery.md. Returns their output."""
    script = "".join(RECOVERY[section])
    for old, new in (replacements or {}).items():
        expect_in(old, script)
        script = script.replace(old, new)
    RECOVERED.add(section)
    return shell("n1", script)


def now():
    return shell("n1", "date -u +%FT%T.%3NZ")


def wait_backed_up():
    """Waits until the backup has all writes so far, from the current cluster."""
    time, command = now(), "kvctl backup list /var/backups/nezha -w jsonl | grep restorable | tail -1"
    wait_for("the backup has all writes", lambda: json.loads(admin(command))["to_time"][:19] > time[:19], STEP_TIMEOUT)


def finish_recovery():
    recover("after-a-restore-or-a-recovery")
    expect_data()
    wait_backed_up()


def test_backup():
    follow(BACKUP)
    shell("n1", "kvd check-backup /var/backups/nezha")
    expect_in("are intact", recover("the-backup-lags-or-is-corrupt"))
    expect_in("no corruption", recover("a-member-is-corrupt"))


def test_revert():
    before = now()
    admin("sleep 2; kvctl del --prefix app/")
    recover("keys-were-changed-by-mistake", {"10 minutes ago": before, "# shows": "--yes #"})
    expect_data()


def test_expired_certificates():
    # `-days -1` creates an expired certificate.
    expire = "openssl x509 -x509toreq -copy_extensions copy -in $file -key ${file%.pem}-key.pem -out request; "
    expire += "openssl x509 -req -copy_extensions copy -in request -CA certs/ca.pem -CAkey ca-key.pem -days -1 -out $file"
    shell("n1", f"for file in certs/members/n?.pem certs/users/{{root,app,backup}}.pem; do {expire}; done; mv ca-key.pem certs/")
    shell("n1", "for host in n1 n2 n3; do scp certs/members/$host.pem $host:/etc/nezha/tls/; done; cp certs/users/backup.pem /etc/nezha/tls/")
    wait_for("kvctl fails", lambda: "expired" in admin("kvctl --timeout 2s get app/greeting 2>&1 || true"), STEP_TIMEOUT)
    # This member must also start with an expired certificate.
    shell("n3", "systemctl restart nezha || true")
    recover("the-certificates-have-expired")
    admin("kvctl --cert certs/users/app.pem --key certs/users/app-key.pem put app/greeting hello")
    wait_backed_up()


def test_lost_password():
    admin("kvctl auth disable; kvctl user delete root; echo lost password | kvctl user add root --role root; kvctl auth enable")
    recover("the-password-of-root-is-lost", {"user passwd root": "user passwd root <<<'new password'"})
    expect_data()
    expect_in("hello", admin("KVCTL_PASSWORD='new password' kvctl --user root get app/greeting"))


def test_lost_members():
    expect_in("All 3 replicas have the same keys", recover("one-members-disk-is-lost"))
    for host in ("n2", "n3"):
        shell(host, "systemctl stop nezha")
    recover("a-majority-is-lost-for-good")
    for host in ("n2", "n3"):
        recover("one-members-disk-is-lost", {"lost=n3": f"lost={host}"})
    finish_recovery()


def test_restore():
    before = now()
    admin("sleep 2; kvctl put app/later yes")
    wait_backed_up()
    shell("n3", WIPE)
    # Regression: the restore failed on a member that was once replaced.
    recover("the-whole-cluster-is-lost")
    finish_recovery()
    expect_in("yes", admin("kvctl get app/later"))
    # The next test needs small disks.
    everywhere(f"{WIPE}; mount -t tmpfs -o size=200m,mode=700,uid=$(id -u nezha) small /var/lib/nezha")
    expect_in("restorable", recover("go-back-to-an-earlier-time"))
    recover("the-whole-cluster-is-lost", {" time=": f" time={before}"})
    everywhere("grep -x 'initial-cluster-state = .existing.' /etc/nezha/kvd.toml && ! grep ^restore /etc/nezha/kvd.toml")
    finish_recovery()
    expect_in("code 1.", admin("kvctl get app/later || echo code $?."))


def test_full_disk():
    fill = "head -c 4M /dev/urandom >value; for n in {1..99}; do kvctl put app/old/$n --file value 2>&1 || break; done"
    wait_for("a put fails for lack of space", lambda: re.search("no space|disk .*full", admin(fill)), STEP_TIMEOUT)
    recover("a-disk-is-full")
    wait_for("a put succeeds", lambda: admin("kvctl put app/new --file value"), STEP_TIMEOUT)
    expect_data()
    expect(RECOVERED == {section for section, commands in RECOVERY.items() if commands}, "recovery.md has untested commands")


def test_upgrade():
    before = [show(host, "MainPID") for host in HOSTS]
    for printed in in_parallel("dpkg --install next.deb"):
        expect_in("systemctl try-restart", printed)
    expect(before == [show(host, "MainPID") for host in HOSTS], "the package has restarted a member")
    follow(RESTART)
    expect(all(old != show(host, "MainPID") for old, host in zip(before, HOSTS)), "a member was not restarted")
    expect_data()
    expect_in("running", show("n1", "SubState", "nezha-backup"))


def test_failures():
    shell("n2", "systemctl kill --signal=KILL nezha")
    expect_in("failed", shell("n3", "echo KVD_NAME=n2 >/etc/nezha/kvd.env; systemctl restart nezha || echo failed"))
    expect_in("13", show("n3", "ExecMainStatus"))
    expect_in("failed", show("n3", "ActiveState"))
    shell("n3", "rm /etc/nezha/kvd.env; systemctl start nezha")
    wait_property("n2", "NRestarts", "1")
    expect_data()


def test_removal():
    in_parallel("cp /etc/nezha/kvd.toml .; dpkg --remove nezha; cmp kvd.toml /etc/nezha/kvd.toml")
    everywhere("! grep -sxE 'kvd|kvctl' /proc/*/comm")
    in_parallel("dpkg --purge nezha; test ! -e /etc/nezha/kvd.toml; ! ls /etc/systemd/system/*/nezha*")
    shell("n3", "systemctl is-active etcd")
    in_parallel(INSTALL)
    everywhere("cp kvd.toml /etc/nezha/")
    # The first member has no majority.
    shell("n1", "systemctl start nezha; kvctl backup verify /var/backups/nezha")
    wait_property("n1", "StatusText", "no leader")
    everywhere("systemctl start nezha")
    expect_data()


def etcdctl(host, words):
    """Repeats a command until it succeeds, and returns its output."""
    return wait_for(f"etcdctl {words} on {host}", lambda: shell(host, f"etcdctl {words} 2>&1"), STEP_TIMEOUT)


def test_unit_of_etcd():
    install = "apt-get install -y --no-download --reinstall etcd-server etcd-client"
    in_parallel(f"systemctl stop nezha; {install}; systemctl start etcd; systemctl stop etcd; {REPLACE_ETCD}")
    expect_in("failed", shell("n3", "systemctl start etcd || echo failed"))
    wait_for("kvd refuses the data of etcd", lambda: "migration.md" in shell("n3", "journalctl --unit=etcd"), STEP_TIMEOUT)
    everywhere("mv /var/lib/etcd/default /var/lib/etcd/old")
    # Debian's file of defaults has only comments, and starts one member.
    shell("n3", "systemctl start etcd")
    etcdctl("n3", "put store single")
    shell("n3", "systemctl stop etcd; rm -r /var/lib/etcd/default")

    in_parallel(f"cat >>/etc/default/etcd <<END{ETCD_DEFAULTS}END\nsystemctl start etcd")
    etcdctl("n1", "put store nezha")
    shell("n1", f"{install}; systemctl restart etcd")
    shell("n2", "systemctl kill --signal=KILL etcd")
    wait_property("n2", "NRestarts", "1", "etcd")
    expect_in("try-restart etcd", shell("n3", "dpkg --install next.deb"))
    for host in HOSTS:
        # etcd reports no status to systemd.
        wait_property(host, "StatusText", "serving", "etcd")
        expect_in("nezha", etcdctl(host, "--endpoints=unix:///var/lib/etcd/socket get store"))
        expect_in(f"{host}:2379 is healthy", etcdctl("n1", "endpoint health --cluster"))

    expect_in("is a link to kvd", shell("n3", "! dpkg --remove nezha 2>&1"))
    shell("n3", f"systemctl stop etcd; {RESTORE_ETCD}")
    shell("n3", "echo ETCD_DATA_DIR=/var/lib/etcd/old >/etc/default/etcd; systemctl start etcd")
    expect_in("store\netcd", etcdctl("n3", "get store"))
