"""Checks of lists: completeness, pages and versions."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from e2e.kubernetes.client import MERGE, annotation, config_map, equal_versions, pod_template, version_of, versions
from e2e.support import equal, expect


def test_many_objects(cluster):
    """16 clients create 5,000 ConfigMaps, and one list returns them all."""
    api = cluster.api
    path = api.create_namespace("many") + "/configmaps"
    with ThreadPoolExecutor(16) as pool:
        created = list(pool.map(lambda i: api.post(path, config_map(f"c{i:04}", x="x" * 200)), range(5000)))
    found = versions(api.get(path))
    found.pop(("many", "kube-root-ca.crt"), None)
    equal_versions(found, versions({"items": created}), "listed and acknowledged objects")


def test_pages_from_cache(cluster):
    """All pages of a list from the watch cache show one state while objects change."""
    check_pages(cluster.api, cluster.api.create_namespace("pages-cache") + "/configmaps", config_map)


def test_pages_from_store(cluster):
    """All pages of a list from the store show one state while objects change."""
    check_pages(cluster.api, cluster.api.create_namespace("pages-store") + "/podtemplates", pod_template)


def read_pages(api, path):
    """Returns the resourceVersion of a list in pages, and the versions of its objects."""
    pages = [api.get(path, limit=20)]
    while token := pages[-1]["metadata"].get("continue"):
        pages.append(api.get(path, limit=20, **{"continue": token}))
    equal({version_of(page) for page in pages}, {version_of(pages[0])}, "resourceVersions of the pages")
    return version_of(pages[0]), versions({"items": [item for page in pages for item in page["items"]]})


def check_pages(api, path, make):
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda i: api.post(path, make(f"a{i:03}")), range(400)))
    before = api.get(path)
    stopped = threading.Event()

    def write(writer):
        generator = random.Random(writer)
        for i in range(10_000):
            if stopped.is_set():
                return
            api.call("PATCH", f"{path}/a{generator.randrange(400):03}", annotation(i), MERGE)
            api.call("DELETE", f"{path}/a{generator.randrange(400):03}")
            api.post(path, make(f"b{writer}-{i:04}"))

    with ThreadPoolExecutor(2) as pool:
        writers = pool.map(write, range(2))
        try:
            time.sleep(0.3)
            version, found = read_pages(api, path)
            exact = versions(api.get(path, resourceVersion=version, resourceVersionMatch="Exact"))
        finally:
            stopped.set()
        list(writers)
    api.post(path, make("end"))
    events = api.events_until(path, version_of(before), "end")
    expected = versions(before)
    for type_, key, changed in events:
        if changed <= version:
            expected[key] = changed
            if type_ == "DELETED":
                del expected[key]
    equal_versions(found, expected, "the pages and the watch")
    equal_versions(exact, expected, "a list at the version of the pages and the watch")
    print(f"{len(found)} objects, {len(events)} events")


def test_list_versions(cluster):
    """Lists respect an exact and a minimum resourceVersion, and reject a future one."""
    api = cluster.api
    namespace = api.create_namespace("versions")

    def names(path, **query):
        return [name for _, name in versions(api.get(path, **query)) if name != "kube-root-ca.crt"]

    for path, make in ((f"{namespace}/configmaps", config_map), (f"{namespace}/podtemplates", pod_template)):
        first = version_of(api.post(path, make("a")))
        second = version_of(api.post(path, make("b")))
        api.delete(f"{path}/a")
        equal(names(path, resourceVersion=first, resourceVersionMatch="Exact"), ["a"], f"{path} at the first version")
        equal(names(path, resourceVersion=second, resourceVersionMatch="Exact"), ["a", "b"], f"{path} at the second version")
        expect("b" in names(path, resourceVersion=second, resourceVersionMatch="NotOlderThan"), "the minimum version is ignored")
        equal(names(path), ["b"], f"{path} at the current version")
        status, response = api.call("GET", path, resourceVersion=second + 1_000_000, resourceVersionMatch="NotOlderThan")
        equal((status, response["reason"]), (504, "Timeout"), "response for a future version")
