//! Networks, bridges and tunnels of a topology file.

use std::sync::LazyLock;

use super::declared::DeclaredKeys;
use super::problem::{Problems, Spot};
use super::reader::{Fields, Keys, each, fields, join, keys, seconds, value};
use super::tree::{Entry, Node, Value};
use crate::{
    BridgeOptions, Datapath, IfName, LinkSpec, MacSpec, Mtu, NetworkAddOptions, NetworkName,
    NetworkRequest, PortVlans, TunnelKind, TunnelLinkOptions, TunnelOptions, TunnelSpec, VlanEdits,
    VlanProtocol, ip,
};
use netpipe_base::Error;

static NETWORK_OPTIONS: LazyLock<DeclaredKeys<NetworkAddOptions>> =
    LazyLock::new(DeclaredKeys::new);
static BRIDGE_OPTIONS: LazyLock<DeclaredKeys<BridgeOptions>> = LazyLock::new(DeclaredKeys::new);
static TUNNEL_ENDS: LazyLock<DeclaredKeys<TunnelOptions>> = LazyLock::new(DeclaredKeys::new);
static TUNNEL_LINK: LazyLock<DeclaredKeys<TunnelLinkOptions>> = LazyLock::new(DeclaredKeys::new);

/// The keys of a network.
pub(super) static NETWORK: Keys = Keys::new(|| NETWORK_OPTIONS.list_keys());

/// The keys of a bridge.
pub(super) static BRIDGE: Keys = Keys::new(|| BRIDGE_OPTIONS.list_keys());

/// The keys of a bridge's port that is more than a name.
static PORT: Keys = Keys::new(|| keys("name take-address confirm"));

/// The keys of a tunnel.
pub(super) static TUNNEL: Keys = Keys::new(|| {
    let declared = [TUNNEL_ENDS.list_keys(), TUNNEL_LINK.list_keys()].concat();
    [keys("kind"), declared, keys("peer/peers")].concat()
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

impl From<IfName> for PortItem {
    fn from(name: IfName) -> Self {
        Self {
            name,
            take: None,
            confirm: None,
        }
    }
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
        let options = NETWORK_OPTIONS.read_options(&found, &[], problems)?;
        if !options.nat && found.node("tenant").is_none() {
            let hint = "specify one, such as subnet: 10.1.0.0/24, or a list for dual stack";
            found.need("subnet", hint, problems);
        }
        if problems.count() > before {
            return None;
        }

        let request = options.into_request().and_then(NetworkRequest::validated);
        let request = problems.sift(found.spot, path, request);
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
        let options = BRIDGE_OPTIONS.read_options(&found, &["port"], problems)?;
        let ports = ports(&found, problems);
        if found.node("vlan-protocol").is_some() && !options.vlan_filtering {
            let error = Error::usage("`vlan-protocol` is for a bridge with VLAN filtering")
                .hint("specify vlan-filtering: true as well");
            found.refuse("vlan-protocol", problems, error);
        }

        let item = BridgeItem {
            spot: entry.spot,
            ports,
            ..problems.sift(found.spot, path, options.into_item(&name?))?
        };
        (problems.count() == before).then_some(item)
    })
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
        return value(node, path, problems, str::parse::<IfName>).map(PortItem::from);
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
    let ends = TUNNEL_ENDS.read_options(found, &[], problems)?;
    let link = TUNNEL_LINK.read_options(found, &[], problems)?;

    let mut spec = link.add_to(ends.spec(kind?, name?));
    spec.peers
        .extend(found.several_parsed("peer", problems, ip));
    Some(spec)
}

pub(super) fn vlans(node: Option<&Node>, problems: &mut Problems) -> Vec<VlanItem> {
    named(node, "vlans", problems, |entry, path, problems| {
        let port = problems.sift(entry.spot, path, entry.key.parse());
        let found = fields(&entry.node, path, &VLAN, problems)?;
        found.need("bridge", "specify the port's bridge", problems);
        let mut added = PortVlans::default();
        for (key, untagged) in [("tagged", false), ("untagged", true)] {
            let vlans = found.joined(key, ",", problems, str::parse);
            added.add(&vlans.unwrap_or_default(), untagged);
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
