"""The cost of access lists: requests a second, and a container's start. See scripts/bench."""

import argparse
import contextlib
import functools
import os
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass

sys.path.insert(1, f"{sys.path[0]}/../attach")
sys.path.insert(2, f"{sys.path[0]}/../tenants")
from agent import Agent
from hand import sh
from report import NO_SLOWER, Result, asked, conclude
from run import Engine, fail, named_netns, timed
from traffic import within
from web import CONNECTIONS, await_answer, compare, inside, nginx, rate, unpack

LEAST_REQUESTS = 0.9  # of those without lists
SLOWEST_START = 1.1  # times that without lists
STARTS = 4  # for each round of requests, because single starts scatter more
ENTRIES = 10
PLAIN, GUARDED = "plain", "guarded"
SUBNET, SERVER = "10.1.0.0/16", "10.1.200.1"


@dataclass
class Host:
    """A build of netpipe with a new store. Its tenants have one network of their own name each."""

    program: str
    state: str

    def __post_init__(self) -> None:
        shutil.rmtree(self.state, ignore_errors=True)

    def command(self, *argv: str) -> list[str]:
        return [self.program, "--state-dir", self.state, *argv]

    def run(self, *argv: str) -> None:
        timed(self.command(*argv), dict(os.environ), log=f"{self.state}.log")

    def attach(self, tenant: str, name: str, nth: int, *address: str) -> None:
        lists = ["--in", entries(nth)] if tenant == GUARDED else []
        named_netns(f"{tenant}-{name}")
        self.run("attach", f"netns:{tenant}-{name}", f"net:{tenant}", *address, *lists)

    def fill(self, tenant: str, containers: int) -> None:
        """Gives a tenant a client, a server, and others up to that number."""
        self.run("network", "add", tenant, "--tenant", tenant, "--subnet", SUBNET)
        for nth in range(containers - 2):
            self.attach(tenant, str(nth), nth)
        self.attach(tenant, "client", containers)
        self.attach(tenant, "server", containers + 1, f"{SERVER}/16")


def entries(nth: int, has_one_port: bool = False) -> str:
    """A list that no other container has. Only its last entry admits the client. With one port in
    all entries, which is the worst case, each of them looks the client's name up."""
    steps = range(1, ENTRIES)
    others = [f"{80 if has_one_port else 80 + step} from {GUARDED}-{nth + step}" for step in steps]
    return ", ".join([*others, f"80 from {GUARDED}-client"])


@contextlib.contextmanager
def serving(root: str, tenant: str) -> Iterator[None]:
    with nginx(root, f"{tenant}-server"):
        await_answer(root, f"{tenant}-client", SERVER)
        yield


def started(engine: Engine, tenant: str, nth: int) -> float:
    labels = {"netpipe.in": entries(100_000 + nth)} if tenant == GUARDED else {}
    return engine.timed_start(tenant, labels)


def requests(
    name: str, root: str, rounds: int, tenants: tuple[str, str], least: float
) -> list[Result]:
    def measure(header: str, tenant: str, _: int) -> float:
        return rate(root, f"{tenant}-client", SERVER, header)

    with serving(root, tenants[0]), serving(root, tenants[1]):
        rows = {kind: functools.partial(measure, header) for kind, header in CONNECTIONS.items()}
        return [
            compare(f"requests/s, {name}, {kind}", rounds, row, tenants, ("≥", least))
            for kind, row in rows.items()
        ]


def assert_guarded(root: str) -> None:
    """The list that is measured stops a container that it does not name."""
    curl = f"{inside(root, f'{GUARDED}-0')} curl -s --noproxy '*' -m 1 {SERVER}"
    with serving(root, GUARDED):
        if sh(f"{curl} || true"):
            fail("the server's list is not in force")


def starts(host: Host, rounds: int) -> Result:
    url = os.environ["NETPIPE_TEST_ENGINE"]
    socket = f"{os.environ['NETPIPE_TEST_PLUGINS']}/netpipe.sock"
    with Agent(host.command("--engine", url, "agent", "--docker-plugin", socket)):
        inspect = f"docker -H {url} network inspect {PLAIN} {GUARDED}"
        sh(f"timeout 120 sh -c 'until {inspect}; do sleep 0.1; done'")
        # This takes about as long as the agent's first pass, which would disturb the first starts.
        host.run("check")
        start = functools.partial(started, Engine(url))
        return compare("a start, ms", rounds, start, (GUARDED, PLAIN), ("≤", SLOWEST_START))


def main() -> None:
    parser = argparse.ArgumentParser()
    for name in ("bin", "dir", "rounds", "image", "containers", "out"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--beside")
    parser.add_argument("only", nargs="*")
    args = parser.parse_args()
    rounds, root, results = int(args.rounds), f"{args.dir}/access-root", []
    unpack(args.image, root)
    if args.beside and asked("release", args.only):
        for tenant, program in (("today", args.bin), ("release", args.beside)):
            # Only one store of a host can have tenants.
            named_netns(tenant)
            with within(tenant):
                Host(program, f"{args.dir}/access-{tenant}").fill(tenant, 2)
        results += requests("no lists", root, rounds, ("today", "release"), 1 / NO_SLOWER)
    host = Host(args.bin, f"{args.dir}/access-state")
    if asked("requests start", args.only):
        for tenant in (PLAIN, GUARDED):
            host.fill(tenant, int(args.containers))
        assert_guarded(root)
    if asked("requests", args.only):
        for name, has_one_port in (("ten ports", False), ("one port", True)):
            server = [f"netns:{GUARDED}-server", f"net:{GUARDED}"]
            host.run("attach", *server, "--in", entries(0, has_one_port))
            results += requests(name, root, rounds, (GUARDED, PLAIN), LEAST_REQUESTS)
    if asked("start", args.only):
        results.append(starts(host, STARTS * rounds))
    conclude(results, args.out, f"{args.dir}/access.json")


if __name__ == "__main__":
    main()
