"""Three machines that are in a fabric and in a swarm at once, and the first answers in each."""

import contextlib
import functools
import subprocess
import time
from collections import Counter
from pathlib import Path

from hosts import PATIENCE
from machines import Machine, machine
from report import Figure, Result, duration
from run import fail, medians

SLOWEST_START = 0.25  # times Swarm's
SLOWEST_JOIN = 0.5
SWARM, OWN = "swarm", "shop"  # the networks
# Each join of netpipe's is a host's first, and so does the whole setup.
LEAVES = {
    SWARM: "docker swarm leave",
    OWN: f"netpipe fabric leave; netpipe network del {OWN}; netpipe setup --undo",
}
# A lost packet costs a second, as it does in TCP.
ASK = "lost=0; until ping -c 1 -W 1 db-$0 >/dev/null 2>&1; do lost=1; done; echo $lost"


def first_answer(host: Machine, before: str, network: str) -> tuple[float, bool]:
    """The milliseconds from a script's start until a new container has an answer from another
    host, and whether it had to ask twice."""
    run = f"docker run --rm --network {network} busybox sh -c '{ASK}' {network}"
    script = f"echo; {before}; until {run} 2>/dev/null; do sleep 0.02; done"
    command = ["timeout", str(PATIENCE), *host.inside, script]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        lines = iter(process.stdout or ())
        next(lines, "")
        begin = time.perf_counter()
        said = next(lines, "").strip()
        spent = (time.perf_counter() - begin) * 1000
    if said not in ("0", "1"):
        fail(f"no answer in {network}")
    return spent, said == "1"


class Site:
    """Of its three machines, the third joins and leaves. It has no other container, so each
    start makes the network on it too."""

    def __init__(self, stack: contextlib.ExitStack, program: str) -> None:
        programs = [program, str(Path(program).with_name("netpipe-member"))]
        h1, h2, h3 = (stack.enter_context(machine(nth, programs)) for nth in (1, 2, 3))
        self.first, self.second, self.newcomer = h1, h2, h3
        h1.run("docker swarm init --advertise-addr 198.18.1.10")
        secret = h1.run("docker swarm join-token -q worker")
        self.joins = {
            SWARM: f"docker swarm join --token {secret} 198.18.1.10:2377",
            OWN: h1.run("netpipe fabric init --transport vxlan --port 4790").splitlines()[-1],
        }
        self.lost: Counter[tuple[str, str]] = Counter()
        h1.run(f"docker network create -d overlay --attachable {SWARM}")
        h1.run(f"netpipe network add {OWN} --tenant acme --subnet 10.1.0.0/24")
        for network, line in self.joins.items():
            h2.run(line)
            h2.run(f"""docker rm -f db-{network}
                docker run -dit --name db-{network} --network {network} busybox""")

    def settle(self) -> None:
        running = "$(netpipe fabric status | grep -c running | tr 2 1)"
        self.first.run(f"netpipe fabric status | grep -c ' voter ' | grep -x {running}")
        # After a leave, release 0.2.0 may keep the second host as its only manager.
        ask = "netpipe fabric token 2>/dev/null || true"
        token = (self.first.run(ask) or self.second.run(ask)).split()[-1]
        self.joins[OWN] = f"netpipe fabric join {token}"

    def joined(self, network: str, nth: int) -> float:
        spent, is_lost = first_answer(self.newcomer, f"{self.joins[network]} >/dev/null", network)
        self.lost["join", network] += is_lost and nth > 0
        self.settle()
        self.newcomer.run(LEAVES[network])
        self.settle()
        return spent

    def stay(self) -> None:
        for line in self.joins.values():
            self.newcomer.run(line)
        self.settle()

    def started(self, network: str, nth: int) -> float:
        spent, is_lost = first_answer(self.newcomer, ":", network)
        self.lost["run", network] += is_lost and nth > 0
        return spent


def beside_swarm(program: str, rounds: int) -> Result:
    with contextlib.ExitStack() as stack:
        site = Site(stack, program)
        join = medians(rounds, {one: functools.partial(site.joined, one) for one in (SWARM, OWN)})
        site.stay()
        start = medians(rounds, {one: functools.partial(site.started, one) for one in (SWARM, OWN)})
    lines, figures = [], []
    for what, (swarm, own), share in (("run", start, SLOWEST_START), ("join", join, SLOWEST_JOIN)):
        row = f"from `{what}` to another host's first answer"
        lines.append(
            f"{row}: netpipe {own:.0f} ms, Swarm {swarm:.0f} ms: {own / swarm:.2f}; "
            f"Swarm lost the first packet in {site.lost[what, SWARM]} of {rounds} rounds"
        )
        # Swarm's median has a second more if it loses most first packets. With these two usual
        # values it can set the goal, but a ratio to it cannot be compared between runs.
        figures += [
            duration(f"{row}, ms", own, swarm * share),
            Figure(
                f"first packets lost after `{what}`", site.lost[what, OWN], 0, is_invariant=True
            ),
        ]
    return lines, figures
