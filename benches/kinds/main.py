"""Each kind of link made by netpipe and by hand, in turn, and what it carries then. See
scripts/bench."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable

sys.path.insert(1, f"{sys.path[0]}/../attach")
from made import ROWS, Row
from report import TIME_NOISE, Figure, arguments, asked, summary, write_results
from run import fail, timed

NAMESPACES = ("c", "far", "peer")
SECONDS = 1  # of each transfer
Samples = dict[str, list[float]]


def sh(script: str) -> None:
    """Runs a script that has to succeed."""
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, check=False)
    if done.returncode:
        fail(f"{script}: {done.stderr}")


def within(name: str) -> list[str]:
    """What runs a program in a namespace."""
    return [] if name == "here" else ["ip", "netns", "exec", name]


class Scene:
    """The namespaces of one row; those of another one are made anew."""

    def __init__(self, row: Row, program: str) -> None:
        self.row, self.program = row, program
        self.state = tempfile.mkdtemp(prefix="netpipe-bench-")
        self.env = {**os.environ, "NETPIPE_STATE_DIR": self.state, "NETPIPE_HOST": "h1"}
        for name in NAMESPACES:
            sh(f"ip netns add {name}; ip -n {name} link set lo up")
        sh(
            "ip link add nic0 type veth peer name eth0 netns peer; ip link set nic0 up; "
            "ip -n peer link set eth0 up; ip -n peer address add 10.0.0.1/24 dev eth0"
        )

    def can(self) -> bool:
        """Whether the kernel has it."""
        probe = f"{self.row.probe} && {{ ip link del probe0 2>/dev/null || true; }}"
        return subprocess.run(["sh", "-c", probe], capture_output=True, check=False).returncode == 0

    def netpipe(self, args: list[str]) -> float:
        """Milliseconds that a command of netpipe takes."""
        return timed([self.program, *args], self.env, log=f"{self.state}/log")

    def hand(self, script: str) -> float:
        """Milliseconds that a script takes."""
        return timed(["/bin/sh", "-ec", script], self.env, log=f"{self.state}/log")

    def rate(self, seconds: float) -> float:
        """Gbit/s from the row's client to 10.0.0.1."""
        sh(self.row.prepare)
        server = subprocess.Popen(
            [*within(self.row.server), "iperf3", "-s", "-1", "--forceflush"],
            stdout=subprocess.PIPE,
            text=True,
        )
        while server.stdout and "listening" not in server.stdout.readline():
            pass
        done = subprocess.run(
            [*within(self.row.client), "iperf3", "-J", "-c", "10.0.0.1", "-t", str(seconds)],
            capture_output=True,
            text=True,
            check=False,
        )
        server.communicate()
        try:
            bits: float = json.loads(done.stdout)["end"]["sum_received"]["bits_per_second"]
        except KeyError:
            fail(f"iperf3: {done.stdout}")
        return bits / 1e9

    def close(self) -> None:
        """Ends it."""
        if self.row.close:
            sh(self.row.close)
        for name in NAMESPACES:
            sh(f"ip netns del {name}")
        for name in os.listdir("/sys/class/net"):
            subprocess.run(["ip", "link", "del", name], capture_output=True, check=False)
        shutil.rmtree(self.state)


def measure(scene: Scene, rounds: int, seconds: float) -> tuple[Samples, Samples]:
    """Samples of both ways, of making it and of what it carries."""
    row = scene.row
    ms: Samples = {"netpipe": [], "hand": []}
    rates: Samples = {"netpipe": [], "hand": []}
    if row.setup:
        sh(row.setup)
    ways: dict[str, tuple[Callable[[], float], Callable[[], object]]] = {
        "netpipe": (lambda: scene.netpipe(row.netpipe), lambda: scene.netpipe(row.undo_netpipe)),
        "hand": (lambda: scene.hand(row.hand), lambda: sh(row.undo_hand)),
    }
    for i in range(rounds + 1):
        for way, (make, undo) in ways.items():
            spent = make()
            if i:
                ms[way].append(spent)
            if i and row.dataplane and seconds and i <= 10:
                rates[way].append(scene.rate(seconds))
            undo()
    return ms, rates


def main() -> None:
    args = arguments()
    head = (
        f"{'kernel ' + os.uname().release:20} {'netpipe ms':>10} {'by hand ms':>10} {'times':>6}"
        f" {'Gbit/s':>8} {'by hand':>8} {'ratio':>6}"
    )
    lines, figures = [head], []
    for row in ROWS:
        if not asked(row.name, args.only):
            continue
        scene = Scene(row, args.bin)
        try:
            if not scene.can():
                line = f"{row.name:20} the kernel has none"
            else:
                ms, rates = measure(scene, args.rounds, SECONDS)
                own, hand = (summary(ms[way])["median"] for way in ("netpipe", "hand"))
                line = f"{row.name:20} {own:10.2f} {hand:10.2f} {hand / own:6.2f}"
                figures.append(Figure(f"{row.name}: time ÷ that by hand", own / hand))
                if rates["hand"]:
                    carried, other = (summary(rates[way])["median"] for way in ("netpipe", "hand"))
                    line += f" {carried:8.2f} {other:8.2f} {carried / other:6.2f}"
                    name = f"{row.name}: rate ÷ that by hand"
                    figures.append(Figure(name, carried / other, sign="≥", noise=TIME_NOISE))
        finally:
            scene.close()
        lines.append(line)
        print(f"measured: {row.name}", file=sys.stderr)
    write_results([(lines, figures)], args.out)


if __name__ == "__main__":
    main()
