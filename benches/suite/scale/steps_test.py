"""Checks how the mode `scale` resumes, verifies and reports. The tests start no store."""

import time
from unittest import mock

import pytest

import run
from clusters import Failed, wait_for
from scale import steps
from scale.members import Step
from scale.three_members import windows_of


def test_a_failed_step_keeps_its_figures_and_is_the_only_one_repeated(tmp_path, capsys):
    options = run.parse(["scale", f"--work-dir={tmp_path}", "--steps=one:20GB:1KiB,one:2GB:1KiB"])
    costs = [50, 20, 30]

    def execute(step):
        step.record("load", {"CPU": costs.pop(0)})
        if len(costs) == 2:
            raise Failed("disk full")

    with mock.patch.object(Step, "execute", execute):
        with pytest.raises(Failed, match="failed steps: one:20GB:1KiB;"):
            run.measure(options)
        shown = " ".join(capsys.readouterr().out.split())
        assert "| CPU | 20 | 50 | 2.50 |" in shown and "FAILED: disk full" in shown
        run.measure(options)
    shown = " ".join(capsys.readouterr().out.split())
    assert "| CPU | 20 | 30 | 1.50 |" in shown and "FAILED" not in shown


def test_the_time_limit_ends_retries():
    with pytest.raises(steps.StepTimeout), steps.time_limit(0.001):
        wait_for("a slow call", lambda: time.sleep(10), timeout=1)


@pytest.mark.parametrize(("acknowledged", "failures"), [(2, 1), (3, 0), (4, 1)])
def test_a_lost_or_repeated_put_fails_the_step(tmp_path, acknowledged, failures):
    step = steps.step_of(run.parse(["scale", f"--work-dir={tmp_path}"]), None, "three:2KiB:1KiB")
    step.members = step.kvctl = mock.MagicMock()
    step.rows = mock.Mock(return_value=[{"version": 1}, {"version": 4}])
    step.load = mock.Mock(return_value={"ops": 2})
    step.verify(acknowledged, unknown=0)
    assert len(step.failures) == failures


def test_a_window_without_a_successful_put_has_the_rate_zero():
    lines = ["UPDATE,10100,9000", "UPDATE,10900,1000", "UPDATE-FAILED,11500,7"]
    assert windows_of(lines, began=10, seconds=2) == [(0.5, 2, 9), (1.5, 0, None)]
