"""Checks of watches, and of the features that depend on progress requests."""

import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from clusters import short
from e2e.kubernetes.client import annotation, config_map, pod_template, version_of
from e2e.support import equal, expect


def test_watches_from_cache(cluster):
    """3 watches on the watch cache deliver each event once and in order."""
    check_watches(cluster.api, cluster.api.create_namespace("watch-cache") + "/configmaps", config_map, 3)


def test_watches_from_store(cluster):
    """30 watches on the store deliver each event once and in order."""
    check_watches(cluster.api, cluster.api.create_namespace("watch-store") + "/podtemplates", pod_template, 30)


def check_watches(api, path, make, count):
    start = api.current_version(path)

    def write(name):
        expected = [("ADDED", version_of(api.post(path, make(name))))]
        expected += [("MODIFIED", version_of(api.patch(f"{path}/{name}", annotation(i)))) for i in range(3)]
        api.delete(f"{path}/{name}")
        return name, expected

    with ThreadPoolExecutor(count) as watchers, ThreadPoolExecutor(4) as writers:
        watches = [watchers.submit(api.events_until, path, start, "end") for _ in range(count)]
        written = dict(writers.map(write, [f"w{i}" for i in range(60)]))
        api.post(path, make("end"))
        results = [watch.result() for watch in watches]
    # This watch starts after the last write, and receives only past events.
    events = api.events_until(path, start, "end")
    expect(all(result == events for result in results), "the watches received different events")
    versions = [version for _, _, version in events]
    expect(versions == sorted(set(versions)), "the events are out of order")
    for name, expected in written.items():
        found = [(type_, version) for type_, key, version in events if key[1] == name]
        equal(found[:-1], expected, f"events of {name}")
        equal(found[-1][0], "DELETED", f"last event of {name}")
    middle = len(events) // 2
    equal(api.events_until(path, versions[middle], "end"), events[middle + 1 :], "events of a watch from the middle")
    print(f"{len(events)} events")


def test_initial_events(cluster):
    """A watch can start with the existing objects, from the watch cache and from the store."""
    api = cluster.api
    namespace = api.create_namespace("initial")
    query = {"sendInitialEvents": "true", "resourceVersionMatch": "NotOlderThan", "allowWatchBookmarks": "true"}
    for path, make in ((f"{namespace}/configmaps", config_map), (f"{namespace}/podtemplates", pod_template)):
        missing = {api.post(path, make(f"s{i}"))["metadata"]["name"] for i in range(20)}
        for type_, item in api.watch(path, 20, **query):
            if type_ == "BOOKMARK":
                equal(item["metadata"]["annotations"], {"k8s.io/initial-events-end": "true"}, "annotations")
                break
            equal(type_, "ADDED", f"type of the event {short(item)}")
            missing.discard(item["metadata"]["name"])
        else:
            expect(False, f"{path}: no bookmark after the initial events")
        expect(not missing, f"{path}: no events for {sorted(missing)}")


def test_store_version(cluster):
    """The version in the Status of each member is at least 3.5.13, so that the API server sends progress requests."""
    for member, status in cluster.store.statuses().items():
        version = [int(number) for number in status["version"].split(".")]
        expect(version >= [3, 5, 13], f"n{member + 1} reports version {status['version']}")


def test_consistent_reads(cluster):
    """Lists are current and come from the watch cache, because the store responds to progress requests."""
    api = cluster.api
    path = api.create_namespace("consistent")

    def counts():
        name = "apiserver_watch_cache_consistent_read_total"
        return [api.metric(name, resource="limitranges", **labels) for labels in ({}, {"success": "true", "fallback": "false"})]

    before, seconds = counts(), []
    for i in range(20):
        written = version_of(api.post(f"{path}/configmaps", config_map(f"c{i}")))
        began = time.monotonic()
        listed = version_of(api.get(f"{path}/limitranges"))
        seconds.append(time.monotonic() - began)
        expect(listed >= written, f"a list has version {listed} after a write at {written}")
    equal(counts(), [count + 20 for count in before], "all consistent reads, and those from the watch cache")
    print(f"median {statistics.median(seconds) * 1000:.0f} ms")


def test_bookmarks(cluster):
    """Bookmarks of a kind without changes advance with the writes of other kinds."""
    api = cluster.api
    start = api.current_version("/api/v1/limitranges")
    written = version_of(api.post("/api/v1/namespaces/default/configmaps", config_map("bookmark")))
    api.get("/api/v1/limitranges")
    events = list(api.watch("/api/v1/limitranges", 5, resourceVersion=start, allowWatchBookmarks="true"))
    expect(events and all(type_ == "BOOKMARK" for type_, _ in events), f"expected bookmarks, found {short(events)}")
    expect(version_of(events[-1][1]) >= written, "the bookmark is older than the last write")
