"""Requests and DNS queries a second, in a tenant and on Docker's networks. See scripts/bench."""

import argparse
import contextlib
import functools
import os
import re
import statistics
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
sys.path.insert(2, f"{sys.path[0]}/../tenants")
sys.path.insert(3, f"{sys.path[0]}/../fabric")
from hand import sh
from machines import Machine, machine
from report import Result, asked, conclude, goal
from run import fail, in_turn

# Client and server share one processor, in whose time the kernel forwards their packets too. So a
# rate shows the whole cost of a request, and not the scheduler's choice of processors.
PINNED = f"taskset -c {max(os.sched_getaffinity(0))}"
NGINX = (
    "daemon off; events {} http { access_log off; keepalive_requests 100000000;"
    " server { listen 80 backlog=4096; return 200 hello; } }"
)
TENANT, BRIDGE, OVERLAY = "shop", "plain", "swarm"
PORTS = {TENANT: 8080, BRIDGE: 8081}


@dataclass(frozen=True)
class Row:
    name: str
    peer: str  # the network that the tenant is compared with
    rate: Callable[[str], float]  # of one second in a network
    least: float = 1.0


def serve(host: Machine, name: str, options: str) -> None:
    script = f'echo "{NGINX}" >/nginx.conf; exec {PINNED} nginx -c /nginx.conf'
    host.run(f"docker rm -f {name}; docker run -d --name {name} {options} apps sh -c '{script}'")


def idle(host: Machine, name: str, network: str) -> None:
    host.run(
        f"docker rm -f {name}; docker run -d --name {name} --network {network} apps sleep infinity"
    )


def prepare(h1: Machine, h2: Machine, outside: Machine) -> None:
    """h1 and h2 are in a fabric and in a swarm at once. The clients are on h1 and outside."""
    h1.run("docker swarm init --advertise-addr 198.18.1.10")
    secret = h1.run("docker swarm join-token -q worker")
    h2.run(f"docker swarm join --token {secret} 198.18.1.10:2377")
    h2.run(h1.run("netpipe fabric init --port 4790").splitlines()[-1])
    h1.run(f"docker network create -d overlay --attachable {OVERLAY}")
    h1.run(f"docker network create {BRIDGE}")
    h1.run(f"netpipe network add {TENANT}")
    # wrk opens more connections to the outside than a tenant may by default.
    h1.run(f"netpipe tenant set {TENANT} --max-connections 1000000")
    for network in (TENANT, BRIDGE, OVERLAY):
        idle(h1, f"client-{network}", network)
    for network, port in PORTS.items():
        serve(h1, f"near-{network}", f"--network {network} -p {port}:80")
    for network in (TENANT, OVERLAY):
        serve(h2, f"far-{network}", f"--network {network}")
    serve(outside, "server", "--network host")
    idle(outside, "client", "host")


def number(pattern: str, text: str) -> float:
    found = re.search(pattern, text)
    return float(found[1]) if found else fail(f"no `{pattern}` in: {text}")


def requests(host: Machine, client: str, server: str, header: str) -> float:
    command = f"docker exec {client} {PINNED} wrk -t 1 -c 16 -d 1s {header} http://{server}/"
    said = host.run(command)
    if "Non-2xx" in said or re.search(r"Socket errors: connect [1-9]", said):
        fail(f"{command}: {said}")
    return number(r"Requests/sec: +([0-9.]+)", said)


def queries(host: Machine, client: str, name: str) -> float:
    """dnsperf asks the server that the container's programs ask first."""
    server = '$(sed -n "/^nameserver /{s/^nameserver  *//; s/ .*//; p; q}" /etc/resolv.conf)'
    script = f'echo "{name} A" >/names; {PINNED} dnsperf -s {server} -d /names -l 1 -q 16 -t 1'
    said = host.run(f"docker exec {client} sh -c '{script}'")
    if not re.search(r"Response codes: +NOERROR \d+ \(100", said):
        fail(f"{name} is not found: {said}")
    return number(r"Queries per second: +([0-9.]+)", said)


def http_rows(h1: Machine, outside: Machine, kind: str, header: str) -> list[Row]:
    def from_h1(server: str) -> Callable[[str], float]:
        return lambda network: requests(h1, f"client-{network}", server.format(network), header)

    def published(network: str) -> float:
        return requests(outside, "client", f"198.18.1.10:{PORTS[network]}", header)

    return [
        Row(f"one host, {kind}", BRIDGE, from_h1("near-{}")),
        Row(f"between hosts, {kind}", OVERLAY, from_h1("far-{}")),
        Row(f"published port, {kind}", BRIDGE, published),
        Row(f"outbound, {kind}", BRIDGE, from_h1("198.18.3.10")),
    ]


def all_rows(h1: Machine, outside: Machine) -> list[Row]:
    def lookups(place: str) -> Callable[[str], float]:
        return lambda network: queries(h1, f"client-{network}", f"{place}-{network}")

    return [
        *http_rows(h1, outside, "kept", ""),
        *http_rows(h1, outside, "new", "-H 'Connection: close'"),
        Row("DNS, one host", BRIDGE, lookups("near"), 2),
        Row("DNS, between hosts", OVERLAY, lookups("far"), 2),
    ]


def measure(row: Row, rounds: int) -> Result:
    """The ratio is the median of each round's own, because the machine's speed drifts."""

    def rate(network: str, _: int) -> float:
        return row.rate(network)

    rates = in_turn(rounds, {one: functools.partial(rate, one) for one in (TENANT, row.peer)})
    ratios = sorted(own / peer for own, peer in zip(*rates.values(), strict=True))
    own, peer = (statistics.median(samples) for samples in rates.values())
    ratio, other = statistics.median(ratios), "Swarm" if row.peer == OVERLAY else "bridge"
    line = (
        f"{row.name:<21} netpipe {own:7.0f}  {other:<6} {peer:7.0f}  "
        f"{ratio:.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f}; goal {row.least:g})"
    )
    print(f"measured: {row.name}", file=sys.stderr)
    return [line], [goal(f"{row.name} ÷ {other}", ratio, "≥", row.least)]


def main() -> None:
    parser = argparse.ArgumentParser()
    for name in ("bin", "dir", "rounds", "image", "out"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("only", nargs="*")
    args = parser.parse_args()
    sh("ip link set lo up; sysctl -qw net.ipv4.ip_forward=1")
    programs = [args.bin, str(Path(args.bin).with_name("netpipe-member"))]
    with contextlib.ExitStack() as stack:
        h1, h2, outside = (stack.enter_context(machine(nth, programs)) for nth in (1, 2, 3))
        for host in (h1, h2, outside):
            with open(args.image, "rb") as image:
                load = [*host.inside, "docker import - apps >/dev/null"]
                subprocess.run(load, stdin=image, check=True)
        prepare(h1, h2, outside)
        rows = [row for row in all_rows(h1, outside) if asked(row.name, args.only)]
        results = [measure(row, int(args.rounds)) for row in rows]
    conclude(results, args.out, f"{args.dir}/requests.json")


if __name__ == "__main__":
    main()
