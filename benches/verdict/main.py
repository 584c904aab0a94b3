"""Runs a benchmark with this build and the last release in turn, and judges. See scripts/bench."""

import argparse
import dataclasses
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
from report import Result, read_results
from rule import Row, Run, judge, may_be_noise

MAX_RUNS = 3  # of each build
NOT_MEASURED = 2  # an exit status; 1 is that of a FAIL


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--bin", required=True)
    parser.add_argument("--beside", default="", help="the release's program")
    parser.add_argument("--out", type=Path, required=True, help="gets what is printed")
    parser.add_argument("--json", type=Path, required=True, help="gets the rows")
    parser.add_argument("--scratch", type=Path, required=True, help="a file for each run's results")
    parser.add_argument("command", nargs="+", help="the benchmark, without --bin and --out")
    return parser.parse_args()


def measure(args: argparse.Namespace, program: str, hint: str = "") -> Result:
    print(f"bench: measuring {program}", file=sys.stderr)
    args.scratch.unlink(missing_ok=True)
    if subprocess.run([*args.command, "--bin", program, "--out", args.scratch]).returncode:
        print(f"bench: cannot measure {program}{hint}", file=sys.stderr)
        sys.exit(NOT_MEASURED)

    result = read_results(args.scratch)
    args.scratch.unlink()
    return result


def number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def table(rows: Sequence[Row]) -> list[str]:
    width = max((len(row.name) for row in rows), default=0)
    lines = [f"{'':{width}} {'this build':>10} {'release':>10}  verdict  goal"]
    for row in rows:
        outcome = "invariant" if row.is_invariant else "met" if row.is_met else "missed"
        goal = "" if row.goal is None else f"{row.sign} {number(row.goal):7} {outcome}"
        figures = f"{number(row.value):>10} {number(row.release):>10}"
        lines.append(f"{row.name:{width}} {figures}  {row.verdict or '-':7}  {goal}".rstrip())
    return lines


def main() -> None:
    args = arguments()
    details, figures = measure(args, args.bin)
    # At once, for the other runs take long, and may fail.
    print(*details, sep="\n", flush=True)

    own: list[Run] = [figures]
    release: list[Run] = []
    hint = "\nhint: name only the rows that it supports, or pass --beside none"
    while args.beside:
        release.append(measure(args, args.beside, hint)[1])
        if len(own) == MAX_RUNS or not may_be_noise(judge(own, release)):
            break
        print("bench: a row has lost; repeating both runs to rule out noise", file=sys.stderr)
        own.append(measure(args, args.bin)[1])

    rows = judge(own, release)
    footer = f"release: {args.beside}; runs of each build: {len(own)}"
    if not args.beside:
        footer = "no release was measured, so only invariants can fail; --beside names one"
    verdicts = ["", *table(rows), "", footer]
    print(*verdicts, sep="\n")
    args.out.write_text("\n".join([*details, *verdicts, ""]), encoding="utf-8")
    told = {
        "kernel": os.uname().release,
        "cpus": os.cpu_count(),
        "rows": [dataclasses.asdict(row) for row in rows],
    }
    args.json.write_text(json.dumps(told, indent=1, ensure_ascii=False), encoding="utf-8")
    sys.exit(any(row.verdict == "FAIL" for row in rows))


if __name__ == "__main__":
    main()
