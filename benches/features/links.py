"""Single links, and ten at a time, on a host whose LAN has a DHCP server."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

from report import Result
from timing import TWICE_AS_FAST, Row, Shell, at_once, compare, shell_on, single_host

NUMBER = 10
LAN = f"198.19.{NUMBER}"
RANGE = f"{LAN}.130-{LAN}.200"  # for `auto`; the DHCP server has the addresses below
TEN = [f"pod{nth}" for nth in range(10)]
SLOWEST_TEN = 1.5  # times one
PLUGINS = "/usr/lib/cni"

DETACH, UNLINK = "netpipe detach netns:pod0", "ip -n pod0 link del eth1"
UDHCPC_SCRIPT = """#!/bin/sh
if [ "$1" = bound ]; then
  ip address add "$ip/$mask" dev "$interface" && ip route add default via "$router"
fi"""


@contextlib.contextmanager
def host_with_pods(program: str, directory: Path) -> Iterator[Shell]:
    with single_host(program, directory, NUMBER) as host:
        for name in TEN:
            host.add_netns(name)
        shell = shell_on(host)
        shell.run(f"""netpipe bridge add br0; ip link add hand0 up type bridge
            netpipe network add lan --subnet {LAN}.0/24 --gateway {LAN}.1 --range {RANGE}""")
        yield shell


def plug_by_hand(netns: str, nth: int) -> str:
    return f"""ip link add to-{netns} up master hand0 type veth peer name eth1 netns {netns}
        ip -n {netns} address add 10.0.0.{nth + 2}/24 dev eth1; ip -n {netns} link set eth1 up"""


def lan(program: str, directory: Path, rounds: int) -> list[Result]:
    """Each address is probed, and the waits should overlap."""
    lines = [f"attach netns:{name} macvlan:eth0 auto --network lan" for name in TEN]
    link = {"link": "macvlan:eth0", "ifname": "eth1", "network": "lan", "address": "auto"}
    topology = {"version": 1, "attachments": {f"netns:{name}": [link] for name in TEN}}
    ways = {
        "commands": at_once(f"netpipe {line}" for line in lines),
        "batch": "netpipe batch ten.batch",
        "apply": "netpipe apply -f ten.json",
    }
    detach = Row("", at_once(f"netpipe detach netns:{name}" for name in TEN), DETACH)

    results = []
    with host_with_pods(program, directory) as shell:
        shell.write("ten.batch", "\n".join(lines))
        shell.write("ten.json", json.dumps(topology))
        for name, script in ways.items():
            attach = Row(f"`auto` in a LAN, {name}", script, f"netpipe {lines[0]}", SLOWEST_TEN)
            results += compare(rounds, shell, ("ten", "one"), attach, detach)
    return results


def dhcp(program: str, directory: Path, rounds: int) -> list[Result]:
    server = ["dnsmasq", "-k", "-C", "/dev/null", "-p", "0", "-u", "root", "--pid-file="]
    server += ["--leasefile-ro", "--no-ping", f"--dhcp-range={LAN}.20,{LAN}.120,2m"]
    udhcpc = """ip link add link eth0 name eth1 netns pod0 type macvlan mode bridge
        ip -n pod0 link set eth1 up; ip netns exec pod0 busybox udhcpc -fnq -i eth1 -s ./bound"""
    attach = "netpipe attach netns:pod0 macvlan:eth0 dhcp"
    rows = [
        Row("DHCP", f"{attach} --no-probe", udhcpc, TWICE_AS_FAST),
        Row("DHCP with a probe", attach, f"{udhcpc} -a", TWICE_AS_FAST),
    ]

    results = []
    with host_with_pods(program, directory) as shell, subprocess.Popen(server) as dnsmasq:
        try:
            shell.write("bound", UDHCPC_SCRIPT)
            shell.run("chmod +x bound")
            for row in rows:
                results += compare(
                    rounds, shell, ("netpipe", "udhcpc"), row, Row("", DETACH, UNLINK)
                )
        finally:
            dnsmasq.terminate()
    return results


def deletions(program: str, directory: Path, rounds: int) -> list[Result]:
    """`ip` records and checks nothing, so the rows that add have no goal."""
    attaches = [f"attach netns:{name} br0 10.1.0.{nth + 2}/24" for nth, name in enumerate(TEN)]
    plugs = [plug_by_hand(name, nth) for nth, name in enumerate(TEN)]
    rows = [
        Row("attach", f"netpipe {attaches[0]}", plugs[0]),
        Row("detach", DETACH, UNLINK, TWICE_AS_FAST),
        Row("batch of ten", "netpipe batch ten.batch", "\n".join(plugs)),
        Row(
            "ten detaches at once",
            at_once(f"netpipe detach netns:{name}" for name in TEN),
            at_once(f"ip -n {name} link del eth1" for name in TEN),
            TWICE_AS_FAST,
        ),
        Row("bridge add", "netpipe bridge add br1", "ip link add hand1 up type bridge"),
        Row("bridge del", "netpipe bridge del br1", "ip link del hand1", TWICE_AS_FAST),
        Row(
            "tunnel add",
            f"netpipe tunnel add vxlan vx1 --remote {LAN}.1 --vni 1 --bridge br0",
            f"ip link add hand2 up master hand0 type vxlan id 2 remote {LAN}.1 dstport 4789",
        ),
        Row("tunnel del", "netpipe tunnel del vx1", "ip link del hand2", TWICE_AS_FAST),
    ]
    with host_with_pods(program, directory) as shell:
        shell.write("ten.batch", "\n".join(attaches))
        return compare(rounds, shell, ("netpipe", "ip"), *rows)


def cni(program: str, directory: Path, rounds: int) -> list[Result]:
    """Neither side probes, for the standard plugins cannot."""

    def call(command: str, plugin: str, config: str) -> str:
        pod = "CNI_CONTAINERID=pod0 CNI_NETNS=/run/netns/pod0 CNI_IFNAME=eth0"
        return f"CNI_COMMAND={command} {pod} CNI_PATH={PLUGINS} {plugin} <{config}"

    def configure(shell: Shell, name: str, kind: str, keys: dict[str, object], octet: int) -> None:
        ipam = {"type": "netpipe", "subnet": f"10.{octet}.0.0/24"}
        if kind != "netpipe":
            ipam |= {"type": "host-local", "dataDir": f"{shell.directory}/host-local"}
        config = {"cniVersion": "1.0.0", "name": name, "type": kind, "ipam": ipam} | keys
        shell.write(name, json.dumps(config))

    results = []
    with host_with_pods(program, directory) as shell:
        configure(shell, "own-bridge", "netpipe", {"bridge": "cni0", "isGateway": True}, 2)
        configure(shell, "bridge", "bridge", {"bridge": "cni1", "isGateway": True}, 3)
        configure(shell, "own-macvlan", "netpipe", {"master": "eth0", "no-probe": True}, 4)
        configure(shell, "macvlan", "macvlan", {"master": "eth0"}, 5)
        for kind in ("bridge", "macvlan"):
            rows = [
                Row(
                    f"CNI {command}, {kind}",
                    call(command, "netpipe", f"own-{kind}"),
                    call(command, f"{PLUGINS}/{kind}", kind),
                    TWICE_AS_FAST,
                )
                for command in ("ADD", "DEL")
            ]
            results += compare(rounds, shell, ("netpipe", "standard"), *rows)
    return results
