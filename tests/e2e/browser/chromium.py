"""Controls one tab of a headless Chromium through its debugging pipe."""

import base64
import contextlib
import itertools
import json
import os
import pathlib
import signal
import socket
import subprocess

# Seconds after which the browser counts as hanging.
TIMEOUT = 180


class Chromium:
    """A browser that keeps its files in `directory`. It ends when its pipe closes."""

    def __init__(self, directory):
        ours, theirs = socket.socketpair()
        ours.settimeout(TIMEOUT)
        # The sandbox does not work for root. The browser opens only pages of this project.
        options = ["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-proxy-server"]
        options += ["--disable-background-networking", "--hide-scrollbars", "--remote-debugging-pipe"]
        with theirs, open(pathlib.Path(directory, "chromium.log"), "w") as log:
            self.process = subprocess.Popen(
                ["sh", "-c", 'exec chromium "$@" 3<&0 4<&0', "sh", *options, f"--user-data-dir={directory}/profile", "about:blank"],
                env={**os.environ, "HOME": str(directory), "TMPDIR": str(directory)},
                stdin=theirs,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.pipe, self.received, self.ids, self.session, self.events = ours, b"", itertools.count(1), {}, []
        target = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", flatten=True, **target)
        for domain in ("Page", "Runtime", "Network", "Log"):
            self.call(f"{domain}.enable")

    def receive(self):
        while b"\0" not in self.received:
            chunk = self.pipe.recv(1 << 20)
            assert chunk, "Chromium has ended"
            self.received += chunk
        message, self.received = self.received.split(b"\0", 1)
        self.events.append(json.loads(message))
        return self.events[-1]

    def call(self, method, **params):
        number = next(self.ids)
        self.pipe.sendall(json.dumps({"id": number, "method": method, "params": params, **self.session}).encode() + b"\0")
        while self.receive().get("id") != number:
            pass
        response = self.events.pop()
        assert "result" in response, f"{method}: {response}"
        return response["result"]

    def seen(self, method):
        """Returns the parameters of all events of one kind so far."""
        return [event["params"] for event in self.events if event["method"] == method]

    @contextlib.contextmanager
    def navigation(self):
        """Waits after its block until a new page has loaded."""
        loads = len(self.seen("Page.loadEventFired"))
        yield
        while len(self.seen("Page.loadEventFired")) == loads:
            self.receive()

    def open(self, url):
        with self.navigation():
            self.call("Page.navigate", url=url)

    def evaluate(self, expression):
        response = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        assert "exceptionDetails" not in response, f"{expression}: {response}"
        return response["result"].get("value")

    def screenshot(self, file, width, scheme="light", vision="none", scale=1):
        """Saves the whole page at this width, which then remains."""
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        self.call("Emulation.setEmulatedVisionDeficiency", type=vision)
        screen = {"width": width, "deviceScaleFactor": scale, "mobile": width < 600}
        self.call("Emulation.setDeviceMetricsOverride", height=800, **screen)
        self.call("Emulation.setDeviceMetricsOverride", height=self.evaluate("document.body.scrollHeight"), **screen)
        pathlib.Path(file).write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))

    def close(self):
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.pipe.close()
