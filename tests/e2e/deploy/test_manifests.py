"""Checks deploy/kubernetes without a cluster: Kustomize and Helm must print the same objects, and each setting must take effect.

With NEZHA_REWRITE=1, the test generates the alert rules for the Prometheus operator from deploy/monitoring/rules.yml. Neither tool can wrap a file
outside of its directory in an object.
"""

import json
import os
import re
import shutil
import textwrap

import pytest

from clusters import ROOT
from e2e.support import expect, run

pytestmark = pytest.mark.needs("target/kubernetes/bin/kubectl")

CHART = ROOT / "deploy/kubernetes"
RULES = CHART / "prometheus-operator/nezha-rules.yaml"
RULES_HEADER = """# Generated from deploy/monitoring/rules.yml by tests/e2e/deploy/test_manifests.py. Do not edit.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: nezha
  labels: {app.kubernetes.io/name: nezha}
spec:
"""
KUBECTL, HELM = (ROOT / "target/kubernetes/bin" / name for name in ("kubectl", "helm"))
JOB = "nezha-certificates"
POD = ("spec", "template", "spec")
CONTAINER = (*POD, "containers", 0)
WORKLOADS = ("StatefulSet", "Deployment", "Job")
# For each setting: another value, the kinds of objects that must have it, and the path of its field.
CHANGES = {
    "image": ("registry.example:5000/nezha:2", WORKLOADS, (*CONTAINER, "image")),
    "imagePullSecrets": ([{"name": "registry"}], WORKLOADS, (*POD, "imagePullSecrets")),
    "nodeSelector": ({"kubernetes.io/os": "linux", "pool": "storage"}, WORKLOADS, (*POD, "nodeSelector")),
    "tolerations": ([{"operator": "Exists"}], WORKLOADS, (*POD, "tolerations")),
    "replicas": (5, ("StatefulSet",), ("spec", "replicas")),
    "minReadySeconds": (0, ("StatefulSet",), ("spec", "minReadySeconds")),
    "args": (["--history=off", "--gc=manual"], ("StatefulSet",), (*CONTAINER, "args")),
    "backup": ("s3://bucket/path", ("Deployment",), (*CONTAINER, "command", 3)),
    "backupArgs": (["--retention=30d"], ("Deployment",), (*CONTAINER, "args")),
    "resources": (
        {"requests": {"cpu": "2", "memory": "8Gi"}, "limits": {"cpu": "4", "memory": "9Gi"}},
        ("StatefulSet",),
        (*CONTAINER, "resources"),
    ),
    "volume": (
        {"accessModes": ["ReadWriteOncePod"], "storageClassName": "fast", "resources": {"requests": {"storage": "1Ti"}}},
        ("StatefulSet",),
        ("spec", "volumeClaimTemplates", 0, "spec"),
    ),
}


def generated_rules():
    rules = (ROOT / "deploy/monitoring/rules.yml").read_text()
    return RULES_HEADER + textwrap.indent(rules[rules.index("groups:") :], "  ")


def parse(text):
    """Returns the objects in YAML text by kind and name. kubectl converts it, because Python has no parser for YAML."""
    rest = run(KUBECTL, "annotate", "--local", "-f", "-", "-o", "json", "unused-", input=text).stdout
    found = {}
    while rest := rest.lstrip():
        each, end = json.JSONDecoder().raw_decode(rest)
        found[each["kind"], each["metadata"]["name"]] = each
        rest = rest[end:]
    return found


def same_objects(directories, *helm_options):
    """Returns the objects of the kustomizations, after comparing them with those of the chart."""
    plain = parse("---\n".join(run(KUBECTL, "kustomize", each).stdout for each in directories))
    chart = parse(run(HELM, "template", "nezha", CHART, *helm_options).stdout)
    # The only difference: kubectl needs a Job that is deleted when it ends, and Helm needs a new name for
    # each upgrade.
    job = plain.pop(("Job", JOB))
    del job["spec"]["ttlSecondsAfterFinished"]
    (name,) = (name for kind, name in chart if kind == "Job")
    expect(name.startswith(f"{JOB}-"), f"the name of the chart's Job has no suffix: {name}")
    job["metadata"]["name"] = name
    plain["Job", name] = job
    for key in sorted({*plain, *chart}):
        expect(plain.get(key) == chart.get(key), f"{key} differs:\nKustomize: {plain.get(key)}\nHelm: {chart.get(key)}")
    return plain


def test_each_setting_takes_effect(scratch):
    copy = scratch / "chart"
    shutil.copytree(CHART, copy)
    values = parse((CHART / "values.yaml").read_text())["Values", "values"]
    untested = set(values) - set(CHANGES) - {"apiVersion", "kind", "metadata", "prometheusOperator"}
    expect(not untested, f"settings without an entry in CHANGES: {untested}")
    (copy / "values.yaml").write_text(json.dumps(values | {name: change[0] for name, change in CHANGES.items()}))
    # Enables the replacement of imagePullSecrets, and the backup.
    kustomization = copy / "kustomization.yaml"
    kustomization.write_text(re.sub(r"(?m)^  # ", "  ", kustomization.read_text()).replace("# components:", "components:"))
    objects = {kind: each for (kind, _), each in same_objects([copy], "--values", copy / "values.yaml").items()}
    for name, (value, kinds, path) in CHANGES.items():
        for kind in kinds:
            found = objects[kind]
            for step in path:
                found = found[step]
            expect(found == value, f"{name} of the {kind} is {found}, expected {value}")


def test_the_rules_of_the_operator_are_current():
    if "NEZHA_REWRITE" in os.environ:
        RULES.write_text(generated_rules())
    assert RULES.read_text() == generated_rules(), "run this test with NEZHA_REWRITE=1"


def test_kustomize_and_helm_print_the_same_objects():
    run(HELM, "lint", "--strict", CHART)
    objects = same_objects([CHART])
    for (kind, name), each in objects.items():
        expect(kind not in ("Namespace", "PersistentVolumeClaim"), f"uninstalling would delete the data with the {kind} {name}")
        expect("namespace" not in each["metadata"], f"the {kind} {name} has a fixed namespace")
    same_objects([CHART, RULES.parent], "--set", "prometheusOperator=true")
