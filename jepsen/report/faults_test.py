"""Checks that reports of fault tests contain the important facts, and that no history can inject markup.

The tests use the recorded run in testdata/. `jepsen/tests/report.rs` checks that the harness still writes this format.
"""

import json
import pathlib
import shutil
import tempfile
import unittest
from html.parser import HTMLParser

try:
    import faults
except ImportError:
    faults = None

RECORDED = pathlib.Path(__file__).parent / "testdata"


class Elements(HTMLParser):
    """Collects the names of all elements, and the text between them."""

    def __init__(self, page):
        super().__init__()
        self.names, self.text = set(), ""
        self.feed(page)

    def handle_starttag(self, tag, attributes):
        self.names.add(tag)

    def handle_data(self, data):
        self.text += data


@unittest.skipUnless(faults, "matplotlib or Jinja2 is missing: run deploy/setup/deps.sh ci")
class Pages(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = pathlib.Path(folder.name)

    def run_folder(self, name="run", history=(), **changed):
        """Writes the recorded run with `changed` keys in its verdict, and more lines in its history. Returns its folder."""
        folder = self.root / name
        shutil.copytree(RECORDED, folder)
        verdict = json.loads((folder / "verdict.json").read_text())
        (folder / "verdict.json").write_text(json.dumps(verdict | changed))
        with open(folder / "history.jsonl", "a") as lines:
            lines.writelines(json.dumps(line) + "\n" for line in history)
        return folder

    def test_a_violation_has_its_witness_and_the_command_that_repeats_it(self):
        page = faults.run_page(self.run_folder())
        text = Elements(page).text
        for part in [
            "Violated",
            "nezha-jepsen run --seed 18446744073709551615",
            'read k<b>$x$ → "older"',
            "SIGKILL of the leader",
            "faults of kind gc",
            "not met",
            "1 s",
            "kvd 0.1.0",
        ]:
            self.assertIn(part, text)
        # One plot over time, and one for each of the two violations.
        self.assertEqual(page.count("data:image/svg+xml;base64,"), 3)

    def test_text_from_a_history_is_no_markup_and_nothing_is_loaded(self):
        control = "\x00\x1b]0;"
        page = faults.run_page(self.run_folder(harness_failures=[f"<script>{control}"], command="</pre><img src=x>"))
        elements = Elements(page)
        self.assertIn("<script>\ufffd\ufffd]0;", elements.text)
        self.assertFalse(elements.names & {"script", "b", "i", "u", "link"}, elements.names)
        self.assertNotIn("<img src=x", page)
        self.assertNotIn("http://", page)

    def test_a_long_run_has_a_small_page(self):
        operation = {"process": 9, "call": {"f": "read", "key": "a"}, "outcome": {"type": "ok", "answer": {}}}
        fault = {"kind": "kill", "members": ["n2"], "detail": ""}
        history = [{"operation": operation | {"invoked": at * 10**7, "ended": at * 10**7 + 10**6}} for at in range(100_000)]
        history += [{"fault": fault | {"began": at * 10**9, "ended": at * 10**9 + 10**8}} for at in range(2_000)]
        page = faults.run_page(self.run_folder(history=history, duration_seconds=2000, load_seconds=2000))
        self.assertLess(len(page), 2_000_000)

    def test_a_run_without_operations_has_a_page(self):
        nothing = {"operations": {}, "faults": {}, "failovers": [], "findings": [], "duration_seconds": 0}
        folder = self.run_folder(verdict="harness-failed", **nothing)
        header = (folder / "history.jsonl").read_text().splitlines()[0]
        (folder / "history.jsonl").write_text(header + "\n")
        self.assertIn("Harness failed", faults.run_page(folder))

    def test_many_runs_are_as_good_as_the_worst(self):
        self.run_folder("1", verdict="passed")
        self.assertIn('<h2 class="good">Passed</h2>', faults.runs_page(self.root))
        self.run_folder("2 <b>")
        (self.root / "3").mkdir()
        (self.root / "3/history.jsonl").touch()
        (self.root / "other").mkdir()
        page = faults.runs_page(self.root)
        self.assertIn('<h2 class="bad">Violated</h2>', page)
        self.assertIn("3 runs: 1 passed, 1 violated, 1 no verdict", page)
        self.assertIn('<a href="./2%20%3Cb%3E/index.html">2 &lt;b&gt;</a>', page)
