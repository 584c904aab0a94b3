"""Containers that start with netpipe's hook and without it, in turn; many at once; and the agent,
at work and with nothing to do. See scripts/bench."""

import datetime
import functools
import sys
import time

sys.path.insert(1, f"{sys.path[0]}/../attach")
from agent import Agent
from host import ALONE, AT_ONCE, Site
from networks import compared
from report import TIME_NOISE, Figure, Result, arguments, asked, duration, write_results
from run import medians, named_netns

LONGEST_START = 10  # milliseconds that the hook may add
SOON = 200  # milliseconds until the agent has made the link of a restarted container
LONGEST_REPAIR = 2000  # milliseconds until it has made a deleted one
MOST_MEMORY = 15  # MB of an agent
# Seconds until nothing happens any more: a bridge tells of each new port again after its forward
# delay of 15 s, also without spanning tree (br_forward_delay_timer_expired in the kernel).
# The agent's thread that looked at the port ends 10 s after that.
CALM = 28
IDLE = 20  # seconds
WAKE_UPS_OF_PULSE = 4  # at most
PULSES = WAKE_UPS_OF_PULSE * IDLE // 5  # the wake-ups for the watchdog's pulse, every 5 s


def hook(site: Site, rounds: int) -> Result:
    """One start at a time."""
    rows = {"without": lambda _: site.start(ALONE), "with": lambda _: site.start(site.with_hook)}
    plain, hooked = medians(rounds, rows)
    line = f"a start without the hook {plain:.1f} ms, with it {hooked:.1f} ms"
    # The difference of two long times has their noise.
    return [line], [duration("the hook adds, ms", hooked - plain, LONGEST_START, slack=plain / 50)]


def many(site: Site, _: int) -> Result:
    plain, hooked = (site.start_all(options) for options in (ALONE, site.with_hook))
    line = f"{AT_ONCE} at once without the hook {plain:.1f} s, with it {hooked:.1f} s"
    figure = Figure(f"{AT_ONCE} at once: with the hook ÷ without", hooked / plain, noise=TIME_NOISE)
    return [f"{line}, all with an address of their own"], [figure]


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


def agent(site: Site, rounds: int) -> Result:
    populate(site, rounds)
    with Agent(site.command("agent")) as running:
        running.awaits("connected")
        time.sleep(CALM)
        before = running.sleeps()
        time.sleep(IDLE)
        woken, memory = running.woken_since(before), running.memory()
        rows = {
            work.__name__: functools.partial(work, site, running) for work in (restarted, deleted)
        }
        restart, repair = medians(rounds, rows)
    site.docker("rm", "-f", site.network)
    return [], [
        duration("until a container without the hook has its link, ms", restart, SOON),
        duration("until a deleted link is back, ms", repair, LONGEST_REPAIR),
        Figure(f"an idle agent with {rounds + 2} attachments, MB", memory, MOST_MEMORY),
        Figure(f"its wake-ups in {IDLE} s", woken, PULSES, slack=WAKE_UPS_OF_PULSE),
    ]


def main() -> None:
    args = arguments()
    site = Site(args.bin, args.dir)
    rows = {"hook": hook, "many": many, "agent": agent, "networks": compared}
    results = [row(site, args.rounds) for name, row in rows.items() if asked(name, args.only)]
    write_results(results, args.out)


if __name__ == "__main__":
    main()
