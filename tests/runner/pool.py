"""Runs each test in a process of its own, as many at once as the plan has room for."""

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

from plan import Kind
from results import Result, judge

PROGRESS_SECONDS = 20


@dataclass(frozen=True)
class Test:
    suite: str
    path: str
    program: str
    directory: Path

    @property
    def name(self) -> str:
        return f"{self.suite}::{self.path}"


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


def run(tests: list[tuple[Test, Kind]], slots: int) -> Iterator[tuple[Result, str]]:
    """Starts the tests in their order, and yields each result as it comes."""
    waiting, begin, reported = list(tests), time.monotonic(), 0
    running: dict[Future[tuple[Result, str]], tuple[Test, Kind]] = {}
    with ThreadPoolExecutor(slots) as threads:
        while waiting or running:
            kinds = [kind for _, kind in running.values()]
            index = next_to_start([kind for _, kind in waiting], kinds, slots)
            if index is not None:
                test, kind = waiting.pop(index)
                running[threads.submit(execute, test, kind.minutes)] = test, kind
                continue
            for future in wait(running, PROGRESS_SECONDS, FIRST_COMPLETED).done:
                del running[future]
                yield future.result()
            seconds = int(time.monotonic() - begin)
            if running and seconds >= reported + PROGRESS_SECONDS:
                reported, done = seconds, len(tests) - len(waiting) - len(running)
                oldest = next(iter(running.values()))[0].name
                clock = f"{seconds // 60:3}:{seconds % 60:02}"
                print(f"{clock}  {done} of {len(tests)} done; running {oldest}", flush=True)
