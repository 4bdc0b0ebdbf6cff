"""Keeps the status page open in Chromium while members fail and return, and saves a screenshot of each state."""

import base64
import contextlib
import json
import os
import re
import signal
import subprocess
import tempfile
import urllib.parse

import pytest

import clusters
from clusters import ROOT, Failed, say, wait_for
from e2e.browser.chromium import Chromium
from e2e.support import KVCTL, KVD, background

pytestmark = pytest.mark.needs("chromium")

PASSWORD = "password-of-root"
VALUE = b"secret-value" * 100
HOSTILE = "<img src=x onerror=alert(1)>&#"
DESKTOP, PHONE = 1280, 360


class Steady(clusters.Nezha):
    """A cluster that keeps its leader on an overloaded machine, because the test does not repeat its writes."""

    options = ("--election-timeout=4s",)


def put(cluster, key, value=VALUE):
    fields = {"key": key.encode(), "value": value}
    cluster.request(0, "/v3/kv/put", {name: base64.b64encode(data).decode() for name, data in fields.items()})
    return True


class Page:
    def __init__(self, browser, screenshots):
        self.browser, self.screenshots = browser, screenshots

    def text(self, selector):
        return self.browser.evaluate(f"document.querySelector({selector!r})?.innerText ?? ''")

    def wait(self, selector, pattern):
        def matches():
            if not re.search(pattern, text := self.text(selector), re.DOTALL):
                raise Failed(text)
            return True

        wait_for(f"{pattern!r} in {selector}", matches)

    def check(self, state, verdict):
        """Waits for a verdict, and checks the layout at both widths."""
        self.wait("#verdict", verdict)
        for width in (DESKTOP, PHONE):
            self.browser.screenshot(self.screenshots / f"{state}-{width}.png", width)
            assert self.browser.evaluate("document.documentElement.scrollWidth") <= width, f"{state}: wider than {width}"
            wide = "[...document.querySelectorAll('section')].filter(e => e.scrollWidth > e.clientWidth).map(e => e.id)"
            assert not self.browser.evaluate(wide), f"{state}: overflow at {width}: {self.browser.evaluate(wide)}"
        assert "secret-value" not in self.browser.evaluate("document.documentElement.outerHTML")
        say(f"passed: {state}")

    def errors(self):
        entries = [event["entry"] for event in self.browser.seen("Log.entryAdded")]
        return [entry for entry in entries if entry["level"] == "error"] + self.browser.seen("Runtime.exceptionThrown")


def check_contents(cluster, page):
    # The default view descends to /registry/, although Kubernetes has one other key.
    wait_for("a put", lambda: put(cluster, "compact_rev_key", b"1"))
    for key in ("pods/a", "pods/b", f"{HOSTILE}/inner", "long" * 200):
        wait_for("a put", lambda: put(cluster, f"/registry/{key}"))
    page.browser.open(f"http://{cluster.endpoint(0)}/ui")
    page.wait("#prefixes", rf"pods/\s+2\s.*{re.escape(HOSTILE)}")
    page.wait("#clients", r"127\.0\.0\.1")
    for chart in (1, 2, 3):
        value = f"figure:nth-child({chart}) .line0 b"
        wait_for(f"writes in chart {chart}", lambda: put(cluster, "x", b"") and re.search("[1-9]", page.text(value)))
    page.wait("#backups", r"Undo\s+reaches back \d+ (s|min), to revision 1")
    # Regression: a cluster without a backup had the text "none, continuous" and a green mark.
    page.wait("#backups .unknown + .unknown", r"Last backup\s+none, kvctl backup run TARGET starts one")
    page.wait("#backups .unknown", r"Restore\s+not possible without a backup")
    with background(KVCTL, f"--endpoints={cluster.endpoint(0)}", "backup", "run", cluster.directory / "backups"):
        page.wait("#backups", r"Restore\s+reaches back \d+ (s|min) without a gap.*\s+Last backup\s+.*continuous")
    cluster.request(0, "/v3/lease/grant", {"TTL": 3600})
    page.wait("figure:nth-child(5)", f"0 watches.*{int(cluster.leader() == 0)} leases")

    def shows_client_errors():
        with contextlib.suppress(Failed):
            put(cluster, "")
        return re.search(r"\b0 server errors.*[1-9]\d* client errors", page.text("figure:nth-child(4)"), re.DOTALL)

    wait_for("refused puts in their chart", shows_client_errors)
    page.check("healthy", "^Healthy.*3 of 3 voters")
    page.browser.screenshot(page.screenshots / "grey.png", DESKTOP, vision="achromatopsia")
    page.browser.screenshot(page.screenshots / "dark.png", DESKTOP, scheme="dark")
    with page.browser.navigation():
        page.browser.evaluate("document.querySelector('a[href*=onerror]').click()")
    page.wait("#prefixes", "inner")
    # Each of these values is written once, and far outweighs the padding of all the small puts above.
    for _ in range(16):
        put(cluster, "large", os.urandom(1 << 20))
    page.wait("#writes", r"per byte put\s+[12]\.\d\d\s.*\s1\.0\d log.* padding.* index.* GC")


def check_failures(cluster, page):
    def agrees_with_kvctl():
        command = [KVCTL, f"--endpoints={cluster.endpoint(0)}", "--user=root", "status", "-w", "json"]
        report = json.loads(subprocess.run(command, env={"KVCTL_PASSWORD": PASSWORD}, capture_output=True, check=False).stdout or "{}")
        return report.get("summary") == page.text("#verdict > p")

    cluster.add_user("root", PASSWORD)
    page.browser.open("about:blank")
    cluster.request(0, "/v3/auth/enable", {})
    page.browser.open(f"http://root:{PASSWORD}@{cluster.endpoint(0)}/ui")
    page.wait("header", "user root")
    page.browser.evaluate("document.querySelector('input').value = 'typed'")
    cluster.signal(2, signal.SIGKILL)
    page.check("member-killed", "^Unhealthy.*no response from n3.*Next step: Start")
    page.wait("#members", r"n3\s+unreachable")
    wait_for("the same verdict in kvctl", agrees_with_kvctl)
    cluster.signal(1, signal.SIGSTOP)
    page.check("no-majority", "^Not available.*1 of 3 voters.*no response within")
    page.wait("#backups", r"Undo\s+unknown: this member may lag")
    assert not page.errors(), page.errors()

    cluster.signal(0, signal.SIGSTOP)
    page.check("own-member-hangs", "^No status from n1")
    assert page.browser.evaluate("document.title") == "No status from n1"
    cluster.signal(0, signal.SIGKILL)
    cluster.signal(1, signal.SIGCONT)
    for node in (0, 2):
        cluster.execute(node)
    page.wait("body:not(.stale) #verdict", "^Healthy")
    assert page.browser.evaluate("document.querySelector('input').value") == "typed"
    cluster.signal(0, signal.SIGKILL)
    page.wait(".stale #verdict", "^No status from n1(?!.*healthy)")
    # The browser logs each request to the killed member.
    assert all(error.get("source") == "network" for error in page.errors()), page.errors()


def test_the_page_follows_the_cluster():
    screenshots = ROOT / "target/test/browser"
    screenshots.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory,
        # Not in /tmp, which may be a tmpfs: the kernel would count no writes there.
        tempfile.TemporaryDirectory(dir=screenshots.parent, ignore_cleanup_errors=True) as data,
        contextlib.closing(Chromium(directory)) as browser,
        Steady(KVD, f"{data}/cluster") as cluster,
    ):
        page = Page(browser, screenshots)
        check_contents(cluster, page)
        check_failures(cluster, page)
        urls = {urllib.parse.urlsplit(event["request"]["url"]) for event in browser.seen("Network.requestWillBeSent")}
        # Chromium loads its filter for the grey screenshot from a data URL.
        assert {f"{url.hostname}:{url.port}" for url in urls if url.scheme != "data"} == {cluster.endpoint(0)}, urls
    print(f"screenshots: {screenshots}")
