"""The cost of tenants: a container's start, throughput, and many of them. See scripts/bench."""

import argparse
import contextlib
import dataclasses
import functools
import json
import os
import resource
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
from agent import Agent, field
from hand import by_hand, sh
from report import Goal, asked, goal, publish
from run import CLONE_NEWNET, LIBC, Engine, fail, in_turn, named_netns, timed

SLOWEST_START = 1.25  # times that on Docker's bridge
LEAST_THROUGHPUT = 0.95  # of the same design by hand
MOST_MEMORY = 1  # MB of the kernel's for a tenant
SLOWEST_LAST = 1.25  # times the second tenant's: single commands scatter by so much
EACH = 5  # containers of a tenant
SUBNET = "10.1.0.0/24"

# Lines for people, and the goals that decide the exit status.
Result = tuple[list[str], list[Goal]]


@dataclasses.dataclass
class Setting:
    program: str
    directory: str
    rounds: int
    tenants: int

    def netpipe(self, name: str) -> list[str]:
        """The start of command lines that have a new store of that name."""
        state = f"{self.directory}/tenants-{name}"
        shutil.rmtree(state, ignore_errors=True)
        return [self.program, "--state-dir", state]

    def run(self, *argv: str) -> float:
        """The milliseconds of a command that has to succeed."""
        return timed(list(argv), dict(os.environ), log=f"{self.directory}/tenants.log")


@contextlib.contextmanager
def within(name: str) -> Iterator[None]:
    """This process, and those that it starts, are in a named network namespace meanwhile."""
    with open("/proc/thread-self/ns/net") as home, open(f"/run/netns/{name}") as there:
        enter(there.fileno())
        try:
            yield
        finally:
            enter(home.fileno())


def enter(netns: int) -> None:
    if LIBC.setns(netns, CLONE_NEWNET):
        fail("cannot enter a network namespace")


def medians(rounds: int, rows: dict[str, Callable[[int], float]]) -> list[float]:
    return [statistics.median(values) for values in in_turn(rounds, rows).values()]


def started(engine: Engine, network: str, _: int) -> float:
    """The milliseconds of a new container's start."""
    wanted = {"Image": "local/busybox", "HostConfig": {"NetworkMode": network}}
    engine.ask("POST", "/containers/create?name=bench", json.dumps(wanted))
    begin = time.perf_counter()
    engine.ask("POST", "/containers/bench/start")
    spent = (time.perf_counter() - begin) * 1000
    engine.ask("DELETE", "/containers/bench?force=1")
    return spent


def start(setting: Setting) -> Result:
    """Both networks have a way out and names, and a container that stays."""
    url = os.environ["NETPIPE_TEST_ENGINE"]
    netpipe, engine = [*setting.netpipe("start"), "--engine", url], Engine(url)
    setting.run(*netpipe, "network", "add", "shop", "--tenant", "acme", "--subnet", SUBNET)
    engine.ask("POST", "/networks/create", json.dumps({"Name": "plain"}))
    socket = f"{os.environ['NETPIPE_TEST_PLUGINS']}/netpipe.sock"
    with Agent([*netpipe, "agent", "--docker-plugin", socket]):
        sh(f"timeout 60 sh -c 'until docker -H {url} network inspect shop; do sleep 0.1; done'")
        networks = ("plain", "shop")
        for name in networks:
            sh(f"docker -H {url} run -d --name in-{name} --network {name} local/busybox")
        rows = {name: functools.partial(started, engine, name) for name in networks}
        plain, own = medians(setting.rounds, dict(rows))
        sh(f"docker -H {url} rm -f in-plain in-shop")
    line = f"a start on Docker's bridge {plain:.1f} ms, on a tenant's network {own:.1f} ms"
    reached = goal("a start ÷ that on Docker's bridge", own / plain, "≤", SLOWEST_START)
    return [f"{line}: {own / plain:.2f} (goal {SLOWEST_START})"], [reached]


def carried(client: str, server: str, address: str, _: int) -> float:
    """Gbit of TCP for a second of processor time. Packets are forwarded in the time of the ends,
    which share a processor so that the kernel's choice of one does not count."""

    def spent() -> float:
        used = resource.getrusage(resource.RUSAGE_CHILDREN)
        return used.ru_utime + used.ru_stime

    iperf = ["taskset", "-c", str(max(os.sched_getaffinity(0))), "iperf3"]
    before = spent()
    with within(server):
        serving = subprocess.Popen([*iperf, "-s", "-1", "--forceflush"], stdout=subprocess.PIPE)
    with serving, within(client):
        next(line for line in serving.stdout or () if b"listening" in line)
        done = subprocess.run([*iperf, "-J", "-t", "1", "-c", address], capture_output=True)
        if done.returncode:
            serving.kill()
            fail(f"iperf3: {done.stdout!r}")
        serving.communicate()
    size: int = json.loads(done.stdout)["end"]["sum_received"]["bytes"]
    return size * 8 / 1e9 / (spent() - before)


def throughput(setting: Setting) -> Result:
    """Each of the two designs has a host of its own, with a neighbour in its LAN."""
    for host in ("own", "hand"):
        containers = {f"{host}-a": "10.1.0.5", f"{host}-b": "10.1.0.6"}
        for name in (host, f"{host}-far", *containers):
            sh(f"ip netns add {name}; ip -n {name} link set lo up")
        sh(f"""ip -n {host} link add eth0 up type veth peer name eth0 netns {host}-far
            ip -n {host} address add 192.0.2.2/24 dev eth0
            ip -n {host}-far address add 192.0.2.9/24 dev eth0
            ip -n {host}-far link set eth0 up""")
        if host == "hand":
            by_hand(host, containers)
            continue
        netpipe = setting.netpipe("throughput")
        with within(host):
            setting.run(*netpipe, "network", "add", "shop", "--tenant", "acme", "--subnet", SUBNET)
            for name, address in containers.items():
                setting.run(*netpipe, "attach", f"netns:{name}", "net:shop", f"{address}/24")
    lines, goals = [], []
    for way, end, address in (("within a tenant", "b", "10.1.0.6"), ("out", "far", "192.0.2.9")):
        rows = {
            host: functools.partial(carried, f"{host}-a", f"{host}-{end}", address)
            for host in ("own", "hand")
        }
        own, hand = medians(setting.rounds, dict(rows))
        lines.append(
            f"Gbit for a processor second, {way}: by hand {hand:.1f}, netpipe {own:.1f}: "
            f"{own / hand:.2f} (goal {LEAST_THROUGHPUT})"
        )
        goals.append(goal(f"throughput {way} ÷ by hand", own / hand, "≥", LEAST_THROUGHPUT))
    return lines, goals


def kernel_memory() -> float:
    """MB that the kernel cannot give back, when it has freed what it frees later. It is the whole
    machine's figure, so nothing else should run."""
    time.sleep(3)
    kinds = ("SUnreclaim", "Percpu", "VmallocUsed")
    return sum(field(Path("/proc/meminfo"), kind) for kind in kinds) / 1024


def many(setting: Setting) -> Result:
    """A container is a namespace with a veth pair, in any network. So the same number of them is
    made first, with their other ends in one namespace, and their memory is subtracted."""
    count, netpipe = setting.tenants, setting.netpipe("many")
    sh("ip netns add many; ip -n many link set lo up; ip netns add ends")
    empty = kernel_memory()
    for nth in range(count * EACH):
        named_netns(f"bare{nth}")
        sh(f"""ip -n ends link add e{nth} up type veth peer name eth1 netns bare{nth}
            ip -n bare{nth} address add 10.1.0.5/24 dev eth1; ip -n bare{nth} link set eth1 up""")
    bare = kernel_memory()
    made, attached = [], []
    with within("many"):
        for nth in range(count):
            options = ["--tenant", f"t{nth}", "--subnet", SUBNET]
            made.append(setting.run(*netpipe, "network", "add", f"n{nth}", *options))
            names = [f"c{nth}-{one}" for one in range(EACH)]
            for name in names:
                named_netns(name)
            spent = (setting.run(*netpipe, "attach", f"netns:{n}", f"net:n{nth}") for n in names)
            attached.append(statistics.median(spent))
    containers = (bare - empty) / count
    memory = (kernel_memory() - bare) / count - containers
    lines = [
        f"{count} tenants: {memory:.2f} MB of kernel memory each (goal {MOST_MEMORY}), "
        f"beyond {containers:.2f} MB of its {EACH} containers"
    ]
    goals = [goal("MB of kernel memory for a tenant", memory, "≤", MOST_MEMORY)]
    near = max(1, min(9, count // 3))  # neighbours, whose median stands for one tenant
    for what, times in (("a tenant is made", made), ("a container is attached", attached)):
        second, last = statistics.median(times[1 : 1 + near]), statistics.median(times[-near:])
        lines.append(
            f"{what} in {second:.1f} ms at the second tenant, in {last:.1f} ms at the last: "
            f"{last / second:.2f} (goal 1)"
        )
        goals.append(goal(f"{what}: the last ÷ the second", last / second, "≤", SLOWEST_LAST))
    return lines, goals


def main() -> None:
    parser = argparse.ArgumentParser()
    for name in ("bin", "dir", "rounds", "tenants", "out"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("only", nargs="*")
    args = parser.parse_args()
    setting = Setting(args.bin, args.dir, int(args.rounds), int(args.tenants))
    rows = {"start": start, "throughput": throughput, "many": many}
    results = [row(setting) for name, row in rows.items() if asked(name, args.only)]
    text = "".join(f"{line}\n" for lines, _ in results for line in lines)
    reached = [one for _, goals in results for one in goals]
    publish(text, args.out, f"{args.dir}/tenants.json", reached)
    sys.exit(not all(one["pass"] for one in reached))


if __name__ == "__main__":
    main()
