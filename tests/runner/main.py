"""The test runner behind scripts/test.

`cargo test` runs one suite at a time, with as many tests as there are processors, and most of these
tests only wait. cargo-nextest does better, but neither rustup nor apt can install it.
"""

import argparse
import dataclasses
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pool
import results
from plan import Plan
from pool import Test
from results import Result, Status

# tests/plan.toml explains slots. Beyond four processors, tests only wait for the kernel's locks.
SLOTS = 6 * min(len(os.sched_getaffinity(0)), 4) + 1


def built_tests(messages: Path, plan: Plan) -> list[Test]:
    """The tests in the programs that cargo's JSON messages name; ignored ones only by the plan."""
    tests = []
    # Cargo passes on what a procedural macro prints.
    lines = [line for line in messages.read_text().splitlines() if line.startswith("{")]
    for message in map(json.loads, lines):
        if message.get("executable") and message["profile"]["test"]:
            program, directory = message["executable"], Path(message["manifest_path"]).parent
            ignored = listed(program, "--ignored")
            for path in listed(program):
                test = Test(message["target"]["name"], path, program, directory)
                if path not in ignored or test.name.startswith(plan.unignored):
                    tests.append(test)
    return tests


def listed(program: str, *options: str) -> list[str]:
    text = subprocess.check_output([program, "--list", "--format=terse", *options], text=True)
    return [line.removesuffix(": test") for line in text.splitlines() if line.endswith(": test")]


def run(options: argparse.Namespace) -> None:
    plan = Plan.parse(options.plan.read_text())
    tests = built_tests(options.built, plan)
    if unused := plan.unused([test.name for test in tests]):
        sys.exit(f"test: {options.plan} names tests that do not exist: {', '.join(unused)}")
    tests = [it for it in tests if any(part in it.name for part in options.filters or [""])]
    if not tests:
        sys.exit(f"test: no test has {' or '.join(options.filters)} in its name")
    tests.sort(key=lambda test: (plan.position(test.name), test.name))
    chosen = [test for test in tests if plan.size(test.name) in options.sizes]

    with options.results.open("a", buffering=1) as table:

        def record(result: Result) -> None:
            needs_emulator = result.status == Status.NO_FEATURE and result.name.startswith(
                plan.emulated
            )
            if needs_emulator and "all" not in options.sizes:
                result = Result(Status.LEFT_OUT, 0, result.name, "all")
            print(result, file=table)

        def attempt(tests: list[Test], success: Status) -> list[Test]:
            """Returns the failed tests that get another attempt."""
            again = set()
            for result, output in pool.run([(it, plan.kind(it.name)) for it in tests], SLOTS):
                if result.status == Status.FAILED:
                    print(f"--- FAILED: {result.name}\n{output}", flush=True)
                    if (
                        options.retry
                        and success != Status.FLAKY
                        and not plan.is_seeded(result.name)
                    ):
                        again.add(result.name)
                        continue
                passed = result.status == Status.PASSED
                record(dataclasses.replace(result, status=success) if passed else result)
            return [test for test in tests if test.name in again]

        for test in tests:
            if (size := plan.size(test.name)) not in options.sizes:
                record(Result(Status.LEFT_OUT, 0, test.name, size))
        attempt(attempt(chosen, Status.PASSED), Status.FLAKY)


def report(options: argparse.Namespace) -> None:
    table = results.latest(options.results.read_text().splitlines())
    lines, has_passed = results.summary(table, options.strict)
    print(*lines, sep="\n")
    sys.exit(0 if has_passed else 1)


def main() -> None:
    # The tests end with the PID namespace that scripts/test has made.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    # Under nohup, the tests would inherit an ignored signal. A handler is not inherited.
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--results", type=Path, required=True, help="the table of results")
    commands = parser.add_subparsers(required=True)

    command = commands.add_parser("run", help="run tests, and add their results to the table")
    command.set_defaults(work=run)
    command.add_argument("--plan", type=Path, required=True)
    command.add_argument("--built", type=Path, required=True, help="cargo's JSON messages")
    command.add_argument("--sizes", type=str.split, required=True)
    command.add_argument("--retry", action="store_true", help="repeat a failed test once")
    command.add_argument("filters", nargs="*", help="parts of tests' names")

    command = commands.add_parser("report", help="sum the table up, and fail if a test has")
    command.set_defaults(work=report)
    command.add_argument("--strict", action="store_true", help="a test that cannot run fails")

    options = parser.parse_args()
    options.work(options)


if __name__ == "__main__":
    main()
