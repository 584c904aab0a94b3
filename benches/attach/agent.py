"""netpipe's agent as a process: what it tells, and what it costs."""

import json
import queue
import subprocess
import threading
import time
from pathlib import Path

from run import fail

PATIENCE = 120  # seconds for an event


class Agent:
    """It runs within a `with`."""

    def __init__(self, command: list[str]) -> None:
        self.process = subprocess.Popen([*command, "--json"], stdout=subprocess.PIPE, text=True)
        self.lines: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self) -> None:
        for line in self.process.stdout or ():
            self.lines.put(line)

    def __enter__(self) -> "Agent":
        return self

    def __exit__(self, *_: object) -> None:
        self.process.terminate()
        self.process.wait()

    def awaits(self, event: str, target: str | None = None) -> None:
        """Reads on until such an event."""
        while True:
            try:
                told = json.loads(self.lines.get(timeout=PATIENCE))
            except queue.Empty:
                fail(f"the agent has told no `{event}` of {target}")
            if (told.get("event"), told.get("target")) == (event, target):
                return

    def repair(self, netns: str) -> float:
        """Deletes a namespace's link; the milliseconds from the start of `ip` until it is back."""
        begin = time.perf_counter()
        with subprocess.Popen(["ip", "-n", netns, "link", "del", "eth1"]):
            self.awaits("repaired", f"netns:{netns}")
            return (time.perf_counter() - begin) * 1000

    def memory(self) -> float:
        return read_memory(self.process.pid)

    def sleeps(self) -> dict[str, int]:
        """How often each of its threads has gone to sleep, except the watchdog's."""
        counts = {}
        for task in Path(f"/proc/{self.process.pid}/task").iterdir():
            try:
                if (task / "comm").read_text() != "watchdog\n":
                    counts[task.name] = field(task / "status", "voluntary_ctxt_switches")
            except (FileNotFoundError, ProcessLookupError):
                continue  # it has just ended
        return counts

    def woken_since(self, before: dict[str, int]) -> int:
        """The wake-ups since `sleeps`. A thread takes its count with it when it ends, so it counts
        as the one wake-up that it needed for that."""
        now = self.sleeps()
        ended = len(before.keys() - now.keys())
        return ended + sum(count - before.get(thread, 0) for thread, count in now.items())


def read_memory(agent: int) -> float:
    """The resident MB of an agent and its DNS server, which share the program's pages."""
    command = ["pgrep", "-P", str(agent), "-f", "dns-server"]
    servers = subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()
    private = sum(field(Path(f"/proc/{pid}/status"), "RssAnon") for pid in servers)
    return (field(Path(f"/proc/{agent}/status"), "VmRSS") + private) / 1024


def field(status: Path, name: str) -> int:
    """A number of a file such as /proc/PID/status."""
    lines = status.read_text().splitlines()
    return int(next(line for line in lines if line.startswith(f"{name}:")).split()[1])
