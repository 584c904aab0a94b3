"""Docker's networks with links of netpipe's, beside those of Docker's own bridge driver."""

import os
import subprocess
import time

from host import Site
from report import TIME_NOISE, Figure, Result, summary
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


def compared(site: Site, rounds: int) -> Result:
    """How the two drivers compare."""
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


def beside(site: Site, rounds: int) -> Result:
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

    lines, figures = [], []
    for what, unit, spent in (
        ("docker network connect", "ms", connect),
        (f"{AT_ONCE} starts at once", "s", start),
    ):
        bridge, own = spent["bridge"], spent["netpipe"]
        lines.append(f"{what}: Docker's bridge {bridge:.1f} {unit}, netpipe {own:.1f} {unit}")
        figures.append(Figure(f"{what} ÷ Docker's bridge", own / bridge, 1, noise=TIME_NOISE))
    return lines, figures
