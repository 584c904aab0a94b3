"""Machines with Docker alone, a swarm, netpipe alone and a fabric, and the paths through them.

The namespace of this program is their router, and also the outside.
"""

import contextlib
import json
import os
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from machines import Machine, machine
from run import sh

ONE_HOST, BETWEEN, PORT, OUTBOUND = "one host", "between hosts", "published port", "outbound"
BRIDGE = "attached bridge"
OWN = "netpipe"  # the label of its plain path, with which its other labels begin
FAMILIES = ("IPv4", "IPv6")
NETWORKS, CONTAINERS = 10, 3  # that a populated host has more, and the containers of each
TEN_NAMES = "80 from " + " ".join([*(f"other{nth}" for nth in range(9)), "guarded-client"])


@dataclass(frozen=True)
class End:
    netns: str
    addresses: tuple[str, str]  # one of each family
    name: str = ""


@dataclass(frozen=True)
class Way:
    """A path that is measured."""

    row: str
    label: str
    client: End
    server: End
    addresses: tuple[str, str]  # to which the client connects
    port: int = 80
    server_port: int = 80
    base: str = ""  # the label of the path that differs only in a list, a service or nothing


OUTSIDE = End(f"/proc/{os.getpid()}/ns/net", ("203.0.113.1", "2001:db8:ffff::1"))


def together(*jobs: Callable[[], None]) -> None:
    with ThreadPoolExecutor(len(jobs)) as pool:
        for job in [pool.submit(job) for job in jobs]:
            job.result()


class Host:
    """Its number is part of its addresses and of the ports that its clients use outside."""

    def __init__(self, number: int, booted: Machine) -> None:
        self.number, self.run, self.pid = number, booted.run, booted.pid
        self.addresses = (f"198.18.{number}.10", f"2001:db8:{number}::10")
        sh(f"ip address add 2001:db8:{number}::1/64 dev m{number} nodad")
        # Docker loads br_netfilter only for a swarm, but a kernel may have it built in.
        self.run(f"""ip address replace {self.addresses[1]}/64 dev eth0 nodad
            ip route replace default via 2001:db8:{number}::1
            sysctl -qew net.bridge.bridge-nf-call-iptables=0 \
              net.bridge.bridge-nf-call-ip6tables=0""")

    def start(self, network: str, name: str, options: str = "") -> End:
        name = f"{network}-{name}"
        said = self.run(f"""docker rm -f {name} >/dev/null 2>&1
            docker run -d --name {name} --network {network} {options} busybox >/dev/null
            docker inspect {name}""")
        (found,) = json.loads(said)
        own = found["NetworkSettings"]["Networks"][network]
        netns = f"/proc/{self.pid}/root/proc/{found['State']['Pid']}/ns/net"
        return End(netns, (own["IPAddress"], own["GlobalIPv6Address"]), name)

    def attach(self, bridge: int, nth: int, options: str) -> End:
        end = self.start("none", f"{bridge}-{nth}")
        ipv4, ipv6 = f"10.{bridge}.0.{nth}", f"fd00:{bridge}::{nth}"
        self.run(f"netpipe attach {end.name} br{bridge} {ipv4}/24 {ipv6}/64 {options}")
        return replace(end, addresses=(ipv4, ipv6))

    def add_bridge(self, name: str, nth: int) -> None:
        self.run(f"docker network create --ipv6 --subnet fd01:{nth}::/64 {name}")

    def add_tenant(self, name: str, nth: int) -> None:
        subnets = f"--subnet 10.{nth}.0.0/24 --subnet fd00:{nth}::/64"
        self.run(f"netpipe network add {name} --tenant {name} {subnets}")
        # wrk opens more connections to the outside than a tenant may by default.
        self.run(f"netpipe tenant set {name} --max-connections 1000000")

    def service(self, name: str) -> tuple[str, str]:
        self.run(f"netpipe service show {name} | grep -w healthy")
        ipv4, ipv6 = json.loads(self.run(f"netpipe service show {name} --json"))["addresses"]
        return ipv4, ipv6

    def plain_ways(self, network: str, label: str, port: int, base: str = "") -> list[Way]:
        """The paths of a network that need no other host."""
        client, near = self.start(network, "client"), self.start(network, "near", f"-p {port}:80")
        far_port = port + 100 * self.number
        return [
            Way(ONE_HOST, label, client, near, near.addresses, base=base),
            Way(PORT, label, OUTSIDE, near, self.addresses, port, base=base),
            Way(OUTBOUND, label, client, OUTSIDE, OUTSIDE.addresses, far_port, far_port, base),
        ]


@dataclass
class Lab:
    stack: contextlib.ExitStack
    ways: dict[int, list[Way]] = field(default_factory=dict)  # by their first host's number
    single: list[tuple[Host, Callable[[str, int], None]]] = field(default_factory=list)

    def boot(self, number: int, program: str = "") -> Host:
        programs = [program, str(Path(program).with_name("netpipe-member"))] if program else []
        return Host(number, self.stack.enter_context(machine(number, programs)))

    def docker(self, number: int) -> None:
        host = self.boot(number)
        host.add_bridge("plain", 0)
        self.single.append((host, host.add_bridge))
        ways = host.plain_ways("plain", "Docker", 8080)
        self.ways[number] = [*ways, replace(ways[0], row=BRIDGE)]

    def bridges(self, number: int, program: str) -> None:
        host = self.boot(number, program)
        self.ways[number] = []
        for bridge, label, options, base in (
            (1, "netpipe", "", ""),
            (2, "netpipe, a twin", "", "netpipe"),
            (3, "netpipe, port security", "--port-security", "netpipe"),
        ):
            client, near = (host.attach(bridge, nth, options) for nth in (2, 3))
            self.ways[number].append(Way(BRIDGE, label, client, near, near.addresses, base=base))

    def swarm(self, number: int) -> None:
        first, second = self.boot(number), self.boot(number + 1)
        for host in (first, second):
            host.run("""sysctl -qew net.bridge.bridge-nf-call-iptables=1 \
                net.bridge.bridge-nf-call-ip6tables=1""")
        first.run(f"docker swarm init --advertise-addr {first.addresses[0]}")
        secret = first.run("docker swarm join-token -q worker")
        second.run(f"docker swarm join --token {secret} {first.addresses[0]}:2377")
        first.run("docker network create -d overlay --attachable swarm")
        client, far = first.start("swarm", "client"), second.start("swarm", "far")
        # A swarm allocates no IPv6 addresses, so its IPv4 is the peer of both families.
        ipv4 = far.addresses[0]
        self.ways[number] = [Way(BETWEEN, "Swarm, IPv4", client, far, (ipv4, ipv4))]

    def netpipe(self, number: int, program: str) -> None:
        host = self.boot(number, program)
        host.run("netpipe setup")
        for nth, name in enumerate(("shop", "twin", "guarded", "balanced", "admin"), 1):
            host.add_tenant(name, nth)
        self.single.append((host, host.add_tenant))
        ways = host.plain_ways("shop", OWN, 8080)
        ways += host.plain_ways("twin", f"{OWN}, a twin", 8081, OWN)
        client = host.start("guarded", "client")
        near = host.start("guarded", "near", f"-l 'netpipe.in={TEN_NAMES}'")
        ways.append(Way(ONE_HOST, f"{OWN}, a list", client, near, near.addresses, base=OWN))
        host.run(f"""! docker run --rm --network guarded busybox \
            ping -c 1 -W 1 {near.addresses[0]}""")
        client = host.start("balanced", "client")
        near = host.start("balanced", "near", "-l netpipe.service=api")
        address = host.service("api")
        ways.append(Way(ONE_HOST, f"{OWN}, a service", client, near, address, base=OWN))
        # These containers keep Docker's NAT rules for DNS, and so track their connections.
        client, near = (host.start("admin", it, "--cap-add NET_ADMIN") for it in ("client", "near"))
        ways.append(Way(ONE_HOST, f"{OWN}, NET_ADMIN", client, near, near.addresses, base=OWN))
        self.ways[number] = ways

    def fabric(self, number: int, program: str) -> None:
        first, second = self.boot(number, program), self.boot(number + 1, program)
        init = f"netpipe fabric init --transport vxlan --advertise {first.addresses[0]}"
        second.run(first.run(init).splitlines()[-1])
        ways = []
        for nth, (name, label) in enumerate([("wide", OWN), ("guarded", f"{OWN}, a list")], 1):
            first.add_tenant(name, nth)
            has_list = label != OWN
            options = f"-l 'netpipe.in={TEN_NAMES}'" if has_list else ""
            client, far = first.start(name, "client", options), second.start(name, "far", options)
            ways.append(Way(BETWEEN, label, client, far, far.addresses, base=OWN * has_list))
        first.add_tenant("shop", 3)
        self.ways[number] = ways + first.plain_ways("shop", f"{OWN} in a fabric", 8080)

    def row(self, name: str) -> list[Way]:
        """The peer comes first."""
        return [way for _, ways in sorted(self.ways.items()) for way in ways if way.row == name]

    def populate(self) -> None:
        """Gives more networks and containers to each host that is in no swarm or fabric."""

        def fill(host: Host, add: Callable[[str, int], None]) -> None:
            for nth in range(100, 100 + NETWORKS):
                add(f"more{nth}", nth)
                for one in range(CONTAINERS):
                    host.start(f"more{nth}", str(one), f"-p {nth}{one}:80" if one == 0 else "")

        together(*(partial(fill, *one) for one in self.single))


@contextlib.contextmanager
def lab(program: str, rows: Collection[str]) -> Iterator[Lab]:
    """Boots the machines for these rows."""
    sh(f"""ip link set lo up; sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
        ip address add {OUTSIDE.addresses[0]} dev lo
        ip address add {OUTSIDE.addresses[1]} dev lo""")
    with contextlib.ExitStack() as stack:
        made = Lab(stack)
        jobs = [partial(made.docker, 1)]
        if BRIDGE in rows:
            jobs.append(partial(made.bridges, 10, program))
        if BETWEEN in rows:
            jobs.append(partial(made.swarm, 2))
        if any(row != BRIDGE for row in rows):
            jobs += [partial(made.netpipe, 4, program), partial(made.fabric, 5, program)]
        together(*jobs)
        yield made
