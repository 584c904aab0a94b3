"""Whole processes, timed with as little in between as there can be."""

import contextlib
import ctypes
import http.client
import json
import os
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import NoReturn

PAUSE = 0.03  # between two tools: sockets and links of the one before close meanwhile
CLONE_NEWNET = 0x40000000
MS_BIND = 0x1000
LIBC = ctypes.CDLL(None, use_errno=True)


def fail(what: str) -> NoReturn:
    """Ends the program: something that was to be measured did not happen."""
    sys.exit(f"bench: {what}")


def sh(script: str) -> str:
    """The output of a script that has to succeed."""
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, check=False)
    if done.returncode:
        fail(f"{script}: {done.stderr}")
    return done.stdout


def timed(
    argv: list[str], env: dict[str, str], stdin: str = "/dev/null", log: str = "/dev/null"
) -> float:
    """Milliseconds from the start of a process to its end."""
    actions = [
        (os.POSIX_SPAWN_OPEN, 0, stdin, os.O_RDONLY, 0),
        (os.POSIX_SPAWN_OPEN, 1, log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600),
        (os.POSIX_SPAWN_DUP2, 1, 2),
    ]
    begin = time.monotonic_ns()
    pid = os.posix_spawn(argv[0], argv, env, file_actions=actions)
    _, status, _ = os.wait4(pid, 0)
    spent = time.monotonic_ns() - begin
    if status:
        said = Path(log).read_text(encoding="utf-8", errors="replace")
        fail(f"{' '.join(argv)}: status {os.waitstatus_to_exitcode(status)}: {said}")
    return spent / 1e6


class Engine:
    """The engine's API, one connection kept open."""

    def __init__(self, url: str) -> None:
        self.connection = http.client.HTTPConnection("docker")
        self.connection.sock = socket.socket(socket.AF_UNIX)
        self.connection.sock.connect(url.removeprefix("unix://"))

    def ask(self, method: str, path: str, body: str | None = None) -> bytes:
        """The answer's body; fails unless the status is 2xx."""
        self.connection.request(method, path, body, {"Content-Type": "application/json"})
        answer = self.connection.getresponse()
        text = answer.read()
        if answer.status // 100 != 2:
            fail(f"{method} {path}: {answer.status} {text!r}")
        return text

    def timed_start(self, network: str, labels: dict[str, str]) -> float:
        """The milliseconds of a new container's start."""
        config = {
            "Image": "local/busybox",
            "Labels": labels,
            "HostConfig": {"NetworkMode": network},
        }
        self.ask("POST", "/containers/create?name=bench", json.dumps(config))
        begin = time.perf_counter()
        self.ask("POST", "/containers/bench/start")
        spent = (time.perf_counter() - begin) * 1000
        self.ask("DELETE", "/containers/bench?force=1")
        return spent


def in_turn(rounds: int, rows: Mapping[str, Callable[[int], float]]) -> dict[str, list[float]]:
    """The milliseconds of each row, measured one after the other in each round. The first round
    warms up and does not count."""
    samples: dict[str, list[float]] = {name: [] for name in rows}
    for nth in range(rounds + 1):
        for name, run in rows.items():
            time.sleep(PAUSE)
            spent = run(nth)
            if nth:
                samples[name].append(spent)
    return samples


def medians(rounds: int, rows: Mapping[str, Callable[[int], float]]) -> list[float]:
    return [statistics.median(values) for values in in_turn(rounds, rows).values()]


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


def new_netns(ipv6: bool = True) -> int:
    """A descriptor of a new network namespace."""
    made = []

    def work() -> None:
        if LIBC.unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "unshare")
        for of in () if ipv6 else ("all", "default"):
            path = Path(f"/proc/sys/net/ipv6/conf/{of}/disable_ipv6")
            if path.exists():
                path.write_text("1")
        made.append(os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC))

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    return made[0]


def named_netns(name: str) -> None:
    """A new network namespace without IPv6, as `ip netns add` makes one."""
    netns, path = new_netns(ipv6=False), Path("/run/netns", name)
    path.touch()
    if LIBC.mount(f"/proc/self/fd/{netns}".encode(), bytes(path), None, MS_BIND, None):
        raise OSError(ctypes.get_errno(), "mount")
    os.close(netns)


def ports(bridge: str) -> int:
    """How many ports a bridge has."""
    return len(os.listdir(f"/sys/class/net/{bridge}/brif"))


def settle(bridge: str, wanted: int = 0) -> None:
    """Waits until a bridge has no more ports than that: the kernel removes those of
    namespaces that are gone in its own time."""
    end = time.monotonic() + 60
    while ports(bridge) > wanted:
        if time.monotonic() > end:
            fail(f"{bridge} still has {ports(bridge)} ports")
        time.sleep(0.01)
