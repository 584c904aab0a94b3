"""Scripts that take turns on a host, timed by the shell that runs them."""

import contextlib
import functools
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from hosts import Host
from report import Result, growth_of, ratio_of
from run import fail, in_turn

# Goals, as a ratio of two times.
TWICE_AS_FAST = 0.5
MOST_GROWTH = 12  # for ten times the objects

# The router between the hosts has every address of this /24.
FAR_PREFIX = "198.19.255"


class Shell:
    """Bash on a host. Its clock starts when it is there, so entering the host costs nothing."""

    def __init__(self, enter: Sequence[str], directory: str) -> None:
        self.enter, self.directory = enter, directory

    def run(self, script: str) -> str:
        """The output of a script that has to succeed."""
        # A daemon that the script starts would keep a pipe open.
        with tempfile.TemporaryFile("w+", errors="replace") as log:
            whole = f"cd {self.directory}\n{{ {script}\n}} </dev/null"
            command = [*self.enter, "bash", "-e"]
            done = subprocess.run(command, input=whole, stdout=log, stderr=log, text=True)
            log.seek(0)
            if done.returncode:
                fail(f"{script[:300]}: status {done.returncode}: {log.read()[-2000:]}")
            return log.read()

    def time(self, script: str) -> float:
        """The milliseconds of a script."""
        now = "${EPOCHREALTIME/[.,]/}"
        said = self.run(f"begin={now}\n{script}\necho took $(({now} - begin))")
        return int(said.rpartition("took ")[2].split()[0]) / 1000

    def write(self, name: str, text: str) -> None:
        self.run(f"cat >{name} <<'END'\n{text}\nEND")


def shell_on(host: Host) -> Shell:
    return Shell(host.command[:-1], str(host.log.parent))


@contextlib.contextmanager
def single_host(
    program: str, directory: Path, number: int, variables: Sequence[str] = ()
) -> Iterator[Host]:
    """A host with its agent, outside any fabric."""
    (directory / str(number)).mkdir()
    host = Host(program, directory / str(number), number, variables)
    try:
        yield host
    finally:
        host.end()


def at_once(commands: Iterable[str]) -> str:
    """A script that fails if one of the commands does."""
    starts = "".join(f"{{ {command}; }} & started+=($!)\n" for command in commands)
    return f'started=()\n{starts}for job in "${{started[@]}}"; do wait "$job"; done'


@dataclass(frozen=True)
class Row:
    """A job in two ways. Without a name, it only prepares or cleans up."""

    name: str
    first: str
    second: str
    goal: float | None = None  # the first one's time divided by the second's, at most


Samples = dict[str, list[float]]


def take_turns(
    rounds: int, sides: dict[str, Shell], rows: Sequence[Row]
) -> Iterator[tuple[Row, Samples]]:
    """A round runs all first scripts, and then all second ones. Each side leaves its host as it
    found it."""

    def measure(shell: Shell, script: str, _: int) -> float:
        return shell.time(script)

    steps: dict[str, Callable[[int], float]] = {}
    scripts = [row.first for row in rows], [row.second for row in rows]
    for (side, shell), own in zip(sides.items(), scripts, strict=True):
        for nth, script in enumerate(own):
            steps[f"{side} {nth}"] = functools.partial(measure, shell, script)

    samples = in_turn(rounds, steps)
    for nth, row in enumerate(rows):
        if row.name:
            yield row, {side: samples[f"{side} {nth}"] for side in sides}


def compare(rounds: int, shell: Shell, sides: tuple[str, str], *rows: Row) -> list[Result]:
    turns = take_turns(rounds, dict.fromkeys(sides, shell), rows)
    return [ratio_of(row.name, samples, row.goal) for row, samples in turns]


def compare_sizes(rounds: int, sides: dict[str, Shell], *rows: Row) -> list[Result]:
    """The first side has ten times the objects of the second."""
    turns = take_turns(rounds, sides, rows)
    return [growth_of(row.name, samples, row.goal or MOST_GROWTH) for row, samples in turns]


def on_both(group: str, scripts: dict[str, str]) -> list[Row]:
    """Rows whose script is the same for both sizes."""
    return [Row(name and f"{group}, {name}", script, script) for name, script in scripts.items()]


def complete(line: str) -> str:
    """What bash runs for Tab at the end of `netpipe LINE`. It fails without a candidate."""
    words = ["netpipe", *line.split(" ")]
    variables = f"NETPIPE_COMPLETE=bash _CLAP_COMPLETE_INDEX={len(words) - 1}"
    return f"[[ $({variables} netpipe -- {' '.join(map(repr, words))}) ]]"


# Draws one screen, and quits.
TOP = "script -qec 'stty cols 120 rows 40; exec netpipe top' /dev/null <<<q"
