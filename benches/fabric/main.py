"""The cost of a fabric: first answers, and many hosts. See scripts/bench."""

import argparse
import sys
from collections.abc import Callable
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
from many import many
from report import Result, asked, conclude
from run import sh
from swarm import beside_swarm


def main() -> None:
    parser = argparse.ArgumentParser()
    for name in ("bin", "dir", "rounds", "hosts", "out"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--beside")
    parser.add_argument("only", nargs="*")
    args = parser.parse_args()
    directory, rounds = Path(args.dir, "fabric"), int(args.rounds)
    sh("ip link set lo up; sysctl -qw net.ipv4.ip_forward=1")
    rows: dict[str, Callable[[], Result]] = {
        "swarm": lambda: beside_swarm(args.bin, args.beside, rounds),
        "many": lambda: many(args.bin, directory, int(args.hosts)),
    }
    results = [row() for name, row in rows.items() if asked(name, args.only)]
    conclude(results, args.out, f"{args.dir}/fabric.json")


if __name__ == "__main__":
    main()
