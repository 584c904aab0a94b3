"""Three machines that are in a fabric and in a swarm at once, and the first answers in each."""

import contextlib
import functools
import statistics
import subprocess
import time
from pathlib import Path

from hosts import PATIENCE
from machines import Machine, machine
from report import Result, goal
from run import fail, in_turn

SLOWEST_START = 0.5  # times Swarm's
SLOWEST_JOIN = 1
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


def beside_swarm(program: str, rounds: int) -> Result:
    """The third machine joins and leaves. It has no other container, so each start makes the
    network on it too."""
    programs = [program, str(Path(program).with_name("netpipe-member"))]
    with contextlib.ExitStack() as stack:
        h1, h2, h3 = (stack.enter_context(machine(number, programs)) for number in (1, 2, 3))
        h1.run("docker swarm init --advertise-addr 198.18.1.10")
        secret = h1.run("docker swarm join-token -q worker")
        joins = {
            "swarm": f"docker swarm join --token {secret} 198.18.1.10:2377",
            "shop": h1.run("netpipe fabric init --port 4790").splitlines()[-1],
        }
        # Each join of netpipe's is a host's first, and so does the whole setup.
        undo = "netpipe fabric leave; netpipe network del shop; netpipe setup --undo"
        leaves = {"swarm": "docker swarm leave", "shop": undo}
        h1.run("docker network create -d overlay --attachable swarm")
        h1.run("netpipe network add shop --tenant acme --subnet 10.1.0.0/24")
        for network, line in joins.items():
            h2.run(line)
            h2.run(f"docker rm -f db-{network}; docker run -dit --name db-{network} "
                   f"--network {network} busybox")  # fmt: skip
        lost = dict.fromkeys(joins, 0)

        def settle() -> None:
            h1.run("netpipe fabric status | grep -c ' voter ' | grep -x $(netpipe fabric status"
                   " | grep -c running | tr 2 1)")  # fmt: skip

        def joined(network: str, _: int) -> float:
            spent, _lost = first_answer(h3, f"{joins[network]} >/dev/null", network)
            settle()
            h3.run(leaves[network])
            settle()
            return spent

        def started(network: str, nth: int) -> float:
            spent, is_lost = first_answer(h3, ":", network)
            lost[network] += is_lost and nth > 0
            return spent

        join = in_turn(rounds // 3 or 1, {one: functools.partial(joined, one) for one in joins})
        for line in joins.values():
            h3.run(line)
        settle()
        start = in_turn(rounds, {one: functools.partial(started, one) for one in joins})
    lines, goals = [], []
    for what, samples, bound in (("run", start, SLOWEST_START), ("join", join, SLOWEST_JOIN)):
        swarm, own = (statistics.median(samples[one]) for one in joins)
        lines.append(
            f"from `{what}` to another host's first answer: Swarm {swarm:.0f} ms, "
            f"netpipe {own:.0f} ms: {own / swarm:.2f} (goal {bound})"
        )
        goals.append(goal(f"first answer after {what} ÷ Swarm's", own / swarm, "≤", bound))
    lines.append(
        f"first packets lost in {rounds} starts: Swarm {lost['swarm']}, netpipe {lost['shop']}"
    )
    return lines, [*goals, goal("first packets lost", lost["shop"], "≤", 0)]
