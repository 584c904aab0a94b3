"""Docker's networks with links of netpipe's, beside those of Docker's own bridge driver."""

import os
import subprocess
import time

from host import Site
from report import summary
from run import in_turn

AT_ONCE = 50
ROUNDS_AT_ONCE = 3
OWN = {
    "bridge": ["--subnet", "10.6.0.0/16"],
    "netpipe": ["--ipam-driver", "netpipe", "--subnet", "10.7.0.0/16", "-o", "bridge=brlan"],
}


def connected(site: Site, driver: str) -> float:
    """Connects a running container; the milliseconds that it took."""
    begin = time.perf_counter()
    site.docker("network", "connect", f"of-{driver}", "bench")
    spent = (time.perf_counter() - begin) * 1000
    site.docker("network", "disconnect", f"of-{driver}", "bench")
    return spent


def compared(site: Site, rounds: int) -> list[str]:
    """The lines that tell how the two drivers compare."""
    socket = f"{os.environ['NETPIPE_TEST_PLUGINS']}/netpipe.sock"
    agent = subprocess.Popen(
        site.command("agent", "--docker-plugin", socket), stdout=subprocess.PIPE, text=True
    )
    try:
        assert agent.stdout
        next(line for line in agent.stdout if line.startswith("connected"))
        return beside(site, rounds)
    finally:
        agent.terminate()
        agent.wait()


def beside(site: Site, rounds: int) -> list[str]:
    """The same while an agent serves Docker."""
    for driver, options in OWN.items():
        site.docker("network", "create", "--internal", "-d", driver, *options, f"of-{driver}")
    site.docker("run", "-d", "--name", "bench", "--network", "none", "local/busybox")
    site.docker("network", "disconnect", "none", "bench")
    rows = {driver: lambda _, driver=driver: connected(site, driver) for driver in OWN}
    samples = in_turn(rounds, rows)
    connect = {driver: summary(spent)["median"] for driver, spent in samples.items()}
    site.docker("rm", "-f", "bench")
    rows = {
        driver: lambda _, driver=driver: site.start_all(["--network", f"of-{driver}"], AT_ONCE)
        for driver in OWN
    }
    samples = in_turn(ROUNDS_AT_ONCE, rows)
    start = {driver: summary(spent)["median"] for driver, spent in samples.items()}
    site.docker("network", "rm", *(f"of-{driver}" for driver in OWN))

    def line(what: str, unit: str, spent: dict[str, float]) -> str:
        bridge, own = spent["bridge"], spent["netpipe"]
        return (
            f"{what}: Docker's bridge {bridge:.1f} {unit}, netpipe {own:.1f} {unit}: "
            f"{own / bridge:.2f} (goal 1)"
        )

    return [
        line("docker network connect", "ms", connect),
        line(f"{AT_ONCE} starts at once", "s", start),
    ]
