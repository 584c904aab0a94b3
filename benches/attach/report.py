"""What the programs have in common at both ends: the rows asked for, and what is told."""

import argparse
import dataclasses
import json
import statistics
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

# The share by which two runs of one build may differ.
AMOUNT_NOISE = 0.1  # memory, bytes, and a ratio of times that were measured in turn
TIME_NOISE = 0.25  # a time on its own, because the machine's speed drifts

Sign = Literal["≤", "≥"]
Summary = dict[str, float]


@dataclasses.dataclass(frozen=True)
class Figure:
    """One row's result in one run of one build. benches/verdict judges it."""

    name: str
    value: float
    goal: float | None = None
    sign: Sign = "≤"  # "≥" if more is better
    noise: float = AMOUNT_NOISE
    slack: float = 0  # further noise in the value's unit, for a value that may be near zero
    is_invariant: bool = False  # a missed goal is a fault, whatever the last release did


# Details for people, and the figures.
Result = tuple[list[str], list[Figure]]


def arguments(*own: str) -> argparse.Namespace:
    """The options that scripts/bench gives to every program, and a program's `own`."""
    parser = argparse.ArgumentParser()
    for name in ("bin", "dir", "out", *own):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--rounds", type=int, required=True)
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


def duration(name: str, value: float, goal: float | None = None, slack: float = 0) -> Figure:
    return Figure(name, value, goal, noise=TIME_NOISE, slack=slack)


def ratio_of(
    row: str, samples: dict[str, list[float]], goal: float | None, sign: Sign = "≤"
) -> Result:
    """The ratio is the median of each round's own, because the machine's speed drifts."""
    ratios = sorted(own / peer for own, peer in zip(*samples.values(), strict=True))
    ratio = statistics.median(ratios)
    medians = "  ".join(f"{one:<7} {statistics.median(samples[one]):8.1f}" for one in samples)
    line = f"{row:<28} {medians}  {ratio:.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
    print(f"measured: {row}", file=sys.stderr)
    return [line], [Figure(f"{row}: {' ÷ '.join(samples)}", ratio, goal, sign)]


def growth_of(row: str, samples: dict[str, list[float]], most_growth: float) -> Result:
    """The times of a large case and of a small one, in that order. Their ratio only sets the goal:
    it would not show that both got slower, and would take a faster small case for a loss."""
    lines, _ = ratio_of(row, samples, most_growth)
    large, small = (duration(f"{row}: {one}", statistics.median(samples[one])) for one in samples)
    return lines, [dataclasses.replace(large, goal=small.value * most_growth), small]


def write_results(results: Sequence[Result], path: str) -> None:
    told = {
        "lines": [line for lines, _ in results for line in lines],
        "figures": [dataclasses.asdict(one) for _, figures in results for one in figures],
    }
    Path(path).write_text(json.dumps(told), encoding="utf-8")


def read_results(path: Path) -> Result:
    told = json.loads(path.read_text(encoding="utf-8"))
    return told["lines"], [Figure(**one) for one in told["figures"]]
