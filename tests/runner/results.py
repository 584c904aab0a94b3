"""The table of results, to which each stage of scripts/test adds lines, and its summary."""

from collections import Counter, defaultdict
from dataclasses import dataclass
from enum import StrEnum
from typing import Self


class Status(StrEnum):
    PASSED = "passed"
    FLAKY = "flaky"  # passed at the second attempt
    FAILED = "failed"
    NO_FEATURE = "no-feature"  # the detail names what the kernel lacks
    HAS_FEATURE = "has-feature"  # the test is about a kernel without what the detail names
    NO_DOWNLOAD = "no-download"  # the detail names the variable
    NOT_REPEATED = "not-repeated"  # the detail names what the guest lacks
    LEFT_OUT = "left-out"


@dataclass(frozen=True)
class Result:
    status: Status
    seconds: float
    name: str
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.status}\t{self.seconds:.1f}\t{self.name}\t{self.detail}"

    @classmethod
    def parse(cls, line: str) -> Self:
        status, seconds, name, detail = line.split("\t")
        return cls(Status(status), float(seconds), name, detail)


def judge(name: str, seconds: float, succeeded: bool, lacks: str) -> Result:
    """`lacks` has the lines that the test has written with `checkout::record_skip_reason`."""
    pairs = [line.split(" ", 1) for line in lacks.splitlines()]
    variables = sorted({what for subject, what in pairs if subject == "variable"})
    if variables:
        return Result(Status.NO_DOWNLOAD, seconds, name, " ".join(variables))
    if not succeeded:
        return Result(Status.FAILED, seconds, name)
    features = " ".join(sorted({what for _, what in pairs}))
    if any(subject == "absence" for subject, _ in pairs):
        # The other kernels have these features too, so no second run would help.
        return Result(Status.HAS_FEATURE, seconds, name, features)
    return Result(Status.NO_FEATURE if features else Status.PASSED, seconds, name, features)


def latest(lines: list[str]) -> list[Result]:
    """Each test's last result, which may be from another kernel. A failure is never replaced."""
    results: dict[str, Result] = {}
    for result in map(Result.parse, lines):
        earlier = results.get(result.name)
        if earlier is None or earlier.status != Status.FAILED:
            results[result.name] = result
    return list(results.values())


def folder(name: str) -> str:
    parts = name.split("::")
    return "::".join(parts[: 2 if parts[0] == "it" else 1])


def summary(results: list[Result], strict: bool) -> tuple[list[str], bool]:
    """The closing lines of a run, and whether it has passed."""
    having: defaultdict[Status, list[Result]] = defaultdict(list)
    for result in sorted(results, key=lambda result: result.name):
        having[result.status].append(result)
    passed = having[Status.PASSED] + having[Status.FLAKY]
    not_run = having[Status.NO_FEATURE] + having[Status.NO_DOWNLOAD]
    failed = having[Status.FAILED] + (not_run if strict else [])
    slowest = sorted(passed, key=lambda result: -result.seconds)[:10]
    left_out = Counter(folder(result.name) for result in having[Status.LEFT_OUT])
    sections = {
        "The slowest tests": [f"{it.seconds:5.0f} s  {it.name}" for it in slowest],
        "Left out; `scripts/test --all` runs them": [
            f"{count:5}  in {name}" for name, count in left_out.items()
        ],
        "Not run, because the kernel lacks a feature": [
            f"{it.name} ({it.detail})" for it in having[Status.NO_FEATURE]
        ],
        "Not run, because they need a kernel without a feature": [
            f"{it.name} ({it.detail})" for it in having[Status.HAS_FEATURE]
        ],
        "Not repeated, because the guest lacks something": [
            f"{it.name} ({it.detail})" for it in having[Status.NOT_REPEATED]
        ],
        "Not run, because a download is missing": [
            f"{it.name} ({it.detail})" for it in having[Status.NO_DOWNLOAD]
        ],
        "FLAKY: failed, then passed": [it.name for it in having[Status.FLAKY]],
        "FAILED": [f"{it.name} ({it.detail})" if it.detail else it.name for it in failed],
    }
    lines = []
    for title, rows in sections.items():
        if rows:
            lines += [f"{title}:", *(f"  {row}" for row in rows)]
    skipped = len(results) - len(passed) - len(failed)
    lines.append(f"{len(passed)} passed, {len(failed)} failed, {skipped} skipped")
    return lines, not failed and bool(passed)
