"""Checks that the containers are hardened: the settings in Docker, and their effect in the kernel."""

import pathlib
import stat

from e2e.deploy.docker import docker, inspect
from e2e.support import expect, run

USER = 65532
# etcd is a link to kvd.
PROGRAMS = {"usr/local/bin/kvd", "usr/local/bin/kvctl", "usr/local/bin/etcd"}
TEXTS = {"etc/nsswitch.conf", "etc/passwd", "etc/group", "etc/ssl/certs/ca-certificates.crt"}
# Files that Docker adds to every container.
DOCKERS = {".dockerenv", "etc/hosts", "etc/hostname", "etc/resolv.conf", "etc/mtab", "dev/console"}


def check_image(image):
    """Checks that the image contains only two programs, their libraries, licences and four text files. Returns the libraries."""
    config = inspect(image)["Config"]
    expect(config["User"] == f"{USER}:{USER}", f"the image's user is {config['User']}")
    expect(list(config["Volumes"]) == ["/data"], f"volumes {config['Volumes']}")
    expect(config["StopSignal"] == "SIGTERM", f"stop signal {config['StopSignal']}")
    expect(config["Healthcheck"]["Test"][:2] == ["CMD", "kvctl"], f"health check {config['Healthcheck']}")
    expect(config["Entrypoint"] == ["kvd"], f"entrypoint {config['Entrypoint']}")
    for label in ("title", "description", "licenses", "version", "revision", "created"):
        expect(config["Labels"].get(f"org.opencontainers.image.{label}"), f"the label {label} is missing")
    made = docker("create", image)
    try:
        listed = run("sh", "-c", f"docker export {made} | tar --list --verbose --numeric-owner").stdout.splitlines()
    finally:
        docker("rm", "--volumes", made)
    files = set()
    for line in listed:
        mode, owner, *_, name = line.split(" -> ")[0].split(" link to ")[0].split()
        expect("s" not in mode.lower(), f"{name} is set-id: {mode}")
        if mode.startswith("d"):
            if name in ("data/", "secret/"):
                expect((mode, owner) == ("drwx------", f"{USER}/{USER}"), f"/{name} is {mode} {owner}")
            continue
        files.add(name)
    libraries = {name for name in files if ".so" in pathlib.PurePath(name).name}
    licenses = {name for name in files if name.startswith(("usr/share/doc/", "usr/share/common-licenses/"))}
    extra = files - PROGRAMS - TEXTS - DOCKERS - libraries - licenses
    expect(PROGRAMS | TEXTS <= files, f"missing files in the image: {(PROGRAMS | TEXTS) - files}")
    expect(not extra, f"unexpected files in the image: {sorted(extra)}")
    return sorted(libraries)


def check_container(cluster, node, program="kvd", folder="/data", mount_type="volume"):
    """Checks the container of a running service, whose program may store files only in `folder`, and kvd its secret."""
    found = inspect(cluster.id(node))
    host, config = found["HostConfig"], found["Config"]

    def holds(what, holds):
        expect(holds, f"{node}: check failed: {what}")

    holds("the root file system is read-only", host["ReadonlyRootfs"])
    holds("all capabilities are dropped", host["CapDrop"] == ["ALL"] and not host["CapAdd"])
    holds("no new privileges", any(option.startswith("no-new-privileges") for option in host["SecurityOpt"]))
    holds("Docker's default seccomp profile", not any("seccomp" in option for option in host["SecurityOpt"]))
    holds("not privileged", not host["Privileged"])
    holds("a limit on processes", 0 < host["PidsLimit"] <= 1024)
    holds("a limit on memory", host["Memory"] > 0)
    holds("no default limit on CPUs, which a smaller host would refuse", not host["NanoCpus"])
    published = [(port, to["HostIp"]) for port, bindings in (host["PortBindings"] or {}).items() for to in bindings]
    allowed = [("7379/tcp", "127.0.0.1")] if program == "kvd" else []
    holds(f"only a client port is published, on loopback: {published}", published == allowed)
    modes = [host["NetworkMode"], host["PidMode"], host["IpcMode"], host["UTSMode"], host["UsernsMode"]]
    holds("no namespace of the host", "host" not in modes)
    holds("no device of the host", not host["Devices"])
    holds("30 s to stop", config["StopTimeout"] == 30)
    folders = [folder, "/secret"] if program == "kvd" else [folder]
    mounts = sorted((mount["Destination"], mount["Type"]) for mount in found["Mounts"] if mount["RW"])
    holds(f"only {folders} are writable: {mounts}", mounts == [(each, mount_type) for each in folders])

    process = pathlib.Path(f"/proc/{found['State']['Pid']}")
    facts = dict(line.split(":\t", 1) for line in (process / "status").read_text().splitlines() if ":\t" in line)
    holds(f"the process is {program}", facts["Name"] == program)
    for which in ("Uid", "Gid"):
        holds(f"{which} {facts[which]}", facts[which].split() == [str(USER)] * 4)
    for which in ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"):
        holds(f"{which} {facts[which]}", int(facts[which], 16) == 0)
    holds("no new privileges in the kernel", facts["NoNewPrivs"] == "1")
    holds("seccomp filters in the kernel", facts["Seccomp"] == "2")
    for each in folders:
        data = (process / f"root{each}").stat()
        holds(f"{each} has mode {oct(data.st_mode)}", stat.S_IMODE(data.st_mode) == 0o700 and data.st_uid == USER)
    writable = [line.split() for line in (process / "mountinfo").read_text().splitlines()]
    real = [fields[4] for fields in writable if "rw" in fields[5].split(",") and not virtual(fields)]
    holds(f"only {folders} are mounted writable: {real}", sorted(real) == folders)
    holds("no shared memory", not (process / "root/dev/shm").is_mount())
    for shell in ("sh", "/bin/sh", "bash", "busybox", "ls"):
        done = run("docker", "exec", cluster.id(node), shell, "-c", "true", check=False)
        holds(f"{shell} does not exist: {done.returncode} {done.stdout}{done.stderr}", done.returncode in (126, 127))
    control = run("docker", "exec", cluster.id(node), "kvctl", "--version", check=False)
    holds(f"kvctl runs: {control.stderr}", control.returncode == 0)


def virtual(fields):
    """Returns whether a line of mountinfo is a virtual file system of the kernel, or a path that Docker masks in one."""
    return fields[4].split("/")[1] in ("proc", "sys", "dev")


def check_networks(cluster, image):
    """Checks that clients can neither resolve the members' peer names nor connect to the peer port."""
    expect(inspect(cluster.network("peers"))["Internal"], "the members' network is not internal")

    def ask(network, endpoint):
        container = ["docker", "run", "--rm", "--no-healthcheck", "--network", cluster.network(network)]
        health = ["--entrypoint", "kvctl", image, "--endpoints", endpoint, "--timeout", "2s", "health"]
        return run(*container, *health, check=False)

    node = cluster.nodes[0]
    done = ask("clients", f"{node}:7379")
    expect(done.returncode == 0, f"a client cannot connect to {node}: {done.stdout}{done.stderr}")
    done = ask("clients", f"{cluster.address(node, 'clients')}:7380")
    expect("refused" in done.stdout, f"a client can connect to the peer port: {done.stdout}{done.stderr}")
    done = ask("clients", f"{node}.peers:7380")
    expect(done.returncode == 6 and "healthy: " in done.stdout, f"{done.stdout}{done.stderr}")
    expect("lookup" in done.stdout or "resol" in done.stdout, f"a client can resolve the peer names: {done.stdout}")
    # In the members' network, the name resolves and the connection succeeds.
    done = ask("peers", f"{node}.peers:7380")
    expect("refused" not in done.stdout and "lookup" not in done.stdout, f"{done.stdout}{done.stderr}")
