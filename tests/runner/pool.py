"""Runs each test in a process of its own, as many at once as the plan has room for."""

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from pathlib import Path

from plan import Kind, Plan
from results import Result, Status, judge

PROGRESS_SECONDS = 20


@dataclass(frozen=True)
class Test:
    suite: str
    path: str
    program: str
    directory: Path
    linux: str = ""  # the older kernel, if this is a repeat

    @property
    def plain_name(self) -> str:
        return f"{self.suite}::{self.path}"

    @property
    def name(self) -> str:
        return f"{self.linux}::{self.plain_name}" if self.linux else self.plain_name


@dataclass(frozen=True)
class Limits:
    slots: int
    retry: bool  # whether a failed test gets a second attempt, unless it is seeded
    patience: int = 1  # the factor for the plan's minutes


def next_to_start(waiting: list[Kind], running: list[Kind], slots: int) -> int | None:
    """The index of the first test whose kind has a place. If that test needs more slots than are
    free, no later one overtakes it, because small tests would keep it waiting until the end."""
    full = {kind for kind in running if running.count(kind) >= kind.at_once}
    for index, kind in enumerate(waiting):
        if kind not in full:
            fits = not running or kind.slots + sum(it.slots for it in running) <= slots
            return index if fits else None
    return None


def execute(test: Test, minutes: float) -> tuple[Result, str]:
    """Runs one test, and returns its output too."""
    begin, note = time.monotonic(), ""
    # Files, because a process that the test has left behind would keep a pipe open.
    with tempfile.TemporaryFile() as output, tempfile.NamedTemporaryFile("r") as lacks:
        process = subprocess.Popen(
            [test.program, "--exact", test.path, "--nocapture", "--include-ignored"],
            cwd=test.directory,
            env=os.environ | {"NETPIPE_TEST_SKIPS": lacks.name},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,
        )
        try:
            process.wait(60 * minutes)
        except subprocess.TimeoutExpired:
            note = f"\nThe test was killed after {minutes} minutes.\n"
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        result = judge(test.name, time.monotonic() - begin, process.wait() == 0, lacks.read())
        output.seek(0)
        return result, output.read().decode(errors="replace") + note


def run(
    tests: list[Test], plan: Plan, limits: Limits, claim: Callable[[Test], bool] = lambda _: True
) -> Iterator[Result]:
    """Yields the last result of each test that `claim` accepts, and prints the failures."""
    again = []
    for test, result in attempt(tests, plan, limits, claim):
        if result.status == Status.FAILED and limits.retry and not plan.is_seeded(test.plain_name):
            again.append(test)
        else:
            yield result
    for _, result in attempt(again, plan, limits, lambda _: True):
        yield replace(result, status=Status.FLAKY) if result.status == Status.PASSED else result


def attempt(
    tests: list[Test], plan: Plan, limits: Limits, claim: Callable[[Test], bool]
) -> Iterator[tuple[Test, Result]]:
    """Starts the tests in their order, and yields each result as it comes."""
    waiting, begin, reported = [(it, plan.kind(it.plain_name)) for it in tests], time.monotonic(), 0
    running: dict[Future[tuple[Result, str]], tuple[Test, Kind]] = {}
    with ThreadPoolExecutor(limits.slots) as threads:
        while waiting or running:
            kinds = [kind for _, kind in running.values()]
            index = next_to_start([kind for _, kind in waiting], kinds, limits.slots)
            if index is not None:
                test, kind = waiting.pop(index)
                if claim(test):
                    minutes = kind.minutes * limits.patience
                    running[threads.submit(execute, test, minutes)] = test, kind
                continue
            for future in wait(running, PROGRESS_SECONDS, FIRST_COMPLETED).done:
                result, output = future.result()
                if result.status == Status.FAILED:
                    print(f"--- FAILED: {result.name}\n{output}", flush=True)
                yield running.pop(future)[0], result
            seconds = int(time.monotonic() - begin)
            if running and seconds >= reported + PROGRESS_SECONDS:
                reported, done = seconds, len(tests) - len(waiting) - len(running)
                oldest = next(iter(running.values()))[0].name
                clock = f"{seconds // 60:3}:{seconds % 60:02}"
                print(f"{clock}  {done} of {len(tests)} done; running {oldest}", flush=True)
