"""Measures a Kubernetes control plane on three members of Nezha and of etcd. See benches/README.md."""

import argparse
import base64
import json
import pathlib
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import capacity
import clusters
from clusters import ROOT, say, wait_for
from e2e.kubernetes.client import config_map, deployment
from e2e.kubernetes.servers import Cluster, install_kubernetes
from e2e.support import equal, expect
from results import cpu_model, disk_of, version_of
from units import median, number, words
from wire import PROTOBUF, WatchStreams, parse_list

STORES = ["nezha", "etcd"]
# ConfigMaps in the part `create`.
CREATES = 5000
EXAMPLES = """parts:
  idle      CPU time of the members under an idle control plane
  streams   the same with 230 more watch streams, and progress requests every 100 ms
  replicas  time until a Deployment has 200 available replicas on fake nodes
  create    time for 16 clients to create 5,000 ConfigMaps
  start     time to start an API server on 50,000 ConfigMaps of 1 KB
  list      time to list them, from the watch cache and from the store
  memory    memory of a member with these ConfigMaps, after the parts start and list if they run
  capacity  only Nezha, and only on request: 100,000 ConfigMaps of 100 kB, through kills and restarts

examples:
  run.py                                    # all parts except capacity
  run.py --only create,list --json target/bench/kubernetes.json
  run.py --only capacity                    # needs 35 GiB of disk space
  run.py --only capacity --objects 2000     # a short trial
"""
# Parts that share a cluster with controllers, and parts that share a cluster with many objects.
WITH_CONTROLLERS, WITH_OBJECTS = ["idle", "streams", "replicas", "create"], ["start", "list", "memory"]
# Number of connections that one API server opens to three members.
STREAMS = 230
CLIENTS = 16
LISTS = 3
PUTS_PER_TXN = 100


class Turn:
    """The measurements of one store in one repetition. `figures` maps the title of each row to its value."""

    def __init__(self, options, store):
        self.options, self.store = options, store
        self.figures = {}

    def measure(self):
        for parts, measure in ((WITH_CONTROLLERS, self.with_controllers), (WITH_OBJECTS, self.with_objects)):
            if set(parts) & set(self.options.only):
                with Cluster(self.options.programs[self.store], self.options.directory) as self.cluster:
                    self.cluster.store.start()
                    self.cluster.start_apiserver()
                    measure()
        return self.figures

    def record(self, title, value):
        say(f"{self.store}: {title}: {number(value)}")
        self.figures[title] = value

    def timed(self, title, action, repetitions=1):
        """Records the median duration of an action, and the median CPU time of all members during it."""
        seconds, cpu = [], []
        for _ in range(repetitions):
            before, began = self.cluster.store.cpu_seconds(), time.monotonic()
            result = action()
            seconds.append(time.monotonic() - began)
            cpu.append(self.cluster.store.cpu_seconds() - before)
        self.record(f"{title}: s", median(seconds))
        self.record(f"{title}: CPU s of the store", median(cpu))
        return result

    def idle(self, title, wait):
        before, began = self.cluster.store.cpu_seconds(), time.monotonic()
        result = wait(self.options.seconds)
        share = (self.cluster.store.cpu_seconds() - before) / (time.monotonic() - began)
        self.record(f"{title}: CPU of the store, % of a core", 100 * share)
        return result

    def with_controllers(self):
        options, cluster, api = self.options, self.cluster, self.cluster.api
        cluster.start_controllers()
        # The controllers write their initial objects.
        time.sleep(3)
        if "idle" in options.only:
            self.idle("idle", time.sleep)
        if "streams" in options.only:
            with WatchStreams(cluster.store.endpoints(), STREAMS) as streams:
                # etcd responds to progress requests only after a write that follows the creation of the
                # watch.
                api.create_namespace("streams")
                for count in (1, STREAMS):
                    title = f"{STREAMS} streams, progress requests on {count}"
                    responses = self.idle(title, lambda seconds: streams.request_progress(count, seconds))
                    self.record(f"{title}: responses/s", responses / options.seconds)
        if "replicas" in options.only:
            path = "/apis/apps/v1/namespaces/default/deployments"

            def roll_out():
                api.post(path, deployment("web", options.replicas))
                api.wait_for_rollout(f"{path}/web", options.replicas, interval=0.05)

            self.timed(f"start {options.replicas:,} replicas", roll_out)
        if "create" in options.only:
            cluster.store.wait_idle(2, 10)
            path = api.create_namespace("create") + "/configmaps"
            objects = [config_map(f"c{i:06}", x="x" * 200) for i in range(CREATES)]
            with ThreadPoolExecutor(CLIENTS) as pool:
                title = f"create {len(objects):,} ConfigMaps"
                self.timed(title, lambda: list(pool.map(lambda each: api.post(path, each), objects)))

    def fill(self, path, count):
        """Creates one ConfigMap through the API server, kills the API server, and writes copies directly to the store."""
        store = self.cluster.store
        prefix = f"/registry/configmaps/{path.split('/')[-2]}/".encode()

        def variable_fields(i):
            return f"object-{i:08}", capacity.content(i, 1000)

        def encode(data):
            return base64.b64encode(data).decode()

        name, text = variable_fields(0)
        uid = self.cluster.api.post(path, config_map(name, x=text.decode()))["metadata"]["uid"]
        self.cluster.kill("apiserver-a")
        leader = store.leader()
        stored = base64.b64decode(store.request(leader, "/v3/kv/range", {"key": encode(prefix + name.encode())})["kvs"][0]["value"])

        def put(i):
            # Replacements of the same length keep the protobuf message valid.
            new_name, new_text = variable_fields(i)
            value = stored.replace(text, new_text).replace(name.encode(), new_name.encode())
            value = value.replace(uid.encode(), str(uuid.uuid4()).encode())
            return {"request_put": {"key": encode(prefix + new_name.encode()), "value": encode(value)}}

        for first in range(1, count, PUTS_PER_TXN):
            store.request(leader, "/v3/kv/txn", {"success": [put(i) for i in range(first, min(first + PUTS_PER_TXN, count))]})
        store.wait_idle(1, 20)

    def with_objects(self):
        options, cluster, api = self.options, self.cluster, self.cluster.api
        count = options.objects or 50_000
        path = api.create_namespace("many") + "/configmaps"
        self.fill(path, count)

        def start():
            cluster.start_apiserver()
            # The API server rejects a list with a selector until its watch cache is ready.
            wait_for("the watch cache", lambda: api.get(path, resourceVersion=0, labelSelector="none"), interval=0.05)

        def measure_list(source):
            cluster.store.wait_idle(1, 10)
            response = self.timed(f"list {count:,} objects from {source}", lambda: api.get(path, accept=PROTOBUF), LISTS)
            equal(len(parse_list(response)[0]), count, "listed objects")

        if "start" in options.only:
            self.timed(f"start an API server on {count:,} objects", start)
        else:
            start()
        if "list" in options.only:
            measure_list("the watch cache")
            cluster.kill("apiserver-a")
            cluster.start_apiserver(watch_cache_sizes="configmaps#0")
            measure_list("the store")
        if "memory" in options.only:
            for title, field in (("peak", "VmHWM:"), ("resident", "VmRSS:"), ("resident without mapped files", "RssAnon:")):
                kib = max(clusters.proc_value(pid, "status", field) for pid in cluster.store.pids())
                self.record(f"largest member with {count:,} objects: MiB, {title}", kib / 1024)


def summary(values):
    return f"{number(median(values))} ({number(min(values))}-{number(max(values))})" if values else "-"


def compare(options):
    """Prints the table, and returns the figures of each turn by store."""
    turns = {store: [] for store in STORES}
    for repetition in range(options.repetitions):
        say(f"repetition {repetition + 1} of {options.repetitions}")
        for store in STORES[:: -1 if repetition % 2 else 1]:
            turns[store].append(Turn(options, store).measure())
    print(f"\n| median (range) | {' | '.join(turns)} | nezha / etcd |\n|{'---|' * (len(turns) + 2)}")
    for title in turns[STORES[0]][0]:
        values = {store: [figures[title] for figures in own] for store, own in turns.items()}
        ratios = [nezha / etcd for nezha, etcd in zip(values.get("nezha", []), values.get("etcd", [])) if etcd]
        print(f"| {title} | {' | '.join(map(summary, values.values()))} | {summary(ratios)} |", flush=True)
    return turns


def measure(options):
    install_kubernetes()
    work = pathlib.Path(options.work_dir)
    work.mkdir(parents=True, exist_ok=True)
    options.directory = work / "data/kubernetes"
    options.programs = {"nezha": options.kvd}
    compared = set(options.only) - {"capacity"}
    if compared:
        options.programs["etcd"] = options.etcd or clusters.find_etcd(work / "cache")
        expect(pathlib.Path(options.programs["etcd"]).name == "etcd", "the file of --etcd must have the name etcd")
    results = {"versions": {store: version_of(program) for store, program in options.programs.items()}}
    print(*results["versions"].values(), cpu_model(), disk_of(work), sep=", ", flush=True)
    try:
        if compared:
            results["turns"] = compare(options)
        if "capacity" in options.only:
            results["capacity"] = capacity.measure(options.kvd, options.directory, options.objects or 100_000)
    finally:
        if options.json:
            pathlib.Path(options.json).write_text(json.dumps(results, indent=1) + "\n")


def parse():
    parser = argparse.ArgumentParser(description=__doc__, epilog=EXAMPLES, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", type=words, default=",".join(WITH_CONTROLLERS + WITH_OBJECTS), metavar="PART,...", help="parts to run (all except capacity)")
    add("--repetitions", type=int, default=3, help="turns of each store (%(default)s)")
    add("--seconds", type=float, default=10, help="duration of each measurement in the parts idle and streams (%(default)s)")
    add("--replicas", type=int, default=200, help="pods in the part replicas (%(default)s)")
    add("--objects", type=int, help="ConfigMaps in the parts start, list and memory (50000), and capacity (100000)")
    add("--kvd", default=str(ROOT / "target/release/kvd"), help="kvd binary (%(default)s)")
    add("--etcd", help="etcd binary (default: from Debian 13, unpacked in --work-dir)")
    add("--work-dir", default=str(ROOT / "target/bench"), help="directory on the measured disk (%(default)s)")
    add("--json", metavar="FILE", help="also write the figures of each turn to this file")
    options = parser.parse_args()
    known = [*WITH_CONTROLLERS, *WITH_OBJECTS, "capacity"]
    if unknown := set(options.only) - set(known):
        parser.error(f"unknown part {', '.join(unknown)}; choose from {', '.join(known)}")
    if options.seconds > 50:
        parser.error("--seconds too large: limit 50, because the watch streams never extend their flow-control window")
    return options


if __name__ == "__main__":
    arguments = parse()
    clusters.run_script(lambda: measure(arguments))
