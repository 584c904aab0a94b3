"""The cost of access lists for a container's start. See scripts/bench."""

import functools
import os
import shutil
import statistics
import sys
from dataclasses import dataclass

sys.path.insert(1, f"{sys.path[0]}/../attach")
from agent import Agent
from report import Result, arguments, duration, ratio_of, write_results
from run import Engine, in_turn, named_netns, sh, timed

SLOWEST_START = 1.1  # times that without lists
ENTRIES = 10
PLAIN, GUARDED = "plain", "guarded"
SUBNET = "10.1.0.0/16"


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

    def fill(self, tenant: str, containers: int) -> None:
        self.run("network", "add", tenant, "--tenant", tenant, "--subnet", SUBNET)
        for nth in range(containers):
            lists = ["--in", entries(nth)] if tenant == GUARDED else []
            named_netns(f"{tenant}-{nth}")
            self.run("attach", f"netns:{tenant}-{nth}", f"net:{tenant}", *lists)


def entries(nth: int) -> str:
    """A list that no other container has."""
    return ", ".join(f"{80 + step} from {GUARDED}-{nth + step}" for step in range(ENTRIES))


def started(engine: Engine, tenant: str, nth: int) -> float:
    labels = {"netpipe.in": entries(100_000 + nth)} if tenant == GUARDED else {}
    return engine.timed_start(tenant, labels)


def starts(host: Host, rounds: int) -> Result:
    url = os.environ["NETPIPE_TEST_ENGINE"]
    socket = f"{os.environ['NETPIPE_TEST_PLUGINS']}/netpipe.sock"
    with Agent(host.command("--engine", url, "agent", "--docker-plugin", socket)):
        inspect = f"docker -H {url} network inspect {PLAIN} {GUARDED}"
        sh(f"timeout 120 sh -c 'until {inspect}; do sleep 0.1; done'")
        # This takes about as long as the agent's first pass, which would disturb the first starts.
        host.run("check")
        engine = Engine(url)
        rows = {one: functools.partial(started, engine, one) for one in (GUARDED, PLAIN)}
        samples = in_turn(rounds, rows)
    lines, figures = ratio_of("a start, ms", samples, SLOWEST_START)
    # The ratio does not show that both got slower.
    return lines, [*figures, duration(f"a start, ms: {PLAIN}", statistics.median(samples[PLAIN]))]


def main() -> None:
    args = arguments("containers")
    host = Host(args.bin, f"{args.dir}/access-state")
    for tenant in (PLAIN, GUARDED):
        host.fill(tenant, int(args.containers))
    write_results([starts(host, args.rounds)], args.out)


if __name__ == "__main__":
    main()
