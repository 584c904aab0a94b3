"""A tenant's VLAN beside Docker's bridge, and beside a trunk that is made by hand."""

import json
import os
import shutil
import sys
from pathlib import Path

from agent import Agent
from exchanges import MODES, build_exchange, exchanges
from hosts import address_of, fabric, plug, until
from lab import OWN, End, Way
from report import Result
from run import named_netns, sh
from table import LEGEND, figures, table

OF_DOCKERS_BRIDGE = 1.0
OF_GRETAP = 0.9
GRETAP_MTU = 1500 - 20 - 4 - 14 - 4  # IPv4, GRE, Ethernet and the tag
# The least that a host with Docker has. It makes the kernel track the trunk's packets.
NAT = """table ip nat { chain out {
    type nat hook postrouting priority srcnat; ip saddr 172.17.0.0/16 masquerade; }; }"""


def way(label: str, client: str, server: str, address: str) -> Way:
    """`client` and `server` are paths of namespaces. Only IPv4 is measured."""
    addresses = (address, "")
    return Way("", label, End(client, ("", "")), End(server, addresses), addresses)


def measure(title: str, exchange: str, ways: list[Way], rounds: int, goal: float) -> Result:
    """The peer comes first."""
    columns = {mode: exchanges(exchange, ways, 0, mode, rounds) for mode in MODES}
    print(f"measured: {title}", file=sys.stderr)
    return table(title, columns), [
        figure
        for mode, costs in columns.items()
        for figure in figures(f"{title}, {mode}", costs, {OWN: goal})
    ]


def br_netfilter(value: int) -> str:
    """The command that turns it on or off, if the kernel has it."""
    return f"sysctl -qew net.bridge.bridge-nf-call-iptables={value}"


def start_pair(url: str, network: str, label: str) -> Way:
    names = [f"{network}-client", f"{network}-server"]
    for name in names:
        sh(f"docker -H {url} run -d --name {name} --network {network} local/busybox")
    client, server = json.loads(sh(f"docker -H {url} inspect {' '.join(names)}"))
    address = server["NetworkSettings"]["Networks"][network]["IPAddress"]
    first, second = (f"/proc/{one['State']['Pid']}/ns/net" for one in (client, server))
    return way(label, first, second, address)


def one_host(program: str, directory: Path, rounds: int) -> list[Result]:
    """This program's namespace is the host, with Docker."""
    url, state = os.environ["NETPIPE_TEST_ENGINE"], directory / "site-host"
    shutil.rmtree(state, ignore_errors=True)
    netpipe = f"{program} --state-dir {state} --engine {url}"
    exchange = build_exchange(str(directory))
    sh(f"""{br_netfilter(1)}; docker -H {url} network create plain
        {netpipe} network add acme --vlan 10; {netpipe} network add emca --vlan 20""")

    socket = f"{os.environ['NETPIPE_TEST_PLUGINS']}/netpipe.sock"
    with Agent([*netpipe.split(), "agent", "--docker-plugin", socket]):
        until(["docker", "-H", url, "network", "inspect", "acme", "emca"])
        networks = {"plain": "Docker", "acme": OWN, "emca": f"{OWN}, a twin"}
        ways = [start_pair(url, network, label) for network, label in networks.items()]
        results: list[Result] = [(LEGEND, [])]
        for title, value in (("one host", 0), ("one host, br_netfilter", 1)):
            sh(br_netfilter(value))
            results.append(measure(title, exchange, ways, rounds, OF_DOCKERS_BRIDGE))
        sh(f"docker -H {url} rm -f $(docker -H {url} ps -aq)")
    return results


def make_trunk_end(number: int, other: int) -> None:
    """The host `trunkN`, whose container `handN` has 10.1.0.N in VLAN 10 of a gretap trunk."""
    host, container = f"trunk{number}", f"hand{number}"
    named_netns(host)
    named_netns(container)
    plug(host, number)
    sh(f"""ip netns exec {host} sh -ec '{br_netfilter(0)}
          ip link add br0 up type bridge vlan_filtering 1
          ip link add wan up master br0 type gretap \
            local {address_of(number)} remote {address_of(other)}
          bridge vlan add dev wan vid 10
          ip link add port up master br0 mtu {GRETAP_MTU} type veth \
            peer name eth1 mtu {GRETAP_MTU} netns {container}
          bridge vlan add dev port vid 10 pvid untagged'
        ip -n {container} address add 10.1.0.{number}/16 dev eth1
        ip -n {container} link set eth1 up""")


def between_hosts(program: str, directory: Path, rounds: int) -> list[Result]:
    """This program's namespace is the router between the hosts."""
    exchange = build_exchange(str(directory))
    for number, other in ((11, 12), (12, 11), (13, 14), (14, 13)):
        make_trunk_end(number, other)
    for number in (13, 14):
        sh(f"ip netns exec trunk{number} nft '{NAT}'")
    with fabric(program, directory / "site-gre", 2, transport="gre", options="--vlan 10") as hosts:
        for last, host in enumerate(hosts, 5):
            host.attach(f"own{last}", f"10.1.0.{last}")
            sh(f"nsenter -t {host.keeper.pid} -n {br_netfilter(0)}")
        until(["ip", "netns", "exec", "own5", "ping", "-c", "1", "-W", "1", "10.1.0.6"])

        ways = [
            way("gretap by hand", "/run/netns/hand11", "/run/netns/hand12", "10.1.0.12"),
            way("gretap, hosts with NAT", "/run/netns/hand13", "/run/netns/hand14", "10.1.0.14"),
            way(OWN, "/run/netns/own5", "/run/netns/own6", "10.1.0.6"),
        ]
        return [measure("GRE", exchange, ways, rounds, OF_GRETAP)]
