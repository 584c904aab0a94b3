"""The cost of tenants: a container's start, and many of them. See scripts/bench."""

import dataclasses
import functools
import json
import os
import shutil
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
from agent import Agent, field
from report import Figure, Result, arguments, asked, duration, write_results
from run import Engine, medians, named_netns, sh, timed, within

SLOWEST_START = 1.25  # times that on Docker's bridge
MOST_MEMORY = 1  # MB of the kernel's for a tenant
SLOWEST_LAST = 1.25  # times the second tenant's: single commands scatter by so much
EACH = 5  # containers of a tenant
SUBNET = "10.1.0.0/24"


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


def started(engine: Engine, network: str, _: int) -> float:
    return engine.timed_start(network, {})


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
    return [line], [Figure("a start ÷ that on Docker's bridge", own / plain, SLOWEST_START)]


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
    lines = [f"{count} tenants: the {EACH} containers of each take {containers:.2f} MB"]
    # The whole machine's figure drifts by some MB, whatever the number of tenants.
    figures = [Figure("a tenant's own kernel memory, MB", memory, MOST_MEMORY, slack=20 / count)]
    near = max(1, min(9, count // 3))  # neighbours, whose median stands for one tenant
    for what, times in (("a tenant is made", made), ("a container is attached", attached)):
        second, last = statistics.median(times[1 : 1 + near]), statistics.median(times[-near:])
        figures += [
            duration(f"{what}, ms: the second tenant", second),
            duration(f"{what}, ms: the last", last, second * SLOWEST_LAST),
        ]
    return lines, figures


def main() -> None:
    args = arguments("tenants")
    setting = Setting(args.bin, args.dir, args.rounds, int(args.tenants))
    rows = {"start": start, "many": many}
    results = [row(setting) for name, row in rows.items() if asked(name, args.only)]
    write_results(results, args.out)


if __name__ == "__main__":
    main()
