"""Tests that the package is current, and works wherever a user installs it."""

import os
import re
import sys
import tomllib

import pytest

from clusters import ROOT
from e2e.support import output, run

pytestmark = pytest.mark.ci

PACKAGE = ROOT / "proto/python"
TOOLS = ROOT / "target/grpc-python/bin/python"
ROUND_TRIP = """
with nezha.Client(sys.argv[1]) as kv, kv.watch("a") as watch:
    kv.batch_write({"a": "1"}, ttl=60)
    assert next(watch).value == kv.get("a") == next(kv.scan()).value == b"1"
    try:
        kv.put("", "")
    except nezha.Refused as error:
        print(error.reason)
"""


def test_the_compiled_schema_is_current(tmp_path):
    run("sh", "-c", f"'{TOOLS}' '{PACKAGE}/compile_schema.py' >'{tmp_path}/schema'")
    is_current = (tmp_path / "schema").read_bytes() == (PACKAGE / "nezha/schema.binpb").read_bytes()
    assert is_current, "proto/python/nezha/schema.binpb is stale: run 'make fix'"


def test_the_package_has_the_version_of_the_workspace():
    workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]
    assert tomllib.loads((PACKAGE / "pyproject.toml").read_text())["project"]["version"] == workspace["version"]


@pytest.mark.usefixtures("kv")
@pytest.mark.parametrize(
    "file, printed", [("docs/using/clients.md", "b'models/7' 1048576"), ("proto/python/README.md", "b'hello'")], ids=["guide", "readme"]
)
def test_the_examples_of_the_documents_run(cluster, file, printed):
    first, *others = re.findall(r"(?ms)^```python\n(.*?)^```", (ROOT / file).read_text().replace("127.0.0.1:7379", cluster.endpoint(0)))
    # The later examples continue with the name `kv`. The security tests cover the one that needs certificates.
    program = "\n".join([first, f"kv = nezha.Client('{cluster.endpoint(0)}')", *(each for each in others if "Tls" not in each)])
    assert printed in output(sys.executable, "-I", "-c", program)


@pytest.mark.usefixtures("kv")
def test_it_works_next_to_an_etcd_client_with_an_old_protobuf(cluster, tmp_path):
    run(TOOLS, "-m", "venv", "--without-pip", tmp_path)
    python = tmp_path / "bin/python"
    run(TOOLS, "-m", "pip", "--python", python, "install", "--no-compile", os.environ["NEZHA_WHEEL"], "etcd3", "protobuf<3.21")
    etcd_get = "print(etcd3.client(*sys.argv[1].split(':')).get('a')[0])"
    for modules in ("etcd3, nezha", "nezha, etcd3"):
        assert output(python, "-I", "-c", f"import sys, {modules}{ROUND_TRIP}{etcd_get}", cluster.endpoint(0)) == "KEY_EMPTY\nb'1'"


@pytest.mark.usefixtures("kv")
def test_it_works_next_to_generated_stubs(cluster, tmp_path):
    """The stubs put etcd's messages into protobuf's global pool, as an etcd client for a current protobuf does."""
    schema = ROOT / "proto/schema"
    run(TOOLS, "-m", "grpc_tools.protoc", f"-I{schema}", f"--python_out={tmp_path}", *schema.glob("nezha/etcd/*.proto"))
    program = f"import sys, nezha.etcd.rpc_pb2{ROUND_TRIP}"
    assert output(sys.executable, "-c", program, cluster.endpoint(0), cwd=tmp_path) == "KEY_EMPTY"
