"""The rule, and whole comparisons of a benchmark whose results are known. scripts/check runs it."""

import json
import subprocess
import sys
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
from report import Figure, growth_of
from rule import Row, judge, may_be_noise

TIME = Figure("ms", 0, noise=0.1)
RATE = replace(TIME, sign="≥")
LOST = Figure("lost packets", 0, goal=0, is_invariant=True)

# Its "program" is a file with the results of the runs to come. It fails if there is none left.
BENCHMARK = """
read -r value <"$2"
sed -i 1d "$2"
echo '{"lines": ["details"], "figures": [{"name": "ms", "value": '$value', "goal": 1}]}' >"$4"
"""


def row(figure: Figure, own: list[float], release: list[float]) -> Row:
    runs = ([[replace(figure, value=value)] for value in values] for values in (own, release))
    (judged,) = judge(*runs)
    return judged


class Rule(unittest.TestCase):
    def test_only_a_loss_beyond_the_noise_fails(self) -> None:
        for figure, value, verdict in (
            (TIME, 50, "ok"),
            (TIME, 109, "ok"),
            (TIME, 111, "FAIL"),
            (RATE, 200, "ok"),
            (RATE, 91, "ok"),
            (RATE, 89, "FAIL"),
        ):
            with self.subTest(sign=figure.sign, value=value):
                self.assertEqual(row(figure, [value], [100]).verdict, verdict)

    def test_the_goal_does_not_change_the_verdict(self) -> None:
        for figure, goal, release, expected in (
            (TIME, 99, 100, ("ok", False)),
            (TIME, 100, 50, ("FAIL", True)),
            (RATE, 101, 100, ("ok", False)),
            (RATE, 100, 200, ("FAIL", True)),
        ):
            with self.subTest(sign=figure.sign, goal=goal):
                judged = row(replace(figure, goal=goal), [100], [release])
                self.assertEqual((judged.verdict, judged.is_met), expected)

    def test_a_loss_has_to_show_in_all_runs(self) -> None:
        self.assertEqual(row(TIME, [150, 140, 160], [100, 120, 90]).verdict, "FAIL")
        self.assertEqual(row(TIME, [150, 100, 160], [100, 100, 100]).verdict, "ok")
        self.assertEqual(row(TIME, [150, 150, 150], [100, 145, 100]).verdict, "ok")

    def test_a_figure_near_zero_has_its_slack(self) -> None:
        added = replace(TIME, slack=2)
        self.assertEqual(row(added, [1], [-1]).verdict, "ok")
        self.assertEqual(row(added, [3], [0]).verdict, "FAIL")
        self.assertEqual(row(TIME, [-5], [-5]).verdict, "ok")
        self.assertEqual(row(TIME, [0], [0]).verdict, "ok")

    def test_rows_are_matched_by_name_and_a_new_one_has_no_verdict(self) -> None:
        rows = judge([[Figure("new", 9), Figure("old", 1)]], [[Figure("old", 1)]])
        self.assertEqual([(one.release, one.verdict) for one in rows], [(None, None), (1, "ok")])

    def test_an_invariant_fails_whatever_the_release_did(self) -> None:
        self.assertEqual(row(LOST, [1], [5]).verdict, "FAIL")
        self.assertEqual(row(LOST, [1], []).verdict, "FAIL")
        self.assertEqual(row(LOST, [0, 1, 0], [0, 0, 0]).verdict, "FAIL")
        self.assertEqual(row(LOST, [0], [5]).verdict, "ok")
        self.assertFalse(may_be_noise([row(LOST, [1], [0])]))

    def test_growth_fails_if_both_cases_slow_down_but_not_if_one_gains(self) -> None:
        def verdicts(large: float, small: float) -> list[str | None]:
            _, own = growth_of("ms", {"large": [large], "small": [small]}, 1.1)
            _, release = growth_of("ms", {"large": [10], "small": [10]}, 1.1)
            return [one.verdict for one in judge([own], [release])]

        self.assertEqual(verdicts(20, 20), ["FAIL", "FAIL"])
        self.assertEqual(verdicts(10, 5), ["ok", "ok"])


class Comparison(unittest.TestCase):
    def compare(self, own: list[int], release: list[int] | None) -> tuple[int, str]:
        """The exit status and the row's words. Each of these results has to be asked for."""
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        command = [sys.executable, str(Path(__file__).with_name("main.py").resolve())]
        command += ["--out", "out", "--json", "json", "--scratch", "scratch"]
        builds = {"bin": own} if release is None else {"bin": own, "beside": release}
        for name, values in builds.items():
            (directory / name).write_text("".join(f"{value}\n" for value in values))
            command += [f"--{name}", name]
        command += ["--", "sh", "-ec", BENCHMARK, "sh"]

        done = subprocess.run(command, cwd=directory, capture_output=True, text=True)

        for name in builds:
            self.assertEqual((directory / name).read_text(), "", done.stderr)
        if not (directory / "out").exists():
            return done.returncode, done.stderr
        self.assertEqual((directory / "out").read_text(), done.stdout)
        self.assertEqual(json.loads((directory / "json").read_text())["rows"][0]["name"], "ms")
        (line,) = (line for line in done.stdout.splitlines() if line.startswith("ms"))
        return done.returncode, " ".join(line.split())

    def test_a_missed_goal_is_no_failure_and_takes_one_run(self) -> None:
        self.assertEqual(self.compare([10], [10]), (0, "ms 10 10 ok ≤ 1 missed"))

    def test_a_loss_fails_after_three_runs(self) -> None:
        self.assertEqual(self.compare([20, 22, 21], [10] * 3), (1, "ms 21 10 FAIL ≤ 1 missed"))

    def test_a_disturbed_run_is_repeated(self) -> None:
        self.assertEqual(self.compare([20, 10], [10, 10]), (0, "ms 15 10 ok ≤ 1 missed"))

    def test_without_a_release_there_is_no_verdict(self) -> None:
        self.assertEqual(self.compare([1], None), (0, "ms 1 - - ≤ 1 met"))

    def test_a_release_that_cannot_be_measured_is_an_error(self) -> None:
        status, said = self.compare([10], [])
        self.assertEqual(status, 2)
        self.assertIn("--beside none", said)


if __name__ == "__main__":
    unittest.main(buffer=True)
