"""Compares the paths of a row, whose costs were measured in the same rounds."""

import operator
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence

from lab import Way
from report import Figure

NOISE = 0.03  # twice the difference between twins

# The microseconds that each path has cost in each round.
Costs = Mapping[Way, Sequence[float]]


def paired(
    compare: Callable[[float, float], float], left: Sequence[float], right: Sequence[float]
) -> float:
    """The median of each round's own result, because the machine's speed drifts."""
    return statistics.median(map(compare, left, right))


def rate(costs: Costs, way: Way, other: str = "") -> float:
    """A path's rate divided by that of the path with this label, or else by the peer's."""
    peer = next(one for one in costs if other in ("", one.label))
    return paired(operator.truediv, costs[peer], costs[way])


def cell(costs: Costs, way: Way) -> str:
    peer = next(iter(costs))
    if way == peer:
        return f"{statistics.median(costs[way]):7.1f} µs".ljust(23)
    more = paired(operator.sub, costs[way], costs[peer])
    of_base = f"({rate(costs, way, way.base):.3f})" if way.base else ""
    return f"{more:+7.1f} {rate(costs, way):.3f} {of_base}".ljust(23)


def table(title: str, columns: Mapping[str, Costs]) -> list[str]:
    lines = [f"{title:<34}" + "".join(f"{name:>10}".ljust(23) for name in columns)]
    for way in next(iter(columns.values())):
        lines.append(f"  {way.label:<32}" + "".join(cell(one, way) for one in columns.values()))
    return [line.rstrip() for line in lines]


def figures(title: str, costs: Costs, goals: Mapping[str, float]) -> Iterator[Figure]:
    """Each path's rate divided by the peer's. `goals` are by label, and are shares of the plain
    path's rate for a path that has one."""
    _, *ways = costs
    rates = {way.label: rate(costs, way) for way in ways}
    for way in ways:
        goal = goals.get(way.label)
        if goal and way.base:
            goal *= rates[way.base]
        if not way.label.endswith("a twin"):
            yield Figure(f"{title}: {way.label}", rates[way.label], goal, "≥", NOISE)


LEGEND = [
    "Each path has the microseconds that it costs more than the peer, and its rate divided by the",
    "peer's. In parentheses, the rate is divided by the plain path's. A twin shows the error.",
]
