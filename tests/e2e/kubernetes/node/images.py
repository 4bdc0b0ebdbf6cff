"""Builds the container images of the node without Docker, so that tests that use Docker can run at the same time."""

import hashlib
import io
import json
import os
import re
import shlex
import shutil
import subprocess
import tarfile

from clusters import ROOT
from e2e.support import expect

# The images of Nezha have the same programs and different digests. An upgrade changes from the first to the
# second.
IMAGE, NEXT_IMAGE = "nezha:dev", "nezha:next"
# Replaces the image of etcd.
ETCD_IMAGE = "nezha:dev-etcd"
# The process of this image holds the namespaces of a pod.
SANDBOX_IMAGE = "pause:dev"


def dockerfile_config(target):
    """Returns the user, the environment, the stop signal and the entrypoint of a stage of deploy/Dockerfile."""
    text = (ROOT / "deploy/Dockerfile").read_text().replace("\\\n", " ")
    base, stage = re.search(rf"(?ms)^FROM (\S+) AS {target}$(.*?)(?=^FROM |\Z)", text).groups()
    config = {"Env": []} if base == "scratch" else dockerfile_config(base)
    for line in stage.splitlines():
        instruction, _, argument = line.partition(" ")
        match instruction:
            case "USER":
                config["User"] = argument
            case "ENV":
                config["Env"] += shlex.split(argument)
            case "STOPSIGNAL":
                config["StopSignal"] = argument
            case "ENTRYPOINT" | "CMD":
                config[instruction.capitalize()] = json.loads(argument)
    return config


def pack(*entries):
    """Returns a layer with files or directories, each given as a path and its name in the layer."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as layer:
        for path, name in entries:
            layer.add(path, name)
    return content.getvalue()


def write_archive(path, images):
    """Writes the format of `docker save`. `images` maps each tag to a configuration and a list of layers."""
    architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    files = {}

    def add(content):
        digest = hashlib.sha256(content).hexdigest()
        files[digest] = content
        return digest

    manifest = []
    for tag, (config, layers) in images.items():
        digests = [add(layer) for layer in layers]
        image = {"architecture": architecture, "os": "linux", "config": config | {"Labels": {"tag": tag}}}
        image["rootfs"] = {"type": "layers", "diff_ids": [f"sha256:{digest}" for digest in digests]}
        manifest.append({"RepoTags": [tag], "Config": add(json.dumps(image).encode()), "Layers": digests})
    files["manifest.json"] = json.dumps(manifest).encode()
    with tarfile.open(path, "w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))


def build(binaries, directory):
    """Builds all images in `directory` from the kvd and kvctl in `binaries`. Returns the path of their archive."""
    root, volume, archive = directory / "root", directory / "volume", directory / "images.tar"
    result = subprocess.run([ROOT / "deploy/root.sh", root, volume, binaries], capture_output=True, text=True, umask=0o022, check=False)
    expect(result.returncode == 0, f"deploy/root.sh failed: {result.stderr.strip()}")
    layer = pack((root, "."))
    nezha, etcd = ((dockerfile_config(target), [layer]) for target in ("kvd", "etcd"))
    # sleep needs the C library of the first layer.
    sandbox = {"Entrypoint": ["/sleep", "infinity"]}, [layer, pack((os.path.realpath(shutil.which("sleep")), "sleep"))]
    write_archive(archive, {IMAGE: nezha, NEXT_IMAGE: nezha, ETCD_IMAGE: etcd, SANDBOX_IMAGE: sandbox})
    return archive
