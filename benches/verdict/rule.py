"""The one rule of all benchmarks: a row fails against the last release, never against its goal."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from report import Figure, Sign

# The figures of one run of a benchmark with one build.
Run = Sequence[Figure]


@dataclass(frozen=True)
class Row:
    """Its numbers are the medians of the runs."""

    name: str
    value: float
    release: float | None
    verdict: Literal["ok", "FAIL"] | None  # None: the release has no such figure
    sign: Sign
    goal: float | None
    is_met: bool | None
    is_invariant: bool


def worse_by(sign: Sign, value: float, other: float) -> float:
    return value - other if sign == "≤" else other - value


def is_loss(own: Figure, release: Figure) -> bool:
    noise = own.noise * abs(release.value) + own.slack
    return worse_by(own.sign, own.value, release.value) > noise


def judge_row(own: Sequence[Figure], release: Sequence[Figure]) -> Row:
    """A row fails if each of its runs is a loss against each of the release's. So one disturbed
    run cannot fail it. An invariant fails if any run breaks it."""
    first = own[0]
    values = [one.value for one in own]
    worst = max(values) if first.sign == "≤" else min(values)
    value = worst if first.is_invariant else statistics.median(values)
    # A goal that is a multiple of another measurement differs between runs.
    goals = [one.goal for one in own if one.goal is not None]
    goal = statistics.median(goals) if goals else None
    is_met = None if goal is None else worse_by(first.sign, value, goal) <= 0

    verdict: Literal["ok", "FAIL"] | None = None
    if first.is_invariant:
        verdict = "ok" if is_met else "FAIL"
    elif release:
        verdict = "FAIL" if all(is_loss(one, old) for one in own for old in release) else "ok"

    released = statistics.median(one.value for one in release) if release else None
    return Row(first.name, value, released, verdict, first.sign, goal, is_met, first.is_invariant)


def judge(own: Sequence[Run], release: Sequence[Run]) -> list[Row]:
    def named(name: str, runs: Sequence[Run]) -> list[Figure]:
        return [figure for run in runs for figure in run if figure.name == name]

    return [judge_row(named(one.name, own), named(one.name, release)) for one in own[0]]


def may_be_noise(rows: Sequence[Row]) -> bool:
    """Whether more runs could change a verdict. They can only turn a loss into `ok`."""
    return any(row.verdict == "FAIL" and not row.is_invariant for row in rows)
