"""Requests to nginx and DNS queries, in tenants and on Docker's networks. See scripts/bench."""

import contextlib
import functools
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
sys.path.insert(2, f"{sys.path[0]}/../fabric")
sys.path.insert(3, f"{sys.path[0]}/../paths")
from lab import BETWEEN, ONE_HOST, OUTBOUND, PORT, End, Way, lab
from report import Result, arguments, asked, ratio_of, write_results
from run import fail, in_turn, sh
from table import LEGEND, Costs, figures, table

CONNECTIONS = {"kept": [], "new": ["-H", "Connection: close"]}
RETRIES = ["--retry", "20", "--retry-delay", "1", "--retry-connrefused"]
LEAST_QUERIES = 2  # times the peer's
NGINX = (
    "daemon off; master_process off; events {} http { access_log off; keepalive_requests 100000000;"
    " server { listen PORT backlog=4096; return 200 hello; } }"
)


def inside(root: str, end: End, *argv: str) -> list[str]:
    """All programs share one processor, in whose time the kernel forwards their packets too."""
    pinned = ["taskset", "-c", str(max(os.sched_getaffinity(0)))]
    return ["nsenter", f"--net={end.netns}", *pinned, "chroot", root, *argv]


def url(way: Way) -> str:
    return f"http://{way.addresses[0]}:{way.port}/"


@contextlib.contextmanager
def nginx(root: str, nth: int, way: Way) -> Iterator[int]:
    """Yields its process's number as soon as the path's client has had an answer."""
    text = f"pid /{nth}.pid; {NGINX.replace('PORT', str(way.server_port))}"
    Path(root, f"{nth}.conf").write_text(text, encoding="utf-8")
    with subprocess.Popen(inside(root, way.server, "nginx", "-c", f"/{nth}.conf")) as server:
        try:
            curl = inside(root, way.client, "curl", "-fs", "--noproxy", "*", *RETRIES, url(way))
            subprocess.run(curl, check=True, capture_output=True)
            yield server.pid
        finally:
            server.terminate()


def seconds_of(pid: int) -> float:
    return int(Path(f"/proc/{pid}/schedstat").read_text(encoding="utf-8").split()[0]) / 1e9


def number(pattern: str, text: str) -> float:
    found = re.search(pattern, text)
    return float(found[1]) if found else fail(f"no `{pattern}` in: {text}")


def at_once(root: str, servers: dict[Way, int], header: list[str]) -> list[float]:
    """The microseconds of processor time that wrk and nginx spend on a request. All paths run at
    the same time, so that a drift of the machine hits them alike."""
    before = [seconds_of(pid) for pid in servers.values()]
    wrk = ["wrk", "-t", "1", "-c", "16", "-d", "2s", *header]
    commands = [inside(root, way.client, *wrk, url(way)) for way in servers]
    clients = [subprocess.Popen(one, stdout=subprocess.PIPE, text=True) for one in commands]
    costs = []
    for client, server, begin in zip(clients, servers.values(), before, strict=True):
        said = "".join(client.stdout or ())
        if "Non-2xx" in said or re.search(r"Socket errors: connect [1-9]", said):
            fail(f"{client.args!r}: {said}")
        used = os.wait4(client.pid, 0)[2]
        spent = used.ru_utime + used.ru_stime + seconds_of(server) - begin
        costs.append(spent / number(r"(\d+) requests in", said) * 1e6)
    return costs


def requests(root: str, ways: list[Way], rounds: int) -> Result:
    columns: dict[str, Costs] = {}
    with contextlib.ExitStack() as stack:
        servers = {way: stack.enter_context(nginx(root, nth, way)) for nth, way in enumerate(ways)}
        for kind, header in CONNECTIONS.items():
            each_round = [at_once(root, servers, header) for _ in range(rounds)]
            columns[kind] = dict(zip(ways, zip(*each_round, strict=True), strict=True))
    print(f"measured: {ways[0].row}", file=sys.stderr)
    title = f"nginx, {ways[0].row}"
    return table(title, columns), [
        figure
        for kind, costs in columns.items()
        for figure in figures(f"{title}, {kind}", costs, {})
    ]


def queries(root: str, way: Way, _: int) -> float:
    Path(root, "names").write_text(f"{way.server.name} A\n", encoding="utf-8")
    dnsperf = ["dnsperf", "-s", "127.0.0.11", "-d", "/names", "-l", "1", "-q", "16", "-t", "1"]
    said = subprocess.check_output(inside(root, way.client, *dnsperf), text=True)
    if not re.search(r"Response codes: +NOERROR \d+ \(100", said):
        fail(f"{way.server.name} is not found: {said}")
    return number(r"Queries per second: +([0-9.]+)", said)


def lookups(root: str, ways: list[Way], rounds: int) -> Result:
    peer, own = ways[:2]
    rates = in_turn(rounds, {it.label: functools.partial(queries, root, it) for it in (own, peer)})
    return ratio_of(f"DNS queries/s, {own.row}", rates, LEAST_QUERIES, "≥")


def main() -> None:
    args = arguments("image")
    root, rounds = f"{args.dir}/requests-root", args.rounds
    # The programs run in a copy of the image that ends with this mount namespace.
    sh(f"""mount --mkdir -t tmpfs apps {root}; tar -C {root} -xf {args.image}
        cp -a /dev/null /dev/urandom {root}/dev""")
    results: list[Result] = [(LEGEND, [])]
    rows = (ONE_HOST, BETWEEN, PORT, OUTBOUND)
    with lab(args.bin, rows) as made:
        for row in rows:
            if asked(f"nginx, {row}", args.only):
                results.append(requests(root, made.row(row), rounds))
        for row in (ONE_HOST, BETWEEN):
            if asked(f"DNS, {row}", args.only):
                results.append(lookups(root, made.row(row), rounds))
    write_results(results, args.out)


if __name__ == "__main__":
    main()
