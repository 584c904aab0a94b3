"""What it costs to look at many containers: once, by Prometheus, and each second on a screen. See
scripts/bench."""

import os
import pathlib
import shutil
import socket
import subprocess
import sys
import time
import urllib.request

sys.path.insert(1, f"{sys.path[0]}/../attach")
from report import TIME_NOISE, Figure, arguments, duration, summary, write_results

PORTS = {"netpipe": 9282, "cAdvisor": 9281}
SCRAPES = 5
PAUSE = 3  # seconds between two scrapes
WATCHED = 15  # seconds
TICKS = os.sysconf("SC_CLK_TCK")
TICK_ERROR = 2 / TICKS  # seconds: user and system time are each counted in whole ticks


def processor_time(pid: int) -> float:
    """The seconds that a process and its ended children have used."""
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return sum(int(field) for field in fields[11:15]) / TICKS


def served(port: int) -> None:
    """Waits until somebody answers: cAdvisor looks at all containers first."""
    for _ in range(90):
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics").read()
        except OSError:
            time.sleep(1)
        else:
            return
    sys.exit(f"nobody answers at port {port}")


def scraped(pid: int, port: int) -> float:
    """The milliseconds of processor time for one scrape, with what is done between two."""
    url = f"http://127.0.0.1:{port}/metrics"
    urllib.request.urlopen(url).read()
    before = processor_time(pid)
    for _ in range(SCRAPES):
        time.sleep(PAUSE)
        urllib.request.urlopen(url).read()
    return (processor_time(pid) - before) / SCRAPES * 1000


def listed(engine: str) -> float:
    """The milliseconds in which Docker lists its containers, which a first `stats` waits for."""
    begin = time.perf_counter()
    with socket.socket(socket.AF_UNIX) as api:
        api.connect(engine.removeprefix("unix://"))
        api.sendall(b"GET /containers/json?all=1 HTTP/1.0\r\n\r\n")
        while api.recv(1 << 20):
            pass
    return (time.perf_counter() - begin) * 1000


def main() -> None:
    args = arguments("containers")
    engine = os.environ["NETPIPE_TEST_ENGINE"]
    count = int(args.containers)
    started = []
    for nth in range(count):
        command = ["docker", "-H", engine, "run", "-d", "--name", f"stats{nth}", "local/busybox"]
        started.append(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        if len(started) >= 8:
            started.pop(0).wait()
    for process in started:
        process.wait()
    options = ["--engine", engine, "--state-dir", f"{args.dir}/stats-state"]

    state = pathlib.Path(f"{args.dir}/stats-state")

    def once(first: bool) -> float:
        """A first one has neither counters nor lists of the one before."""
        if first:
            shutil.rmtree(state, ignore_errors=True)
            state.mkdir(mode=0o700)
        time.sleep(1)
        begin = time.perf_counter()
        command = [args.bin, "stats", "--json", *options]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        return (time.perf_counter() - begin) * 1000

    first = summary(once(True) for _ in range(args.rounds))["median"]
    stats = summary(once(False) for _ in range(args.rounds))["median"]
    docker = summary(listed(engine) for _ in range(args.rounds))["median"]
    print(f"{count} containers run; stats take {stats:.0f} ms", file=sys.stderr)
    address = f"127.0.0.1:{PORTS['netpipe']}"
    commands = {
        "netpipe": [args.bin, "agent", "--no-dns", "--cadvisor", "--metrics", address, *options],
        "cAdvisor": [
            f"{os.environ['NETPIPE_TEST_MONITORING']}/cadvisor",
            *("-port", str(PORTS["cAdvisor"]), "-listen_ip", "127.0.0.1", "-docker", engine),
        ],
    }
    scrape = {}
    for name, command in commands.items():
        with subprocess.Popen(
            command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as process:
            served(PORTS[name])
            time.sleep(10)  # the first look at all of them costs more
            scrape[name] = scraped(process.pid, PORTS[name])
            print(f"{name}: {scrape[name]:.0f} ms a scrape", file=sys.stderr)
            process.terminate()
    screen = f"stty cols 120 rows 40; exec {args.bin} top {' '.join(options)}"
    with subprocess.Popen(
        ["script", "-qec", screen, "/dev/null"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL
    ) as process:
        time.sleep(2)
        found = subprocess.run(["pgrep", "-f", f"^{args.bin} top"], capture_output=True, text=True)
        pid = int(found.stdout.split()[0])
        before = processor_time(pid)
        time.sleep(WATCHED)
        watched = (processor_time(pid) - before) / WATCHED * 100
        assert process.stdin
        process.stdin.write(b"q")
        process.stdin.close()
    figures = [
        duration(f"`netpipe stats` of {count} containers, ms", first, 50),
        duration("the same a second later, ms", stats, 50),
        duration(
            "a scrape, ms of processor time", scrape["netpipe"], 100, TICK_ERROR * 1000 / SCRAPES
        ),
        Figure(
            "a scrape ÷ cAdvisor's",
            scrape["netpipe"] / scrape["cAdvisor"],
            0.2,
            noise=TIME_NOISE,
            slack=TICK_ERROR * 1000 / SCRAPES / scrape["cAdvisor"],
        ),
        duration("`netpipe top`, % of a processor", watched, 2, TICK_ERROR / WATCHED * 100),
    ]
    lines = [
        f"Docker lists its containers in {docker:.1f} ms",
        f"a scrape takes cAdvisor {scrape['cAdvisor']:.0f} ms of processor time",
    ]
    write_results([(lines, figures)], args.out)


if __name__ == "__main__":
    main()
