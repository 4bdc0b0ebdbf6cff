"""Checks of leases and compaction."""

import time

from clusters import wait_for
from e2e.kubernetes.client import annotation, pod_template, version_of, versions
from e2e.support import equal, expect


def test_events_expire(cluster):
    """Events are deleted after their TTL of 15 s, and not before."""
    api = cluster.api
    path = api.create_namespace("events") + "/events"
    event = {"involvedObject": {"kind": "Pod", "name": "p", "namespace": "events"}, "reason": "Test"}
    began = time.monotonic()
    created = versions({"items": [api.post(path, {"metadata": {"name": f"e{i}"}, **event}) for i in range(30)]})
    time.sleep(10)
    found = versions(api.get(path))
    # On a busy machine, the list may have ended after the TTL of the first Event.
    is_in_time = time.monotonic() - began < 14
    if is_in_time:
        equal(found, created, "Events after 10 s")
    wait_for("the expiry of the Events", lambda: not versions(api.get(path)), 30)
    if not is_in_time:
        print("the machine was too slow to check for an early expiry")


# The API server compacts the revision of `first_page` about 60 s after its start. Other checks use a part of
# this time.
def test_compaction(cluster):
    """After a compaction, an old resourceVersion fails with 410 Gone, and a new list and its watch succeed."""
    api = cluster.api
    path = api.create_namespace("compaction") + "/podtemplates"
    api.post(path, pod_template("a"))
    for i in range(10):
        api.patch(f"{path}/a", annotation(i))
    old, token = cluster.first_page["resourceVersion"], cluster.first_page["continue"]
    wait_for("status 410", lambda: api.call("GET", path, resourceVersion=old, resourceVersionMatch="Exact")[0] == 410, 100, 1)
    type_, item = next(api.watch(path, 10, resourceVersion=old))
    equal((type_, item["code"], item["reason"]), ("ERROR", 410, "Expired"), "first event of an old watch")
    status, response = api.call("GET", "/api/v1/podtemplates", **{"continue": token})
    equal(status, 410, "status for the next page of an old list")
    rest = api.get("/api/v1/podtemplates", **{"continue": response["metadata"]["continue"]})
    expect(rest["items"], "the new token for the rest of the list returns no objects")
    new = api.get(path)
    equal(new["items"][0]["metadata"]["annotations"], {"n": "9"}, "annotations in a new list")
    api.post(path, pod_template("end"))
    equal(len(api.events_until(path, version_of(new), "end")), 1, "events after the new list")
