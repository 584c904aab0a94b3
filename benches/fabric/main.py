"""The cost of a fabric: first answers, throughput, and many hosts. See scripts/bench."""

import argparse
import functools
import sys
from collections.abc import Callable
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
sys.path.insert(2, f"{sys.path[0]}/../tenants")
from hand import by_hand, joined_by_hand, sh
from hosts import address_of, fabric, plug
from many import many
from report import Result, asked, conclude, goal
from swarm import beside_swarm
from traffic import carried, medians

LEAST_THROUGHPUT = 0.95  # of the same design by hand


def throughput(program: str, directory: Path, rounds: int) -> Result:
    """Each of the two designs has two hosts behind the same router."""
    with fabric(program, directory, 2) as hosts:
        for joined, last in zip(hosts, (5, 6), strict=True):
            joined.attach(f"own{last}", f"10.1.0.{last}")
        for number, other in ((5, 6), (6, 5)):
            host, container = f"byhand{number}", f"hand{number}"
            sh(f"ip netns add {host}; ip netns add {container}")
            plug(host, number)
            by_hand(host, {container: f"10.1.0.{number}"})
            sh(f"ip -n {container} link set eth1 mtu 1450")
            ends = [(one, address_of(one)) for one in (number, other)]
            joined_by_hand(host, ends[0], ends[1], f"10.1.0.{other}")
        designs = ("own", "hand")
        for name in designs:
            sh(f"ip netns exec {name}5 ping -c 1 -w 60 10.1.0.6")
        rows = {
            name: functools.partial(carried, f"{name}5", f"{name}6", "10.1.0.6") for name in designs
        }
        own, hand = medians(rounds, dict(rows))
    line = (
        f"Gbit for a processor second, between hosts: by hand {hand:.1f}, netpipe {own:.1f}: "
        f"{own / hand:.2f} (goal {LEAST_THROUGHPUT})"
    )
    return [line], [goal("throughput ÷ by hand", own / hand, "≥", LEAST_THROUGHPUT)]


def main() -> None:
    parser = argparse.ArgumentParser()
    for name in ("bin", "dir", "rounds", "hosts", "out"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("only", nargs="*")
    args = parser.parse_args()
    directory, rounds = Path(args.dir, "fabric"), int(args.rounds)
    sh("ip link set lo up; sysctl -qw net.ipv4.ip_forward=1")
    rows: dict[str, Callable[[], Result]] = {
        "swarm": lambda: beside_swarm(args.bin, rounds),
        "throughput": lambda: throughput(args.bin, directory, rounds),
        "many": lambda: many(args.bin, directory, int(args.hosts)),
    }
    results = [row() for name, row in rows.items() if asked(name, args.only)]
    conclude(results, args.out, f"{args.dir}/fabric.json")


if __name__ == "__main__":
    main()
