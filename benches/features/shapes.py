"""Topologies that grow in different directions. Each has the network `n0`."""

import argparse
from collections.abc import Callable
from dataclasses import dataclass, field

from hosts import address_of
from timing import FAR_PREFIX

Options = dict[str, str | int | list[str]]


@dataclass
class Topology:
    """Its first two containers are in `n0`. The host's number keeps their names and its VNIs
    apart from another host's."""

    host: int
    networks: dict[str, Options] = field(default_factory=dict)
    bridges: dict[str, Options] = field(default_factory=dict)
    tunnels: dict[str, Options] = field(default_factory=dict)
    attachments: dict[str, Options] = field(default_factory=dict)

    @property
    def prefix(self) -> str:
        return f"h{self.host}c"

    def add_network(self, containers: int, bridge: str = "", **options: int) -> str:
        """Returns its bridge, which is a new one unless it is named."""
        nth = len(self.networks)
        bridge = bridge or f"br{nth}"
        self.bridges[bridge] = {}
        self.networks[f"n{nth}"] = {"bridge": bridge, "subnet": f"10.{nth}.0.0/16", **options}
        for member in range(containers):
            address = f"10.{nth}.{member // 250 + 1}.{member % 250 + 1}/16"
            link: Options = {"link": f"net:n{nth}", "ifname": "eth1", "address": address}
            self.attachments[f"{self.prefix}{len(self.attachments)}"] = link
        return bridge

    def add_vxlan(self, bridge: str) -> None:
        vni = self.host * 1000 + len(self.tunnels)
        remote = f"{FAR_PREFIX}.{vni % 250 + 1}"
        self.tunnels[f"vx{vni}"] = {"kind": "vxlan", "remote": remote, "vni": vni, "bridge": bridge}

    def add_gretap(self, bridge: str, peers: int, **options: str) -> None:
        remotes = [f"{FAR_PREFIX}.{nth + 1}" for nth in range(peers)]
        self.tunnels["wan"] = {
            "kind": "gretap",
            "remote": remotes,
            "key": 7,
            "bridge": bridge,
            **options,
        }

    def as_file(self) -> dict[str, object]:
        return {
            "version": 1,
            "name": "bench",
            "networks": self.networks,
            "bridges": self.bridges,
            "tunnels": self.tunnels,
            "attachments": {f"netns:{name}": [link] for name, link in self.attachments.items()},
        }

    def far_ends(self, group: int) -> str:
        """For `ip -batch` on the router: the other end of each tunnel."""
        kinds = []
        for tunnel in self.tunnels.values():
            remotes = tunnel["remote"]
            for remote in remotes if isinstance(remotes, list) else [remotes]:
                kind = f"{tunnel['kind']} local {remote} remote {address_of(self.host)}"
                is_vxlan = "vni" in tunnel
                own = f"id {tunnel['vni']} dstport 4789" if is_vxlan else f"key {tunnel['key']}"
                kinds.append(f"{kind} {own}")
        return "\n".join(
            f"link add far{self.host}-{nth} up group {group} type {kind}"
            for nth, kind in enumerate(kinds)
        )

    def as_ip_batch(self, group: int) -> str:
        """The same links, all in one group. Its tunnels must be VXLAN."""
        lines = [f"link add {name} up group {group} type bridge" for name in self.bridges]
        for name, tunnel in self.tunnels.items():
            kind = f"vxlan id {tunnel['vni']} remote {tunnel['remote']} dstport 4789"
            lines.append(f"link add {name} up group {group} master {tunnel['bridge']} type {kind}")
        for name, link in self.attachments.items():
            bridge = self.networks[str(link["link"]).removeprefix("net:")]["bridge"]
            kind = f"veth peer name eth1 netns {name}"
            lines.append(f"link add {name} up group {group} master {bridge} type {kind}")
        return "\n".join(lines)


def mixed(topology: Topology, objects: int) -> None:
    for _ in range(objects // 15):
        topology.add_network(6)
        topology.add_vxlan(topology.add_network(4))


def tunnels(topology: Topology, count: int) -> None:
    topology.add_network(2)
    for nth in range(count):
        topology.bridges[f"far{nth}"] = {}
        topology.add_vxlan(f"far{nth}")


def vlans(topology: Topology, count: int) -> None:
    for nth in range(count):
        topology.add_network(2, "br0", vlan=nth + 10)
    topology.add_gretap("br0", 1, trunk=f"10-{count + 9}")


def gre_mesh(topology: Topology, peers: int) -> None:
    topology.add_gretap(topology.add_network(2), peers)


def containers(topology: Topology, count: int) -> None:
    topology.add_network(count)


@dataclass(frozen=True)
class Shape:
    name: str
    fill: Callable[[Topology, int], None]
    size: int  # the larger one
    # Commands that add one more of its objects, and remove it again.
    changes: dict[str, str] = field(default_factory=dict)
    link_type: str = "vxlan id 1 dstport 4789"  # as `ip link add` takes it, if the kernel has it
    in_etcd: bool = False


def list_shapes(sizes: argparse.Namespace) -> list[Shape]:
    far = f"{FAR_PREFIX}.254"
    gretap = f"gretap remote {far}"
    tunnel_changes = {
        "tunnel add": f"netpipe tunnel add vxlan extra --remote {far} --vni 9999 --bridge br0",
        "tunnel del": "netpipe tunnel del extra",
    }
    vlan_changes = {
        "vlan add": "netpipe vlan add br0 wan 4000",
        "vlan del": "netpipe vlan del br0 wan 4000",
    }
    peer_changes = {
        "peer add": f"netpipe tunnel peer add wan {far}",
        "peer del": f"netpipe tunnel peer del wan {far}",
    }
    return [
        Shape("objects", mixed, 150),
        Shape("etcd", mixed, 150, in_etcd=True),
        Shape("tunnels", tunnels, int(sizes.tunnels), tunnel_changes),
        Shape("VLANs", vlans, int(sizes.vlans), vlan_changes, gretap),
        Shape("GRE peers", gre_mesh, int(sizes.peers), peer_changes, gretap),
        Shape("containers", containers, int(sizes.containers)),
    ]
