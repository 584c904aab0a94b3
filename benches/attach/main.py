"""Runs the rows in turn, round by round, and compares. See scripts/bench."""

import argparse
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence

import rows
from report import Figure, Sign, Summary, arguments, asked, duration, summary, write_results
from run import PAUSE

HEAVY = (rows.Many, rows.Apply, rows.Detach)  # seconds a round: every tenth round is enough
RATIOS: list[tuple[str, str, str, Sign, float | None]] = [  # name, row, divisor, sign, goal
    ("attach, less one fdatasync, ÷ floor", "attach alone", "floor attach", "≤", 1.5),
    ("detach ÷ floor", "netpipe detach", "floor detach", "≤", None),
    ("CNI bridge ADD ÷ attach", "CNI bridge ADD", "netpipe attach", "≥", 5),
    ("CNI bridge ADD (example) ÷ attach", "CNI bridge ADD (example)", "netpipe attach", "≥", 5),
    ("docker connect (API) ÷ attach", "docker connect (API)", "netpipe attach", "≥", 6),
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
]
TIMES = {  # the goals in ms, by row
    "netpipe --version": None,
    "netpipe attach": None,
    "netpipe apply of 1000, unchanged": 300,
    "netpipe apply --prune of 1000, each": None,
    "netpipe detach of 64, each": 5,
}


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
    tools: list[rows.Tool] = [rows.Floor(bench), rows.InTurn(builds)]
    makers: dict[str, Callable[[], rows.Tool]] = {
        "cni": lambda: rows.Cni(bench),
        "cni example": lambda: rows.Cni(bench, " (example)", rows.Cni.EXAMPLE),
        "docker": lambda: rows.Docker(bench),
        "ip": lambda: rows.Iproute(bench),
        "apply": lambda: rows.Apply(bench, first),
        "detach64": lambda: rows.Detach(bench, first),
    }
    # benches/many.rs has a build's library in it, so each build needs its own.
    if os.path.isfile(many := f"{os.path.dirname(first)}/many"):
        makers["many"] = lambda: rows.Many(bench, many)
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
            if isinstance(tool, HEAVY) and (i == 0 or (i - 1) % max(rounds // 4, 1)):
                continue
            time.sleep(PAUSE)
            for row, spent in tool.go(i).items():
                if i:
                    samples.setdefault(row, []).append(spent)
        if sys.stderr.isatty():
            print(f"\rround {i}/{rounds} ", end="", file=sys.stderr, flush=True)
    return {row: summary(values) for row, values in samples.items()}


def figures(measured: dict[str, Summary]) -> Iterator[Figure]:
    """The figures of those rows that were measured."""
    ms = {row: said["median"] for row, said in measured.items()}
    ms["attach alone"] = ms["netpipe attach"] - ms["fdatasync"]
    for name, over, under, sign, goal in RATIOS:
        if {over, under} <= ms.keys():
            yield Figure(name, ms[over] / ms[under], goal, sign)
    for row, goal in TIMES.items():
        if row in ms:
            yield duration(f"{row}, ms", ms[row], goal)


def table(measured: dict[str, Summary]) -> list[str]:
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
    return lines


def main() -> None:
    args = arguments()
    measured = measure(prepare(args), args.rounds)
    write_results([(table(measured), list(figures(measured)))], args.out)


if __name__ == "__main__":
    main()
