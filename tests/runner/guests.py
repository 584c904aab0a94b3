"""Runs tests under other kernels, in the machines of scripts/vm."""

import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pool
from plan import Plan
from pool import Test
from results import Result, Status

# Three usual tests at once keep a guest's one processor busy.
GUEST_SLOTS = 6
# A system call takes many times as long in a guest.
GUEST_PATIENCE = 3
PASSED_VARIABLES = ("NETPIPE_TEST_", "NETPIPE_ENGINE_PATH", "BOOT_DIR", "RUST_BACKTRACE")


@dataclass(frozen=True)
class Job:
    """What all guests of one kind get. Each runs the tests that no other has begun."""

    tests: list[Test]
    plan: Plan
    retry: bool
    variables: dict[str, str]


def choose_machines(linux: str, sizes: list[str]) -> list[str]:
    """The kinds of machine that a test tries in turn. `linux` is empty unless it is a repeat."""
    if linux:
        # Repeats need not declare what all usual kernels have, so the fuller one comes first.
        return ["compiled", "light"] if "all" in sizes else ["light"]
    if "all" in sizes:
        return ["light", "compiled", "emulated"]
    return ["light", "compiled"] if "extra" in sizes else ["light"]


def run(
    tests: list[Test], plan: Plan, retry: bool, sizes: list[str], share: Path
) -> Iterator[Result]:
    """Yields a test's result from each machine, until one has the features that it needs."""
    variables = {name: it for name, it in os.environ.items() if name.startswith(PASSED_VARIABLES)}
    for linux in dict.fromkeys(it.linux for it in tests):
        pending = [it for it in tests if it.linux == linux]
        for machine in choose_machines(linux, sizes):
            if not pending:
                break
            print(f"{len(pending)} tests in the {machine} machine {linux}", flush=True)
            found = run_job(Job(pending, plan, retry, variables), machine, linux, share)
            pending = [it for it in pending if found[it.name].status == Status.NO_FEATURE]
            for result in found.values():
                # A guest also lacks the variable of the tests' shared engine.
                is_impossible = result.status in (Status.NO_FEATURE, Status.NO_DOWNLOAD)
                # `all` repeats whole folders, as far as it can. A smaller size names what must run.
                is_optional = linux and plan.size(result.name) == "all"
                is_excused = is_impossible and is_optional
                yield replace(result, status=Status.NOT_REPEATED) if is_excused else result


def run_job(job: Job, machine: str, linux: str, share: Path) -> dict[str, Result]:
    """The result of each test. One that has none has failed, with its machine."""
    # A guest whose kernel has locked up cannot end its own tests.
    seconds = os.environ.get("NETPIPE_VM_TIMEOUT", str(3600 + 30 * len(job.tests)))
    settings = {"NETPIPE_VM_LINUX": linux, "NETPIPE_VM_TIMEOUT": seconds}
    if any(test.suite == "boot" for test in job.tests):
        settings["NETPIPE_VM_MEM"] = "10G"  # Their machines' disks are in memory.
    options, count = [f"--{machine}"], min(len(os.sched_getaffinity(0)), 4, len(job.tests))
    if machine == "emulated":
        options, count = [], 1

    share.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=share) as name:
        directory = Path(name)
        (directory / "job").write_bytes(pickle.dumps(job))
        runner = [sys.executable, "-B", str(Path(__file__).with_name("main.py"))]
        command = ["scripts/vm", *options, *runner, "--results", name, "in-guest"]
        for guest in [subprocess.Popen(command, env=os.environ | settings) for _ in range(count)]:
            guest.wait()
        files = directory.glob("test-*/result")
        found = {it.name: it for it in (Result.parse(file.read_text()) for file in files)}
    lost = {it.name: Result(Status.FAILED, 0, it.name, "its machine has ended") for it in job.tests}
    return lost | found


def work(directory: Path) -> None:
    """The guest's part. What it writes outside `directory` ends with it."""
    job: Job = pickle.loads((directory / "job").read_bytes())
    places = {test.name: directory / f"test-{number}" for number, test in enumerate(job.tests)}

    def claim(test: Test) -> bool:
        try:
            places[test.name].mkdir()
        except FileExistsError:
            return False
        return True

    # An overlay cannot lie on the guest's own.
    memory = Path(tempfile.mkdtemp(prefix="np."))
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=90%", "tests", memory], check=True)
    os.environ |= job.variables | {"TMPDIR": str(memory)}
    if engine := job.variables.get("NETPIPE_ENGINE_PATH"):
        os.environ["PATH"] = f"{engine}:{os.environ['PATH']}"
    if machines := job.variables.get("BOOT_DIR"):
        (memory / "base").symlink_to(Path(machines, "base"))
        os.environ["BOOT_DIR"] = str(memory)

    limits = pool.Limits(GUEST_SLOTS, job.retry, GUEST_PATIENCE)
    for result in pool.run(job.tests, job.plan, limits, claim):
        (places[result.name] / "result").write_text(str(result))
