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
  *' lacks_vlan '*) [ "$HAS_VLANS" ] || echo 'lacks_vlan vlan' >>"$NETPIPE_TEST_SKIPS" ;;
  *' lacks_etcd '*) echo 'variable ETCD' >>"$NETPIPE_TEST_SKIPS"; exit 101 ;;
  *' has_gre '*) echo 'absence gre' >>"$NETPIPE_TEST_SKIPS" ;;
esac
"""

# In place of scripts/vm.
VM = """#!/bin/sh
[ "$WITH_VLANS" != crash ] || exit 125
[ "$WITH_VLANS" != "$NETPIPE_VM_LINUX$1" ] || export HAS_VLANS=yes
export TMPDIR=$PWD
shift
exec unshare --mount --map-root-user "$@"
"""

PLAN = """
seeded = ["it::seeded"]
costly_in_guests = []
unignored = []
size = {quick = [""], all = ["it::large"]}
kind.short = {tests = ["it::hangs"], minutes = 0.001}
kind.other = {tests = [""]}
"""


def run(
    words: str, report: str = "", plan: str = PLAN, with_vlans: str = "", shard: str = "1/1"
) -> tuple[int, str]:
    """The status and the output of the runner's stages, as scripts/test calls them.
    `with_vlans` names the one machine that has VLANs. Without it, no guest runs."""
    with tempfile.TemporaryDirectory() as directory:
        suite = Path(directory, "suite")
        Path(directory, "scripts").mkdir()
        for program, text in ((suite, SUITE), (Path(directory, "scripts/vm"), VM)):
            program.write_text(text)
            program.chmod(0o755)
        artifact = {"executable": str(suite), "manifest_path": str(suite)}
        built = artifact | {"profile": {"test": True}, "target": {"name": "it"}}
        Path(directory, "built").write_text(json.dumps(built))
        Path(directory, "plan").write_text(plan)
        runner = Path(__file__).resolve().with_name("main.py")
        main = f"{sys.executable} -B {runner} --results table --shard {shard}"
        choice = f"--plan plan --built built --sizes quick {words}"
        share = "--share share" if with_vlans else ""
        line = f"exec 2>&1; export WITH_VLANS={with_vlans}; {main} run {choice}"
        line += f" && {main} guests {share} {choice}"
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

    def test_a_test_that_is_costly_in_a_guest_is_left_out(self) -> None:
        plan = PLAN.replace("guests = []", 'guests = ["it::lacks_vlan"]')
        self.assert_run(run("passes vlan", "--strict", plan), 0, "1  in it::lacks_vlan")

    def test_a_test_tries_each_machine_until_one_has_its_feature(self) -> None:
        ended = run("--sizes 'quick all' -- vlan", "--strict", with_vlans="--compiled")
        self.assert_run(ended, 0, "light machine", "compiled machine", "1 passed, 0 failed")
        self.assertNotIn("emulated", ended[1])

    def test_repeats_run_under_their_kernels_if_they_can(self) -> None:
        repeats = '"6.1::it::passes", "6.1::it::lacks_vlan", "6.12::it::lacks_vlan"'
        plan = PLAN.replace("all = [", f"all = [{repeats}, ")
        ended = run("--sizes all -- 6.1:: 6.12::", "--strict", plan, with_vlans="6.12--light")
        self.assert_run(ended, 0, "6.1::it::lacks_vlan (vlan)", "2 passed, 0 failed, 1 skipped")

        plan = PLAN.replace("quick = [", f"quick = [{repeats}, ")
        ended = run("6.1:: 6.12::", "--strict", plan, with_vlans="6.12--light")
        self.assert_run(ended, 1, "FAILED:\n  6.1::it::lacks_vlan", "2 passed, 1 failed")
        self.assert_run(run("passes", "--strict", plan), 0, "1  in 6.1", "1 passed")

    def test_a_repeat_can_be_excluded(self) -> None:
        plan = PLAN.replace('quick = [""', 'never = ["6.1::it::passes"], quick = ["", "6.1::"')
        self.assert_run(run("passes", "", plan, "6.1--light"), 0, "1 passed, 0 failed, 0 skipped")

    def test_a_machine_that_ends_fails_its_tests(self) -> None:
        self.assert_run(
            run("vlan", with_vlans="crash"), 1, "it::lacks_vlan (its machine has ended)"
        )

    def test_each_test_is_in_one_shard(self) -> None:
        shards = [run("passes lacks has_gre", shard=f"{number}/3")[1] for number in (1, 2, 3)]
        for name in ("it::passes", "it::lacks_vlan", "it::lacks_etcd", "it::has_gre"):
            self.assertEqual(sum(name in output for output in shards), 1, shards)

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
