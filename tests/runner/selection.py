"""The tests in the built programs, and those of them that a run is about."""

import dataclasses
import hashlib
import json
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from plan import OLDER_KERNELS, Plan
from pool import Test


@dataclass(frozen=True)
class Shard:
    number: int = 1
    count: int = 1

    @classmethod
    def parse(cls, text: str) -> Self:
        number, count = map(int, text.split("/"))
        return cls(number, count)

    def has(self, name: str) -> bool:
        """A test stays in its shard when others come and go."""
        digest = hashlib.sha256(name.encode()).digest()
        return int.from_bytes(digest[:8]) % self.count == self.number - 1


def built_tests(messages: Path, plan: Plan) -> list[Test]:
    """The tests in the programs that cargo's JSON messages name; ignored ones only by the plan."""
    tests = []
    # Cargo passes on what a procedural macro prints.
    lines = [line for line in messages.read_text().splitlines() if line.startswith("{")]
    for message in map(json.loads, lines):
        if message.get("executable") and message["profile"]["test"]:
            program, directory = message["executable"], Path(message["manifest_path"]).parent
            ignored = listed(program, "--ignored")
            for path in listed(program):
                test = Test(message["target"]["name"], path, program, directory)
                if path not in ignored or test.name.startswith(plan.unignored):
                    tests.append(test)
    return tests


def listed(program: str, *options: str) -> list[str]:
    text = subprocess.check_output([program, "--list", "--format=terse", *options], text=True)
    return [line.removesuffix(": test") for line in text.splitlines() if line.endswith(": test")]


def select(messages: Path, plan: Plan, filters: list[str], shard: Shard) -> list[Test]:
    """The tests of all sizes and their repeats under older kernels, in the order of their start."""
    tests = built_tests(messages, plan)
    repeats = [dataclasses.replace(it, linux=linux) for linux in OLDER_KERNELS for it in tests]
    tests += [it for it in repeats if plan.names_repeat(it.name)]
    if unused := plan.unused([test.name for test in tests]):
        raise SystemExit(f"test: the plan names tests that do not exist: {', '.join(unused)}")

    tests = [it for it in tests if plan.size(it.name) != "never"]
    tests = [it for it in tests if any(part in it.name for part in filters or [""])]
    if not tests:
        raise SystemExit(f"test: no test has {' or '.join(filters)} in its name")
    tests = [it for it in tests if shard.has(it.name)]
    return sorted(tests, key=lambda it: (plan.position(it.plain_name), it.name))
