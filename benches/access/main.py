"""The cost of access lists: requests a second, and a container's start. See scripts/bench."""

import argparse
import contextlib
import functools
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
sys.path.insert(2, f"{sys.path[0]}/../tenants")
from agent import Agent
from hand import sh
from report import NO_SLOWER, Result, asked, conclude, goal
from run import Engine, fail, in_turn, named_netns, timed
from traffic import within

LEAST_REQUESTS = 0.9  # of those without lists
SLOWEST_START = 1.1  # times that without lists
STARTS = 4  # for each round of requests, because single starts scatter more
ENTRIES = 10
PLAIN, GUARDED = "plain", "guarded"
SUBNET, SERVER = "10.1.0.0/16", "10.1.200.1"
CONNECTIONS = {"kept": "", "new": "-H 'Connection: close'"}
NGINX = (
    "daemon off; master_process off; events {} http { access_log off; keepalive_requests 100000000;"
    " server { listen 80 backlog=4096; return 200 hello; } }"
)
# Client and server share one processor, in whose time the kernel forwards their packets too.
PINNED = f"taskset -c {max(os.sched_getaffinity(0))}"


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


def unpack(image: str, root: str) -> None:
    """The programs run in a copy of the image that ends with this mount namespace."""
    sh(f"mount --mkdir -t tmpfs apps {root}; tar -C {root} -xf {image}")
    sh(f"cp -a /dev/null /dev/urandom {root}/dev")


def inside(root: str, netns: str) -> str:
    return f"nsenter --net=/run/netns/{netns} {PINNED} chroot {root}"


@contextlib.contextmanager
def serving(root: str, tenant: str) -> Iterator[None]:
    Path(root, f"{tenant}.conf").write_text(f"pid /{tenant}.pid; {NGINX}", encoding="utf-8")
    line = f"{inside(root, f'{tenant}-server')} nginx -c /{tenant}.conf"
    with subprocess.Popen(line.split()) as nginx:
        try:
            curl = "curl -fsS --noproxy '*' --retry 20 --retry-delay 1 --retry-connrefused"
            sh(f"{inside(root, f'{tenant}-client')} {curl} {SERVER}")
            yield
        finally:
            nginx.terminate()


def rate(root: str, header: str, tenant: str, _: int) -> float:
    said = sh(f"{inside(root, f'{tenant}-client')} wrk -t 1 -c 16 -d 1s {header} http://{SERVER}/")
    found = re.search(r"Requests/sec: +([0-9.]+)", said)
    if not found or "Non-2xx" in said or re.search(r"Socket errors: connect [1-9]", said):
        fail(f"wrk in {tenant}: {said}")
    return float(found[1])


def started(engine: Engine, tenant: str, nth: int) -> float:
    """The milliseconds of a new container's start."""
    labels = {"netpipe.in": entries(100_000 + nth)} if tenant == GUARDED else {}
    wanted = {"Image": "local/busybox", "Labels": labels, "HostConfig": {"NetworkMode": tenant}}
    engine.ask("POST", "/containers/create?name=bench", json.dumps(wanted))
    begin = time.perf_counter()
    engine.ask("POST", "/containers/bench/start")
    spent = (time.perf_counter() - begin) * 1000
    engine.ask("DELETE", "/containers/bench?force=1")
    return spent


def compare(
    row: str,
    rounds: int,
    measure: Callable[[str, int], float],
    tenants: tuple[str, str],
    bound: tuple[str, float],
) -> Result:
    """The ratio is the median of each round's own, because the machine's speed drifts."""
    samples = in_turn(rounds, {one: functools.partial(measure, one) for one in tenants})
    ratios = sorted(own / peer for own, peer in zip(*samples.values(), strict=True))
    ratio = statistics.median(ratios)
    medians = "  ".join(f"{one:<7} {statistics.median(samples[one]):8.1f}" for one in tenants)
    line = (
        f"{row:<28} {medians}  {ratio:.2f} "
        f"({ratios[0]:.2f} to {ratios[-1]:.2f}; goal {bound[0]} {bound[1]:.2f})"
    )
    print(f"measured: {row}", file=sys.stderr)
    return [line], [goal(f"{row}: {tenants[0]} ÷ {tenants[1]}", ratio, *bound)]


def requests(
    name: str, root: str, rounds: int, tenants: tuple[str, str], least: float
) -> list[Result]:
    with serving(root, tenants[0]), serving(root, tenants[1]):
        rows = {kind: functools.partial(rate, root, header) for kind, header in CONNECTIONS.items()}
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
