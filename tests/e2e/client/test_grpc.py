"""Tests the schema and its reference."""

import re
import subprocess

import pytest

from clusters import ROOT

pytestmark = [pytest.mark.ci, pytest.mark.needs("target/grpc-python/bin/python")]

PYTHON = ROOT / "target/grpc-python/bin/python"
SCHEMA = ROOT / "proto/schema"
FILES = [*SCHEMA.glob("nezha/v1/*.proto"), *SCHEMA.glob("nezha/etcd/*.proto")]


def test_the_reference_is_current():
    generated = subprocess.check_output([PYTHON, ROOT / "proto/reference.py"], text=True)
    is_current = generated == (ROOT / "docs/using/grpc-reference.md").read_text()
    assert is_current, "docs/using/grpc-reference.md is stale: run 'make fix'"


def test_each_file_has_the_options_for_go_and_java():
    for file in FILES:
        options = set(re.findall(r"(?m)^option (\w+)", file.read_text()))
        assert options >= {"go_package", "java_multiple_files", "java_outer_classname", "java_package"}, file
