"""The runner's decisions, and whole runs of a suite whose tests end in known ways.

`it::rules::scripts` runs this file.
"""

import json
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from plan import Kind
from pool import next_to_start

SUITE = """#!/bin/sh
case "$*" in
  *--ignored*) echo 'ignored: test' ;;
  --list*) printf '%s: test\\n' passes fails flaky seeded hangs \\
    lacks_vlan lacks_etcd has_gre ignored large ;;
  *' fails '* | *' ignored '*) echo the reason; exit 101 ;;
  *' flaky '* | *' seeded '*) ! mkdir "$2" ;;
  *' hangs '*) sleep 600 ;;
  *' lacks_vlan '*) echo 'lacks_vlan vlan' >>"$NETPIPE_TEST_SKIPS" ;;
  *' lacks_etcd '*) echo 'variable ETCD' >>"$NETPIPE_TEST_SKIPS"; exit 101 ;;
  *' has_gre '*) echo 'absence gre' >>"$NETPIPE_TEST_SKIPS" ;;
esac
"""

PLAN = """
seeded = ["it::seeded"]
emulated = []
unignored = []
size = {quick = [""], all = ["it::large"]}
kind.short = {tests = ["it::hangs"], minutes = 0.001}
kind.other = {tests = [""]}
"""


def run(words: str, report: str = "", plan: str = PLAN) -> tuple[int, str]:
    """The status and the output of `run WORDS`, followed by `report` if that has succeeded."""
    with tempfile.TemporaryDirectory() as directory:
        suite = Path(directory, "suite")
        suite.write_text(SUITE)
        suite.chmod(0o755)
        artifact = {"executable": str(suite), "manifest_path": str(suite)}
        built = artifact | {"profile": {"test": True}, "target": {"name": "it"}}
        Path(directory, "built").write_text(json.dumps(built))
        Path(directory, "plan").write_text(plan)
        main = (
            f"{sys.executable} -B {Path(__file__).resolve().with_name('main.py')} --results table"
        )
        line = f"exec 2>&1; {main} run --plan plan --built built --sizes quick {words}"
        line += f" && {main} report {report}"
        ended = subprocess.run(line, shell=True, cwd=directory, text=True, stdout=subprocess.PIPE)
        return ended.returncode, ended.stdout


class Runs(unittest.TestCase):
    def assert_run(self, ended: tuple[int, str], status: int, *pieces: str) -> None:
        self.assertEqual(ended[0], status, ended[1])
        for piece in pieces:
            self.assertIn(piece, ended[1])

    def test_a_failure_fails_the_run_and_shows_its_output(self) -> None:
        failed = "FAILED:\n  it::fails\n  it::flaky\n  it::hangs\n  it::seeded\n"
        counts = "1 passed, 4 failed, 4 skipped"
        self.assert_run(run(""), 1, "the reason", "was killed", failed, "1  in it::large", counts)

    def test_a_test_that_cannot_run_is_named_and_fails_only_a_strict_run(self) -> None:
        self.assert_run(run("passes lacks"), 0, "it::lacks_vlan (vlan)", "it::lacks_etcd (ETCD)")
        self.assert_run(run("passes lacks", "--strict"), 1, "1 passed, 2 failed")

    def test_a_test_that_needs_the_emulator_is_left_out(self) -> None:
        plan = PLAN.replace("emulated = []", 'emulated = ["it::lacks_vlan"]')
        self.assert_run(run("passes vlan", "--strict", plan), 0, "1  in it::lacks_vlan")

    def test_an_ignored_test_runs_if_the_plan_names_it(self) -> None:
        plan = PLAN.replace("unignored = []", 'unignored = ["it::ignored"]')
        self.assert_run(run("ignored", plan=plan), 1, "the reason", "0 passed, 1 failed")

    def test_a_test_for_a_smaller_kernel_neither_passes_nor_fails(self) -> None:
        counts = "1 passed, 0 failed, 1 skipped"
        self.assert_run(run("passes has_gre", "--strict"), 0, "it::has_gre (gre)", counts)

    def test_a_second_attempt_is_reported_and_a_seeded_test_gets_none(self) -> None:
        self.assert_run(run("--retry flaky"), 0, "failed, then passed:\n  it::flaky")
        self.assert_run(run("--retry seeded fails"), 1, "0 passed, 2 failed")

    def test_a_run_of_nothing_fails(self) -> None:
        self.assert_run(run("mistyped"), 1, "no test has mistyped")
        self.assert_run(run("large"), 1, "0 passed")

    def test_a_plan_that_names_no_test_is_refused(self) -> None:
        plan = PLAN.replace("it::large", "it::renamed")
        self.assert_run(run("passes", plan=plan), 1, "do not exist: it::renamed")


class Order(unittest.TestCase):
    def test_a_full_kind_is_passed_over_and_a_large_test_is_not(self) -> None:
        single, large, small = Kind((), at_once=1), Kind((), slots=6), Kind(())
        self.assertEqual(next_to_start([single, small], [single], 6), 1)
        self.assertIsNone(next_to_start([large, small], [small], 6))
        self.assertEqual(next_to_start([large, small], [], 4), 0)


if __name__ == "__main__":
    unittest.main()
