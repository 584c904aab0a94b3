"""Runs the rows in turn, round by round, and compares. See scripts/bench."""

import argparse
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence

import rows
from report import NO_SLOWER, Goal, Summary, arguments, asked, goal, publish, summary
from run import PAUSE

HEAVY = (rows.Many, rows.Apply, rows.Detach)  # seconds a round: every tenth round is enough
GOALS = [  # what it says, row, what divides it, at most or at least, bound
    (
        "attach ÷ that of the older build",
        "netpipe attach",
        "netpipe attach (older)",
        "≤",
        NO_SLOWER,
    ),
    ("attach, less one fdatasync, ÷ floor", "attach alone", "floor attach", "≤", 1.5),
    ("CNI bridge ADD ÷ attach", "CNI bridge ADD", "netpipe attach", "≥", 5),
    ("CNI bridge ADD (example) ÷ attach", "CNI bridge ADD (example)", "netpipe attach", "≥", 5),
    ("docker connect (API) ÷ attach", "docker connect (API)", "netpipe attach", "≥", 8),
    ("ip, four commands ÷ attach", "ip, four commands", "netpipe attach", "≥", 3),
    (
        "1000 by one process ÷ raw netlink",
        "netpipe, 1000 by one process",
        "floor, 1000 by one process",
        "≤",
        1.3,
    ),
    (
        "floor ÷ apply of 1000",
        "floor, 1000 for apply, each",
        "netpipe apply of 1000, each",
        "≥",
        0.7,
    ),
    ("apply of 1000, unchanged, ms", "netpipe apply of 1000, unchanged", "1 ms", "≤", 300),
    ("detach of 64, ms each", "netpipe detach of 64, each", "1 ms", "≤", 5),
]


def prepare(args: argparse.Namespace) -> list[rows.Tool]:
    """The bridges, the store, and what is to be measured in one round."""
    shutil.rmtree(f"{args.dir}/cni", ignore_errors=True)
    for bridge in (rows.BRIDGE, rows.MANY):
        subprocess.run(["ip", "link", "add", bridge, "type", "bridge"], check=True)
        subprocess.run(["ip", "link", "set", bridge, "up"], check=True)
    bench = rows.Bench(args.dir)
    first, *others = args.bin.split(",")
    builds = [rows.Netpipe(bench, first)]
    builds += [rows.Netpipe(bench, other, f" ({os.path.basename(other)})") for other in others]
    if args.beside:
        builds.append(rows.Netpipe(bench, args.beside, " (older)"))
    tools: list[rows.Tool] = [rows.Floor(bench), rows.InTurn(builds)]
    makers: dict[str, Callable[[], rows.Tool]] = {
        "cni": lambda: rows.Cni(bench),
        "cni example": lambda: rows.Cni(bench, " (example)", rows.Cni.EXAMPLE),
        "docker": lambda: rows.Docker(bench),
        "ip": lambda: rows.Iproute(bench),
        "many": lambda: rows.Many(bench, args.many),
        "apply": lambda: rows.Apply(bench, first),
        "detach64": lambda: rows.Detach(bench, first),
    }
    if pipework := os.environ.get("PIPEWORK"):
        makers["pipework"] = lambda: rows.Pipework(bench, pipework)
    tools += [make() for name, make in makers.items() if asked(name, args.only)]
    for build in builds:
        build.add_resident()
    return tools


def measure(tools: Sequence[rows.Tool], rounds: int) -> dict[str, Summary]:
    """Samples by row. The first round warms up and does not count."""
    samples: dict[str, list[float]] = {}
    for i in range(rounds + 1):
        for tool in tools:
            if isinstance(tool, HEAVY) and i % max(rounds // 4, 1) != 1:
                continue
            time.sleep(PAUSE)
            for row, spent in tool.go(i).items():
                if i:
                    samples.setdefault(row, []).append(spent)
        if sys.stderr.isatty():
            print(f"\rround {i}/{rounds} ", end="", file=sys.stderr, flush=True)
    return {row: summary(values) for row, values in samples.items()}


def goals(measured: dict[str, Summary]) -> Iterator[Goal]:
    """What became of those goals whose rows were measured."""
    ms = {row: said["median"] for row, said in measured.items()}
    ms |= {"1 ms": 1, "attach alone": ms["netpipe attach"] - ms["fdatasync"]}
    for text, over, under, sign, bound in GOALS:
        if {over, under} <= ms.keys():
            yield goal(text, ms[over] / ms[under], sign, bound, "ratio")


def table(measured: dict[str, Summary], reached: Sequence[Goal]) -> str:
    """The results for people."""
    floor = measured["floor attach"]["median"]
    lines = [
        f"{'milliseconds, whole processes':34} {'median':>9} {'min':>9} {'p90':>9}"
        f" {'÷ floor':>8} {'n':>4}"
    ]
    for row, said in measured.items():
        lines.append(
            f"{row:34} {said['median']:9.2f} {said['min']:9.2f} {said['p90']:9.2f}"
            f" {said['median'] / floor:8.2f} {said['n']:4}"
        )
    lines += ["", f"{'goal':46} {'reached':>8}  bound"]
    for said in reached:
        verdict = "pass" if said["pass"] else "FAIL"
        lines.append(f"{said['goal']:46} {said['ratio']:8.2f}  {said['bound']:6} {verdict}")
    return "\n".join(lines) + "\n"


def main() -> None:
    args = arguments("many")
    measured = measure(prepare(args), args.rounds)
    reached = list(goals(measured))
    told = {
        "kernel": os.uname().release,
        "cpus": os.cpu_count(),
        "milliseconds": measured,
        "goals": reached,
    }
    publish(table(measured, reached), args.out, f"{args.dir}/attach.json", told)


if __name__ == "__main__":
    main()
