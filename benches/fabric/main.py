"""The cost of a fabric: first answers, and many hosts. See scripts/bench."""

import sys
from collections.abc import Callable
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
from many import many
from report import Result, arguments, asked, write_results
from run import sh
from swarm import beside_swarm


def main() -> None:
    args = arguments("hosts")
    directory, rounds = Path(args.dir, "fabric"), args.rounds
    sh("ip link set lo up; sysctl -qw net.ipv4.ip_forward=1")
    rows: dict[str, Callable[[], Result]] = {
        "swarm": lambda: beside_swarm(args.bin, rounds),
        "many": lambda: many(args.bin, directory, int(args.hosts)),
    }
    results = [row() for name, row in rows.items() if asked(name, args.only)]
    write_results(results, args.out)


if __name__ == "__main__":
    main()
