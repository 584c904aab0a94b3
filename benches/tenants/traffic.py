"""Throughput between named network namespaces."""

import contextlib
import json
import os
import resource
import statistics
import subprocess
from collections.abc import Callable, Iterator

from run import CLONE_NEWNET, LIBC, fail, in_turn


@contextlib.contextmanager
def within(name: str) -> Iterator[None]:
    """This process, and those that it starts, are in a named network namespace meanwhile."""
    with open("/proc/thread-self/ns/net") as home, open(f"/run/netns/{name}") as there:
        enter(there.fileno())
        try:
            yield
        finally:
            enter(home.fileno())


def enter(netns: int) -> None:
    if LIBC.setns(netns, CLONE_NEWNET):
        fail("cannot enter a network namespace")


def medians(rounds: int, rows: dict[str, Callable[[int], float]]) -> list[float]:
    return [statistics.median(values) for values in in_turn(rounds, rows).values()]


def carried(client: str, server: str, address: str, _: int) -> float:
    """Gbit of TCP for a second of processor time. Packets are forwarded in the time of the ends,
    which share a processor so that the kernel's choice of one does not count."""

    def spent() -> float:
        used = resource.getrusage(resource.RUSAGE_CHILDREN)
        return used.ru_utime + used.ru_stime

    iperf = ["taskset", "-c", str(max(os.sched_getaffinity(0))), "iperf3"]
    before = spent()
    with within(server):
        serving = subprocess.Popen([*iperf, "-s", "-1", "--forceflush"], stdout=subprocess.PIPE)
    with serving, within(client):
        next(line for line in serving.stdout or () if b"listening" in line)
        done = subprocess.run([*iperf, "-J", "-t", "1", "-c", address], capture_output=True)
        if done.returncode:
            serving.kill()
            fail(f"iperf3: {done.stdout!r}")
        serving.communicate()
    size: int = json.loads(done.stdout)["end"]["sum_received"]["bytes"]
    return size * 8 / 1e9 / (spent() - before)
