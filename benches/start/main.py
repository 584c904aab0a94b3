"""Containers that start with netpipe's hook and without it, in turn; many at once; and the agent,
at work and with nothing to do. See scripts/bench."""

import contextlib
import datetime
import functools
import statistics
import sys
import time
from collections.abc import Sequence

sys.path.insert(1, f"{sys.path[0]}/../attach")
from agent import Agent
from host import ALONE, AT_ONCE, Site
from networks import compared
from report import NO_SLOWER, Result, arguments, asked, conclude, goal
from run import in_turn, named_netns

LONGEST_START = 10  # milliseconds that the hook may add
SOON = 200  # milliseconds until the agent has made the link of a restarted container
LONGEST_REPAIR = 2000  # milliseconds until it has made a deleted one
MOST_MEMORY = 15  # MB of an agent
# Seconds until nothing happens any more: a bridge tells of each new port again after its forward
# delay of 15 s, also without spanning tree (br_forward_delay_timer_expired in the kernel).
# The agent's thread that looked at the port ends 10 s after that.
CALM = 28
IDLE = 20  # seconds
PULSES = 4 * IDLE // 5  # the watchdog's pulse, every 5 s, takes up to four wake-ups


def medians(samples: dict[str, list[float]]) -> list[float]:
    return [statistics.median(values) for values in samples.values()]


def hook(sites: Sequence[Site], rounds: int) -> Result:
    """One start at a time. The builds change places each round."""
    samples: dict[str, list[float]] = {"without": []} | {site.network: [] for site in sites}
    for nth in range(rounds + 1):
        spent = {"without": sites[0].start(ALONE)}
        for site in sites[:: 1 if nth % 2 else -1]:
            spent[site.network] = site.start(site.with_hook)
        for name in spent if nth else ():  # the first round warms up
            samples[name].append(spent[name])
    plain, hooked, *older = medians(samples)
    lines = [
        f"a start without the hook {plain:7.1f} ms, with it {hooked:7.1f} ms: "
        f"{hooked - plain:.1f} ms longer (goal {LONGEST_START})"
    ]
    goals = [goal("ms that the hook adds", hooked - plain, "≤", LONGEST_START)]
    for then in older:
        lines.append(f"with the older build's hook {then:.1f} ms: {hooked / then:.2f} (goal 1)")
        goals.append(goal("a start ÷ that with the older build", hooked / then, "≤", NO_SLOWER))
    return lines, goals


def many(sites: Sequence[Site], _: int) -> Result:
    plain, hooked = (sites[0].start_all(options) for options in (ALONE, sites[0].with_hook))
    line = f"{AT_ONCE} at once without the hook {plain:.1f} s, with it {hooked:.1f} s"
    return [f"{line}, all with an address of their own"], []


def restarted(site: Site, agent: Agent, _: int) -> float:
    """The milliseconds from the start of a container without the hook until it has its link."""
    site.docker("restart", "-t", "0", site.network)
    agent.awaits("repaired", site.network)
    now = time.time()
    started = site.docker("inspect", "-f", "{{.State.StartedAt}}", site.network)
    at = datetime.datetime.fromisoformat(started.strip()[:26] + "+00:00")
    return (now - at.timestamp()) * 1000


def deleted(site: Site, agent: Agent, nth: int) -> float:
    """Each round deletes another link, for the agent backs off from one that goes all the time."""
    return agent.repair(f"{site.network}-{nth}")


def populate(site: Site, rounds: int) -> None:
    """Attaches a container by hand, and a namespace for each round."""
    site.netpipe("gc")  # or the agent would free what the containers before it had
    site.docker("run", "-d", "--name", site.network, *ALONE, "local/busybox")
    site.netpipe("attach", site.network, f"net:{site.network}", "auto")
    for nth in range(rounds + 1):
        named_netns(f"{site.network}-{nth}")
        site.netpipe("attach", f"netns:{site.network}-{nth}", f"net:{site.network}", "auto")


def agents(sites: Sequence[Site], rounds: int) -> Result:
    """The agents of all builds run at once."""
    for site in sites:
        populate(site, rounds)
    with contextlib.ExitStack() as stack:
        running = [stack.enter_context(Agent(site.command("agent"))) for site in sites]
        for agent in running:
            agent.awaits("connected")
        time.sleep(CALM)
        before = [agent.sleeps() for agent in running]
        time.sleep(IDLE)
        woken = [agent.woken_since(then) for agent, then in zip(running, before, strict=True)]
        memory = [agent.memory() for agent in running]
        rows = {
            f"{work.__name__} {site.network}": functools.partial(work, site, agent)
            for work in (restarted, deleted)
            for site, agent in zip(sites, running, strict=True)
        }
        spent = medians(in_turn(rounds, rows))
    sites[0].docker("rm", "-f", *(site.network for site in sites))
    restart, repair = spent[: len(sites)], spent[len(sites) :]

    def beside(values: Sequence[float], unit: str, bound: int) -> str:
        older = "".join(f"; the older build {round(value, 1):g}" for value in values[1:])
        return f"{round(values[0], 1):g} {unit} (goal {bound}{older})"

    lines = [
        f"without the hook, the agent makes the link {beside(restart, 'ms', SOON)} after the start",
        f"a deleted link is back after {beside(repair, 'ms', LONGEST_REPAIR)}",
        f"an idle agent with {rounds + 2} attachments: {beside(memory, 'MB', MOST_MEMORY)}, "
        f"woken {beside(woken, 'times', PULSES)} in {IDLE} s",
    ]
    return lines, [
        goal("ms until a deleted link is back", repair[0], "≤", LONGEST_REPAIR),
        goal("MB of an idle agent", memory[0], "≤", MOST_MEMORY),
        goal("wake-ups of an idle agent", woken[0], "≤", 0),
    ]


def networks(sites: Sequence[Site], rounds: int) -> Result:
    return compared(sites[0], rounds), []


def main() -> None:
    args = arguments()
    programs = [args.bin, args.beside] if args.beside else [args.bin]
    sites = [Site(program, args.dir, nth) for nth, program in enumerate(programs)]
    rows = {"hook": hook, "many": many, "agent": agents, "networks": networks}
    results = [row(sites, args.rounds) for name, row in rows.items() if asked(name, args.only)]
    conclude(results, args.out, f"{args.dir}/start.json")


if __name__ == "__main__":
    main()
