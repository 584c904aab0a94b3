"""What the programs have in common at both ends: the rows asked for, and what is told."""

import argparse
import json
import statistics
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

NO_SLOWER = 1.05  # the bound of a ratio of two medians that should be equal: the rest is noise

Summary = dict[str, float]
Goal = dict[str, Any]
# Lines for people, and the goals that decide the exit status.
Result = tuple[list[str], list[Goal]]


def arguments(*own: str) -> argparse.Namespace:
    """The options that scripts/bench gives to every program, and a program's `own`."""
    parser = argparse.ArgumentParser()
    for name in ("bin", "dir", "out", *own):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--beside")
    parser.add_argument("only", nargs="*")
    return parser.parse_args()


def asked(row: str, only: Sequence[str]) -> bool:
    """Whether a row is wanted: one of these words is in its name, or there are none."""
    return not only or any(word in row for word in only)


def summary(samples: Iterable[float]) -> Summary:
    """What is said of one row's samples."""
    ordered = sorted(samples)
    return {
        "n": len(ordered),
        "min": ordered[0],
        "median": statistics.median(ordered),
        "p90": ordered[int(len(ordered) * 0.9)],
    }


def goal(text: str, reached: float, sign: str, bound: float, key: str = "reached") -> Goal:
    """One goal: what it says, what was reached, the bound, and if it holds."""
    holds = {"≤": reached <= bound, "≥": reached >= bound, "<": reached < bound}[sign]
    return {"goal": text, key: reached, "bound": f"{sign} {bound:g}", "pass": holds}


def ratio_of(row: str, samples: dict[str, list[float]], bound: tuple[str, float]) -> Result:
    """The ratio is the median of each round's own, because the machine's speed drifts."""
    ratios = sorted(own / peer for own, peer in zip(*samples.values(), strict=True))
    ratio = statistics.median(ratios)
    medians = "  ".join(f"{one:<7} {statistics.median(samples[one]):8.1f}" for one in samples)
    line = (
        f"{row:<28} {medians}  {ratio:.2f} "
        f"({ratios[0]:.2f} to {ratios[-1]:.2f}; goal {bound[0]} {bound[1]:.2f})"
    )
    print(f"measured: {row}", file=sys.stderr)
    return [line], [goal(f"{row}: {' ÷ '.join(samples)}", ratio, *bound)]


def publish(text: str, out: str, path: str | Path, told: object) -> None:
    """Prints the text and writes it to `out`, and what it was made of to `path`."""
    Path(path).write_text(json.dumps(told, indent=1, ensure_ascii=False), encoding="utf-8")
    Path(out).write_text(text, encoding="utf-8")
    print(text, end="")


def conclude(results: Sequence[Result], out: str, path: str) -> None:
    """Publishes the results, and ends the program with status 1 if a goal is missed."""
    text = "".join(f"{line}\n" for lines, _ in results for line in lines)
    reached = [one for _, goals in results for one in goals]
    publish(text, out, path, reached)
    sys.exit(not all(one["pass"] for one in reached))
