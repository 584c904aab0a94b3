//! Networks, bridges and tunnels of a topology file.

use super::problem::{Problems, Spot};
use super::reader::{Fields, Keys, each, fields, join, keys, seconds, value};
use super::tree::{Entry, Node, Value};
use crate::{
    AddressRange, Datapath, Exit, IfName, LinkKind, LinkSpec, MacSpec, Mtu, NetworkName,
    NetworkRequest, NetworkSpec, PortVlans, StaticAddress, Tos, Ttl, TunnelKind, TunnelSpec,
    VlanChoice, VlanEdits, VlanProtocol, destination, ip, is_ovs_name, subnet,
};
use netpipe_base::Error;

/// The keys of a network.
pub(super) static NETWORK: Keys = Keys::new(|| {
    keys(
        "bridge vlan subnet/subnets gateway/gateways range/ranges exclude tenant internal layer2 nat ipv6 \
         default-route port-security in out exit",
    )
});

/// The keys of a bridge.
pub(super) static BRIDGE: Keys = Keys::new(|| {
    keys("address/addresses mtu mac stp ovs datapath vlan-filtering vlan-protocol port/ports")
});

/// The keys of a bridge's port that is more than a name.
static PORT: Keys = Keys::new(|| keys("name take-address confirm"));

/// The keys of a tunnel.
pub(super) static TUNNEL: Keys = Keys::new(|| {
    keys(
        "kind local remote/remotes group key vni bridge vlan trunk dev ttl tos port mtu no-learning
         address/addresses route/routes peer/peers",
    )
});

/// The keys of a port's VLANs.
static VLAN: Keys = Keys::new(|| keys("bridge tagged untagged pvid no-default"));

/// A network of a file.
#[derive(Debug, Clone)]
pub struct NetworkItem {
    pub spot: Spot,
    pub name: NetworkName,
    /// Its properties, some of which a served network may leave open.
    pub request: NetworkRequest,
}

/// A bridge of a file.
#[derive(Debug, Clone)]
pub struct BridgeItem {
    pub spot: Spot,
    pub name: IfName,
    pub ovs: bool,
    pub datapath: Option<Datapath>,
    /// Addresses of the host on it.
    pub addresses: Vec<ipnetwork::IpNetwork>,
    pub mtu: Option<Mtu>,
    pub mac: Option<MacSpec>,
    pub stp: bool,
    /// The VLAN protocol, if VLAN filtering is to be on.
    pub vlans: Option<VlanProtocol>,
    /// Links of the host that are its ports.
    pub ports: Vec<PortItem>,
}

/// A port of a bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortItem {
    pub name: IfName,
    /// Whether the bridge takes its addresses and routes; none if it is to be a port and no
    /// more, as with `bridge add --port`.
    pub take: Option<bool>,
    /// How long its gateways have to answer.
    pub confirm: Option<u32>,
}

/// A tunnel of a file.
#[derive(Debug, Clone)]
pub struct TunnelItem {
    pub spot: Spot,
    pub spec: TunnelSpec,
}

/// The VLANs of a bridge port.
#[derive(Debug, Clone)]
pub struct VlanItem {
    pub bridge: IfName,
    pub port: IfName,
    pub edits: VlanEdits,
}

/// Reads a section that maps names to things.
fn named<T>(
    node: Option<&Node>,
    path: &str,
    problems: &mut Problems,
    read: impl Fn(&Entry, &str, &mut Problems) -> Option<T>,
) -> Vec<T> {
    let Some(node) = node else {
        return Vec::new();
    };
    match &node.value {
        Value::Empty => Vec::new(),
        Value::Map(entries) => {
            let read = |entry: &Entry| read(entry, &join(path, &entry.key), problems);
            entries.iter().filter_map(read).collect()
        }
        _ => {
            let error = Error::usage(format!("this is {}, not a mapping", node.kind()))
                .hint("write each name as a key, and its properties below");
            problems.add(node.spot, path, error);
            Vec::new()
        }
    }
}

pub(super) fn networks(node: Option<&Node>, problems: &mut Problems) -> Vec<NetworkItem> {
    named(node, "networks", problems, |entry, path, problems| {
        let name: Option<NetworkName> = problems.sift(entry.spot, path, entry.key.parse());
        let found = fields(&entry.node, path, &NETWORK, problems)?;
        let before = problems.count();
        let vlan: Option<VlanChoice> = found.one("vlan", problems);
        let exit = Exit::joined(found.several("exit", problems));
        let spec = NetworkSpec {
            exit: exit
                .map_err(|error| found.refuse("exit", problems, error))
                .ok()
                .flatten(),
            bridge: found.one("bridge", problems),
            vlan: vlan.and_then(VlanChoice::id),
            subnets: found.several_parsed("subnet", problems, subnet),
            gateways: found.several_parsed("gateway", problems, ip),
            ranges: found.several::<AddressRange>("range", problems),
            exclude: found.several::<AddressRange>("exclude", problems),
            tenant: found.one("tenant", problems),
            internal: found.flag("internal", problems),
            layer2: found.flag("layer2", problems),
            nat: found.flag("nat", problems),
            default_route: found.flag("default-route", problems),
            port_security: found.flag("port-security", problems),
            inbound: found.access_list("in", problems),
            outbound: found.access_list("out", problems),
        };
        if !spec.nat && found.node("tenant").is_none() {
            let hint = "specify one, such as subnet: 10.1.0.0/24, or a list for dual stack";
            found.need("subnet", hint, problems);
        }
        let request = NetworkRequest {
            spec,
            auto_vlan: vlan == Some(VlanChoice::Auto),
            ipv6: found.flag("ipv6", problems),
            ipv4: false,
        };
        if problems.count() > before {
            return None;
        }
        let request = problems.sift(found.spot, path, request.validated());
        Some(NetworkItem {
            spot: entry.spot,
            name: name?,
            request: request?,
        })
    })
}

pub(super) fn bridges(node: Option<&Node>, problems: &mut Problems) -> Vec<BridgeItem> {
    named(node, "bridges", problems, |entry, path, problems| {
        let before = problems.count();
        let name: Option<LinkSpec> = problems.sift(entry.spot, path, entry.key.parse());
        let found = fields(&entry.node, path, &BRIDGE, problems)?;
        let addresses: Vec<StaticAddress> = found.several("address", problems);
        if let Some(address) = addresses.iter().find(|one| one.gateway.is_some()) {
            let error = Error::usage(format!("`{address}` names a gateway"))
                .hint("the address of a bridge has no gateway");
            found.refuse("address", problems, error);
        }
        let filtering = found.flag("vlan-filtering", problems);
        let protocol: Option<VlanProtocol> = found.one("vlan-protocol", problems);
        if protocol.is_some() && !filtering {
            let error = Error::usage("`vlan-protocol` is for a bridge with VLAN filtering")
                .hint("specify vlan-filtering: true as well");
            found.refuse("vlan-protocol", problems, error);
        }
        let datapath = found.one("datapath", problems);
        let ovs = is_ovs(&found, name.as_ref(), datapath, problems);
        let item = BridgeItem {
            spot: entry.spot,
            ovs,
            datapath,
            addresses: addresses.iter().map(|address| address.ip).collect(),
            mtu: found.one("mtu", problems),
            mac: found.one("mac", problems),
            stp: found.flag("stp", problems),
            vlans: filtering.then_some(protocol.unwrap_or(VlanProtocol::Dot1q)),
            ports: ports(&found, problems),
            name: name?.name,
        };
        if ovs && item.vlans == Some(VlanProtocol::Dot1ad) {
            let error = Error::usage("`vlan-protocol` is for a Linux bridge");
            found.refuse("vlan-protocol", problems, error);
        }
        (problems.count() == before).then_some(item)
    })
}

fn is_ovs(
    found: &Fields<'_>,
    name: Option<&LinkSpec>,
    datapath: Option<Datapath>,
    problems: &mut Problems,
) -> bool {
    let asked = found.flag("ovs", problems);
    let Some(LinkSpec { kind, name }) = name else {
        return asked;
    };
    let ovs = match kind {
        Some(LinkKind::Ovs) => true,
        Some(LinkKind::Bridge) if asked => {
            let error = Error::usage("`bridge:` names a Linux bridge, and `ovs` another")
                .hint("leave one of the two out");
            found.refuse("ovs", problems, error);
            true
        }
        Some(LinkKind::Bridge) => false,
        Some(kind) => {
            let error = Error::usage(format!("`{kind}` is not a kind of bridge"))
                .hint("specify a bare name, `bridge:NAME` or `ovs:NAME`");
            problems.add(found.spot, &found.path, error);
            false
        }
        None => asked || is_ovs_name(name),
    };
    if datapath.is_some() && !ovs {
        let error = Error::usage("`datapath` is for an Open vSwitch bridge")
            .hint("specify ovs: true as well");
        found.refuse("datapath", problems, error);
    }
    ovs
}

/// The ports of a bridge.
fn ports(found: &Fields<'_>, problems: &mut Problems) -> Vec<PortItem> {
    let Some(node) = found.node("port") else {
        return Vec::new();
    };
    each(node, &found.path_of("port"), |node, path| {
        port(node, path, problems)
    })
}

/// A port: its name, or a mapping where there is more to say.
fn port(node: &Node, path: &str, problems: &mut Problems) -> Option<PortItem> {
    if !matches!(node.value, Value::Map(_)) {
        return Some(PortItem {
            name: value(node, path, problems, str::parse)?,
            take: None,
            confirm: None,
        });
    }
    let found = fields(node, path, &PORT, problems)?;
    found.need("name", "specify the link: name: eth0", problems);
    let take = found.flag("take-address", problems);
    let confirm = found.parsed("confirm", problems, |text| {
        seconds(text, 3600, "write a number of seconds from 1 to 3600")
    });
    if confirm.is_some() && !take {
        let error = Error::usage("`confirm` needs `take-address`")
            .hint("specify take-address: true as well");
        found.refuse("confirm", problems, error);
    }
    Some(PortItem {
        name: found.one("name", problems)?,
        take: Some(take),
        confirm,
    })
}

pub(super) fn tunnels(node: Option<&Node>, problems: &mut Problems) -> Vec<TunnelItem> {
    named(node, "tunnels", problems, |entry, path, problems| {
        let before = problems.count();
        let name: Option<IfName> = problems.sift(entry.spot, path, entry.key.parse());
        let found = fields(&entry.node, path, &TUNNEL, problems)?;
        let spec = tunnel(&found, name, problems)?;
        if problems.count() > before {
            return None;
        }
        Some(TunnelItem {
            spot: entry.spot,
            spec: problems.sift(found.spot, path, spec.validated())?,
        })
    })
}

fn tunnel(found: &Fields<'_>, name: Option<IfName>, problems: &mut Problems) -> Option<TunnelSpec> {
    let kind: Option<TunnelKind> = found.one("kind", problems);
    let hint = "it is gre, gretap, ip6gretap, vxlan or geneve";
    found.need("kind", hint, problems);
    let ttl: Option<Ttl> = found.one("ttl", problems);
    let tos: Option<Tos> = found.one("tos", problems);
    let mut remotes = found.several_parsed("remote", problems, ip).into_iter();
    Some(TunnelSpec {
        kind: kind?,
        name: name?,
        local: found.parsed("local", problems, ip),
        remote: remotes.next(),
        peers: remotes
            .chain(found.several_parsed("peer", problems, ip))
            .collect(),
        group: found.parsed("group", problems, ip),
        key: found.one("key", problems),
        vni: found.one("vni", problems),
        dev: found.one("dev", problems),
        ttl: ttl.map_or(64, |ttl| ttl.0),
        tos: tos.map_or(0, |tos| tos.0),
        port: found.one("port", problems),
        mtu: found.one("mtu", problems),
        learning: !found.flag("no-learning", problems),
        bridge: found.one("bridge", problems),
        vlan: found.one("vlan", problems),
        vlans: VlanEdits::of_trunk(found.joined("trunk", ",", problems)),
        addresses: found.several("address", problems),
        routes: found.several_parsed("route", problems, destination),
    })
}

pub(super) fn vlans(node: Option<&Node>, problems: &mut Problems) -> Vec<VlanItem> {
    named(node, "vlans", problems, |entry, path, problems| {
        let port = problems.sift(entry.spot, path, entry.key.parse());
        let found = fields(&entry.node, path, &VLAN, problems)?;
        found.need("bridge", "specify the port's bridge", problems);
        let mut added = PortVlans::default();
        for (key, untagged) in [("tagged", false), ("untagged", true)] {
            added.add(
                &found.joined(key, ",", problems).unwrap_or_default(),
                untagged,
            );
        }
        added.pvid = found.one("pvid", problems);
        if added.pvid.is_some_and(|id| !added.contains(id)) {
            let error = Error::usage("the port is not in this VLAN");
            found.refuse("pvid", problems, error.hint("add it to `untagged`"));
        }
        let no_default = found.flag("no-default", problems);
        Some(VlanItem {
            bridge: found.one("bridge", problems)?,
            port: port?,
            edits: VlanEdits { added, no_default },
        })
    })
}
