"""The test runner behind scripts/test.

`cargo test` runs one suite at a time, with as many tests as there are processors, and most of these
tests only wait. cargo-nextest does better, but neither rustup nor apt can install it.
"""

import argparse
import os
import signal
import sys
from collections.abc import Iterable
from pathlib import Path

import guests
import pool
import results
from plan import Plan
from results import Result, Status
from selection import Shard, select

# tests/plan.toml explains slots. Beyond four processors, tests only wait for the kernel's locks.
SLOTS = 6 * min(len(os.sched_getaffinity(0)), 4) + 1


def record(table: Path, new: Iterable[Result]) -> None:
    with table.open("a", buffering=1) as file:
        for result in new:
            print(result, file=file)


def leave_out(table: Path, names: Iterable[str]) -> None:
    record(table, (Result(Status.LEFT_OUT, 0, name) for name in names))


def run(options: argparse.Namespace) -> None:
    plan = Plan.parse(options.plan.read_text())
    tests = select(options.built, plan, options.filters, options.shard)
    leave_out(options.results, (it.name for it in tests if plan.size(it.name) not in options.sizes))

    chosen = [it for it in tests if plan.size(it.name) in options.sizes and not it.linux]
    record(options.results, pool.run(chosen, plan, pool.Limits(SLOTS, options.retry)))


def run_in_guests(options: argparse.Namespace) -> None:
    plan = Plan.parse(options.plan.read_text())
    tests = select(options.built, plan, options.filters, options.shard)
    table = results.latest(options.results.read_text().splitlines())
    lacking = {it.name for it in table if it.status == Status.NO_FEATURE}
    if "all" not in options.sizes:
        costly = {name for name in lacking if name.startswith(plan.costly_in_guests)}
        leave_out(options.results, costly)
        lacking -= costly

    repeats = {it.name for it in tests if it.linux and plan.size(it.name) in options.sizes}
    if options.share:
        chosen = [it for it in tests if it.name in lacking or it.name in repeats]
        ran = guests.run(chosen, plan, options.retry, options.sizes, options.share)
        record(options.results, ran)
    else:
        leave_out(options.results, repeats)


def report(options: argparse.Namespace) -> None:
    table = results.latest(options.results.read_text().splitlines())
    lines, has_passed = results.summary(table, options.strict)
    print(*lines, sep="\n")
    sys.exit(0 if has_passed else 1)


def main() -> None:
    # The tests end with the PID namespace that scripts/test has made.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    # Under nohup, the tests would inherit an ignored signal. A handler is not inherited.
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--results", type=Path, required=True, help="the table of results")
    parser.add_argument("--shard", type=Shard.parse, default=Shard(), metavar="K/N")
    commands = parser.add_subparsers(required=True)

    choice = argparse.ArgumentParser(add_help=False)
    choice.add_argument("--plan", type=Path, required=True)
    choice.add_argument("--built", type=Path, required=True, help="cargo's JSON messages")
    choice.add_argument("--sizes", type=str.split, required=True)
    choice.add_argument("--retry", action="store_true", help="repeat a failed test once")
    choice.add_argument("filters", nargs="*", help="parts of tests' names")

    command = commands.add_parser("run", parents=[choice], help="run tests under this kernel")
    command.set_defaults(work=run)

    command = commands.add_parser("guests", parents=[choice], help="run the rest under others")
    command.set_defaults(work=run_in_guests)
    command.add_argument("--share", type=Path, help="where guests can write; without it, none runs")

    command = commands.add_parser("in-guest", help="what `guests` runs in each machine")
    command.set_defaults(work=lambda options: guests.work(options.results))

    command = commands.add_parser("in-shard", help="print whether the shard has this name")
    command.set_defaults(work=lambda options: print(options.shard.has(options.name)))
    command.add_argument("name")

    command = commands.add_parser("report", help="sum the table up, and fail if a test has")
    command.set_defaults(work=report)
    command.add_argument("--strict", action="store_true", help="a test that cannot run fails")

    options = parser.parse_args()
    options.work(options)


if __name__ == "__main__":
    main()
