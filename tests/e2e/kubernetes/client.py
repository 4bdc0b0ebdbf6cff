"""Client of the Kubernetes API, and assertions on its responses."""

import http.client
import json
import ssl
import threading
import time
import urllib.parse

from clusters import NETWORK_ERRORS, Failed, short, wait_for
from e2e.support import equal, expect

TLS = ssl._create_unverified_context()
JSON = "application/json"
METADATA = f"{JSON};as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
MERGE = "application/merge-patch+json"
STRATEGIC = "application/strategic-merge-patch+json"


def equal_versions(found, expected, what):
    """Compares two results of `versions`, and reports only the differences."""
    return expect(found == expected, f"{what} differ: {short(sorted(set(found.items()) ^ set(expected.items())))}")


def version_of(item):
    return int(item["metadata"]["resourceVersion"])


def key_of(item):
    return item["metadata"].get("namespace", ""), item["metadata"]["name"]


def versions(listing):
    """Returns the resourceVersion of each object in a list, by namespace and name."""
    return {key_of(item): version_of(item) for item in listing["items"] or []}


def config_map(name, **data):
    return {"metadata": {"name": name}, "data": data}


def pod_template(name):
    return {"metadata": {"name": name}, "template": {"spec": {"containers": [{"name": "c", "image": "example"}]}}}


def deployment(name, replicas):
    labels = {"app": name}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "example:1"}]}}
    return {"metadata": {"name": name}, "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": pod}}


def annotation(value):
    """Returns a merge patch that applies to any kind of object."""
    return {"metadata": {"annotations": {"n": str(value)}}}


class Api:
    """Client of one API server, with one connection per thread."""

    def __init__(self, port):
        self.port = port
        self.local = threading.local()

    def connect(self, timeout):
        return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=timeout, context=TLS)

    def headers(self, content_type, accept):
        return {"Authorization": "Bearer admin", "Content-Type": content_type, "Accept": accept}

    def call(self, method, path, body=None, content_type=JSON, accept=JSON, timeout=60, **query):
        """Returns the status and the body of the response. Decodes JSON, and returns other bodies as bytes."""
        if query:
            path += "?" + urllib.parse.urlencode(query)
        data = json.dumps(body) if isinstance(body, dict) else body
        while True:
            # The server closes a connection after 90 s without a request.
            reused = time.monotonic() < getattr(self.local, "expiry", 0)
            if not reused:
                self.local.connection = self.connect(timeout)
            try:
                self.local.connection.request(method, path, data, self.headers(content_type, accept))
                response = self.local.connection.getresponse()
                content = response.read()
            except NETWORK_ERRORS:
                self.local.connection.close()
                self.local.expiry = 0
                # The server may have restarted. A write is not repeated, because it may have taken effect.
                if reused and method == "GET":
                    continue
                raise
            self.local.expiry = time.monotonic() + 60
            return response.status, json.loads(content) if "json" in response.getheader("Content-Type", "") else content

    def ok(self, method, path, body=None, content_type=JSON, **query):
        status, response = self.call(method, path, body, content_type, **query)
        if status >= 300:
            reason = response.get("message") if isinstance(response, dict) else response
            raise Failed(f"{method} {path}: status {status}: {short(reason)}")
        return response

    def get(self, path, **query):
        return self.ok("GET", path, **query)

    def post(self, path, body):
        return self.ok("POST", path, body)

    def put(self, path, body):
        return self.ok("PUT", path, body)

    def patch(self, path, body, content_type=MERGE):
        return self.ok("PATCH", path, body, content_type)

    def delete(self, path, body=None):
        return self.ok("DELETE", path, body)

    def exists(self, path):
        status, response = self.call("GET", path)
        expect(status in (200, 404), f"GET {path}: status {status}: {short(response)}")
        return status == 200

    def create_namespace(self, name):
        """Returns the path of the core objects in the new namespace."""
        self.post("/api/v1/namespaces", {"metadata": {"name": name}})
        return f"/api/v1/namespaces/{name}"

    def current_version(self, path):
        return version_of(self.get(path, limit=1))

    def watch(self, path, seconds, **query):
        """Yields the type and the object of each event, until the server ends the watch."""
        query = urllib.parse.urlencode({"watch": "true", "timeoutSeconds": seconds, **query})
        connection = self.connect(seconds + 30)
        try:
            connection.request("GET", f"{path}?{query}", None, self.headers(JSON, JSON))
            response = connection.getresponse()
            if response.status != 200:
                yield "ERROR", json.loads(response.read())
                return
            for line in response:
                event = json.loads(line)
                yield event["type"], event["object"]
        finally:
            connection.close()

    def events_until(self, path, version, last, count=1):
        """Watches until the object `last` has had `count` events. Returns type, key and version of all events."""
        events = []
        for type_, item in self.watch(path, 60, resourceVersion=version):
            expect(type_ != "ERROR", f"watch of {path} from {version}: {short(item.get('message'))}")
            events.append((type_, key_of(item), version_of(item)))
            count -= item["metadata"]["name"] == last
            if not count:
                return events
        raise Failed(f"watch of {path} from {version} ended after {len(events)} events")

    def wait_for_rollout(self, path, replicas, interval=0.2):
        """Waits until all replicas of a Deployment are updated and available."""

        def complete():
            item = self.get(path)
            equal(item["status"].get("observedGeneration"), item["metadata"]["generation"], "observed generation")
            counts = [item["status"].get(key, 0) for key in ("replicas", "updatedReplicas", "availableReplicas")]
            return equal(counts, [replicas] * 3, "total, updated and available replicas")

        wait_for(f"the rollout of {path}", complete, interval=interval)

    def metric(self, name, **labels):
        """Returns the sum of the samples of a metric that have these labels."""
        wanted = [f'{key}="{value}"' for key, value in labels.items()]
        lines = [line for line in self.get("/metrics").decode().splitlines() if line.startswith((name + "{", name + " "))]
        return sum(float(line.split()[-1]) for line in lines if all(label in line for label in wanted))


class Informer:
    """Maintains a copy of a collection with a list and watches, as the controllers of Kubernetes do.

    `on_change` receives each new state of an object.
    """

    def __init__(self, api, path, on_change=lambda item: None):
        self.api, self.path, self.on_change = api, path, on_change
        self.items, self.out_of_order = {}, []
        self.lists = 0
        self.stopped = False
        threading.Thread(target=self.run, daemon=True).start()

    def run(self):
        while not self.stopped:
            try:
                self.list_and_watch()
            except (Failed, ValueError, *NETWORK_ERRORS):
                time.sleep(0.2)

    def list_and_watch(self):
        listing = self.api.get(self.path)
        self.lists += 1
        self.items = {key_of(item): item for item in listing["items"]}
        for item in listing["items"]:
            self.on_change(item)
        last = version_of(listing)
        while not self.stopped:
            try:
                for type_, item in self.api.watch(self.path, 60, resourceVersion=last, allowWatchBookmarks="true"):
                    if self.stopped or type_ == "ERROR":
                        return
                    version = version_of(item)
                    if version < last or (version == last and type_ != "BOOKMARK"):
                        self.out_of_order.append(f"{type_} at {version} after {last}")
                    last = version
                    if type_ == "DELETED":
                        self.items.pop(key_of(item), None)
                    elif type_ != "BOOKMARK":
                        self.items[key_of(item)] = item
                        self.on_change(item)
            except (ValueError, *NETWORK_ERRORS):
                # The API server is restarting. The next watch resumes after the last event.
                time.sleep(0.2)

    def versions(self):
        return versions({"items": list(self.items.values())})
