"""The bytes that a piece of work reads from a shared store, empty and full. See scripts/bench."""

import ipaddress
import itertools
import json
import os
import pathlib
import resource
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable

sys.path.insert(1, f"{sys.path[0]}/../attach")
from agent import PATIENCE, Agent
from etcd import Etcd
from report import Figure, arguments, write_results
from run import fail, named_netns

MOST_GROWTH = 2
MOST_MEMORY = 40  # MB of the agent
OF_ONE_HOST = 100  # attachments of each other host
FIRST = ipaddress.IPv4Address("10.64.0.1")
SERVER = "10.64.255.254"  # the bridge's address, where the agent answers
FILES = 1024  # that a service of systemd may open unless it asks for more

# The bytes of each round, by row.
Samples = dict[str, list[int]]


class Host:
    """This host, with the network `lab`. Its namespace `web` has the first address."""

    def __init__(self, program: str, directory: pathlib.Path, etcd: Etcd) -> None:
        self.program, self.etcd = program, etcd
        self.numbers = itertools.count(1)
        os.environ.update(
            NETPIPE_KV=etcd.url,
            NETPIPE_HOST="h1",
            NETPIPE_STATE_DIR=str(directory / "state"),
            NETPIPE_ENGINE=os.environ["NETPIPE_TEST_ENGINE"],
            DOCKER_HOST=os.environ["NETPIPE_TEST_ENGINE"],
        )
        directory.joinpath("etc").mkdir()
        directory.joinpath("etc/cdi").symlink_to(os.environ["NETPIPE_TEST_CDI"])
        named_netns("web")
        named_netns("guest")
        self.netpipe(f"bridge add br0 --address {SERVER}/16")
        self.netpipe("network add lab --bridge br0 --subnet 10.64.0.0/16")
        self.netpipe(f"attach netns:web net:lab {FIRST}/16")
        run(program, "setup", "--root", str(directory))
        self.model = json.loads(etcd.get("/netpipe/v1/attachments/h1/netns:web/eth1"))

    def netpipe(self, line: str, lines: str = "") -> None:
        run(self.program, *line.split(), lines=lines)

    def of_other(self, host: str, name: str, address: object) -> dict[str, str]:
        """The keys of an attachment of another host."""
        owner = {"host": host, "target": f"netns:{name}", "ifname": "eth1"}
        record = self.model | owner | {"addresses": [f"{address}/16"]}
        return {
            f"/netpipe/v1/attachments/{host}/netns:{name}/eth1": json.dumps(record),
            f"/netpipe/v1/addresses/lab/{address}": json.dumps({"version": 1, "owner": owner}),
            f"/netpipe/v1/users/{host}/br0/netns:{name}/eth1": "",
        }

    def fill(self, own: int, others: int) -> None:
        """Others get the first addresses of `lab`, where `auto` begins to look. This host's
        attachments are real, each with a namespace of its own."""
        pairs: dict[str, str] = {}
        for nth in range(others):
            pairs |= self.of_other(f"o{nth // OF_ONE_HOST}", f"c{nth}", FIRST + 1 + nth)
        self.etcd.put(pairs)
        lines = ""
        for nth in range(own):
            named_netns(f"n{nth}")
            # A bridge takes 1,023 ports, and floods each frame to all of them.
            link = f"br-own{nth // 250} 10.65.{nth // 250}.{1 + nth % 250}/24"
            lines += f"attach netns:n{nth} {link} --no-announce\n"
        self.netpipe("batch -", lines)

    def attach(self, address: str) -> int:
        read = self.etcd.read_by(lambda: self.netpipe(f"attach netns:guest net:lab {address}"))
        self.netpipe("detach netns:guest")
        return read

    def start(self) -> int:
        line = "docker run -d --network none --device netpipe/net=lab local/busybox"
        return self.etcd.read_by(lambda: run(*line.split()))

    def answer(self) -> None:
        """Another host's container gets a new address, and `web` asks until it is told so."""
        address = f"10.64.251.{next(self.numbers)}"
        self.etcd.put(self.of_other("h2", "db", address))
        line = f"ip netns exec web busybox nslookup -type=a db.lab {SERVER}"
        end = time.monotonic() + PATIENCE
        while f" {address}\n" not in run(*line.split(), check=False):
            if time.monotonic() > end:
                fail(f"the agent does not answer with {address}")
            time.sleep(0.05)

    def repair(self, agent: Agent) -> None:
        """With the agent's look at the link after the repair."""
        agent.repair("web")
        self.etcd.calm_down()

    def measure(self, count: int) -> tuple[Samples, float]:
        """All rows, and the agent's memory after them. It does not run beside the commands, or the
        bytes of its watch would count as theirs."""
        samples = rounds(
            count,
            {
                "attach, fixed address": lambda: self.attach("10.64.250.5/16"),
                "attach, auto": lambda: self.attach("auto"),
                "start with the hook": self.start,
            },
        )
        with Agent([self.program, "agent"]) as agent:
            agent.awaits("connected")
            # It has read the store and made its first pass when it has done both once.
            self.answer()
            self.repair(agent)
            samples |= rounds(
                count,
                {
                    "DNS answer after a change": lambda: self.etcd.read_by(self.answer),
                    "repaired link": lambda: self.etcd.read_by(lambda: self.repair(agent)),
                },
            )
            return samples, agent.memory()


def run(*argv: str, lines: str = "", check: bool = True) -> str:
    done = subprocess.run(argv, input=lines, capture_output=True, text=True)
    if check and done.returncode:
        fail(f"{' '.join(argv)}: {done.stderr}")
    return done.stdout


def rounds(count: int, rows: dict[str, Callable[[], int]]) -> Samples:
    return {name: [row() for _ in range(count)] for name, row in rows.items()}


def main() -> None:
    args = arguments("etcd", "own", "others")
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(FILES, most), most))
    directory = pathlib.Path(args.dir, "scale")
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    with Etcd(args.etcd, str(directory / "etcd")) as etcd:
        host = Host(args.bin, directory, etcd)
        empty, little = host.measure(args.rounds)
        host.fill(int(args.own), int(args.others))
        full, memory = host.measure(args.rounds)
    shutil.rmtree(directory)
    lines = [
        f"full: {args.own} attachments of this host, {args.others} of others",
        f"{'bytes read from etcd':26} {'empty':>9} {'full':>9} {'most':>9} {'ratio':>8}",
    ]
    figures = []
    for name in empty:
        before, after = (max(statistics.median(samples[name]), 1) for samples in (empty, full))
        lines.append(
            f"{name:26} {before:9.0f} {after:9.0f} {max(full[name]):9} {after / before:8.2f}"
        )
        figures += [
            Figure(f"{name}, bytes: empty", before),
            Figure(f"{name}, bytes: full", after, before * MOST_GROWTH),
        ]
    figures += [
        Figure("the agent, MB: empty", little),
        Figure("the agent, MB: full", memory, MOST_MEMORY),
    ]
    write_results([(lines, figures)], args.out)


if __name__ == "__main__":
    main()
