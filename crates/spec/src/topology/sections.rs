//! Networks, bridges and tunnels of a topology file.

use std::sync::LazyLock;

use super::field_reader::{
    AllowedYamlKeys, MappingFields, allowed_keys_from_names, join_key_path,
    parse_mapping_with_known_keys, parse_one_or_many, parse_scalar, parse_wait_seconds,
};
use super::option_keys::CliOptionsAsYamlKeys;
use super::problem::{FilePosition, FileProblems};
use super::yaml_tree::{YamlMapEntry, YamlNode, YamlValue};
use crate::{
    BridgeOptions, IfName, LinkSpec, LiteralOrHashedMac, Mtu, NetworkAddOptions, NetworkName,
    NetworkRequest, OvsDatapath, PortVlans, TunnelBridgeAndIpOptions, TunnelEncapOptions,
    TunnelKind, TunnelSpec, VlanEdits, VlanProtocol, parse_ip,
};
use netpipe_base::Error;

static NETWORK_OPTIONS: LazyLock<CliOptionsAsYamlKeys<NetworkAddOptions>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);
static BRIDGE_OPTIONS: LazyLock<CliOptionsAsYamlKeys<BridgeOptions>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);
static TUNNEL_ENCAP_OPTIONS: LazyLock<CliOptionsAsYamlKeys<TunnelEncapOptions>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);
static TUNNEL_LINK_OPTIONS: LazyLock<CliOptionsAsYamlKeys<TunnelBridgeAndIpOptions>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);

/// The keys of a network.
pub(super) static NETWORK_KEYS: AllowedYamlKeys =
    AllowedYamlKeys::new(|| NETWORK_OPTIONS.list_keys());

/// The keys of a bridge.
pub(super) static BRIDGE_KEYS: AllowedYamlKeys =
    AllowedYamlKeys::new(|| BRIDGE_OPTIONS.list_keys());

/// The keys of a bridge's port that is more than a name.
static BRIDGE_PORT_KEYS: AllowedYamlKeys =
    AllowedYamlKeys::new(|| allowed_keys_from_names("name take-address confirm"));

/// The keys of a tunnel.
pub(super) static TUNNEL_KEYS: AllowedYamlKeys = AllowedYamlKeys::new(|| {
    let declared = [
        TUNNEL_ENCAP_OPTIONS.list_keys(),
        TUNNEL_LINK_OPTIONS.list_keys(),
    ]
    .concat();
    [
        allowed_keys_from_names("kind"),
        declared,
        allowed_keys_from_names("peer/peers"),
    ]
    .concat()
});

/// The keys of a port's VLANs.
static VLAN_KEYS: AllowedYamlKeys =
    AllowedYamlKeys::new(|| allowed_keys_from_names("bridge tagged untagged pvid no-default"));

/// A network of a file.
#[derive(Debug, Clone)]
pub struct NetworkItem {
    pub spot: FilePosition,
    pub name: NetworkName,
    /// Its properties, some of which a served network may leave open.
    pub request: NetworkRequest,
}

/// A bridge of a file.
#[derive(Debug, Clone)]
pub struct BridgeItem {
    pub spot: FilePosition,
    pub name: IfName,
    pub ovs: bool,
    pub datapath: Option<OvsDatapath>,
    /// Addresses of the host on it.
    pub addresses: Vec<ipnetwork::IpNetwork>,
    pub mtu: Option<Mtu>,
    pub mac: Option<LiteralOrHashedMac>,
    pub stp: bool,
    /// The VLAN protocol, if VLAN filtering is to be on.
    pub vlans: Option<VlanProtocol>,
    /// Links of the host that are its ports.
    pub ports: Vec<BridgePortItem>,
}

/// A port of a bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgePortItem {
    pub name: IfName,
    /// Whether the bridge takes its addresses and routes; none if it is to be a port and no
    /// more, as with `bridge add --port`.
    pub take: Option<bool>,
    /// How long its gateways have to answer.
    pub confirm: Option<u32>,
}

impl From<IfName> for BridgePortItem {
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
    pub spot: FilePosition,
    pub spec: TunnelSpec,
}

/// The VLANs of a bridge port.
#[derive(Debug, Clone)]
pub struct PortVlanItem {
    pub bridge: IfName,
    pub port: IfName,
    pub edits: VlanEdits,
}

/// Reads a section that maps names to things.
fn parse_named_entries<T>(
    node: Option<&YamlNode>,
    path: &str,
    problems: &mut FileProblems,
    read: impl Fn(&YamlMapEntry, &str, &mut FileProblems) -> Option<T>,
) -> Vec<T> {
    let Some(node) = node else {
        return Vec::new();
    };
    match &node.value {
        YamlValue::Empty => Vec::new(),
        YamlValue::Map(entries) => {
            let read =
                |entry: &YamlMapEntry| read(entry, &join_key_path(path, &entry.key), problems);
            entries.iter().filter_map(read).collect()
        }
        _ => {
            let error = Error::usage(format!(
                "this is {}, not a mapping",
                node.type_description()
            ))
            .with_hint("write each name as a key, and its properties below");
            problems.add(node.spot, path, error);
            Vec::new()
        }
    }
}

pub(super) fn parse_networks(
    node: Option<&YamlNode>,
    problems: &mut FileProblems,
) -> Vec<NetworkItem> {
    parse_named_entries(node, "networks", problems, |entry, path, problems| {
        let name: Option<NetworkName> = problems.ok_or_add(entry.spot, path, entry.key.parse());
        let found = parse_mapping_with_known_keys(&entry.node, path, &NETWORK_KEYS, problems)?;
        let before = problems.count();
        let options = NETWORK_OPTIONS.read_options(&found, &[], problems)?;
        if !options.nat && found.value_node("tenant").is_none() {
            let hint = "specify one, such as subnet: 10.1.0.0/24, or a list for dual stack";
            found.require_key("subnet", hint, problems);
        }
        if problems.count() > before {
            return None;
        }

        let request = options.into_request().and_then(NetworkRequest::validated);
        let request = problems.ok_or_add(found.spot, path, request);
        Some(NetworkItem {
            spot: entry.spot,
            name: name?,
            request: request?,
        })
    })
}

pub(super) fn parse_bridges(
    node: Option<&YamlNode>,
    problems: &mut FileProblems,
) -> Vec<BridgeItem> {
    parse_named_entries(node, "bridges", problems, |entry, path, problems| {
        let before = problems.count();
        let name: Option<LinkSpec> = problems.ok_or_add(entry.spot, path, entry.key.parse());
        let found = parse_mapping_with_known_keys(&entry.node, path, &BRIDGE_KEYS, problems)?;
        let options = BRIDGE_OPTIONS.read_options(&found, &["port"], problems)?;
        let ports = parse_bridge_ports(&found, problems);
        if found.value_node("vlan-protocol").is_some() && !options.vlan_filtering {
            let error = Error::usage("`vlan-protocol` is for a bridge with VLAN filtering")
                .with_hint("specify vlan-filtering: true as well");
            found.report_error_at_key("vlan-protocol", problems, error);
        }

        let item = BridgeItem {
            spot: entry.spot,
            ports,
            ..problems.ok_or_add(found.spot, path, options.into_bridge_item(&name?))?
        };
        (problems.count() == before).then_some(item)
    })
}

/// The ports of a bridge.
fn parse_bridge_ports(
    found: &MappingFields<'_>,
    problems: &mut FileProblems,
) -> Vec<BridgePortItem> {
    let Some(node) = found.value_node("port") else {
        return Vec::new();
    };
    parse_one_or_many(node, &found.key_path("port"), |node, path| {
        parse_bridge_port(node, path, problems)
    })
}

/// A port: its name, or a mapping where there is more to say.
fn parse_bridge_port(
    node: &YamlNode,
    path: &str,
    problems: &mut FileProblems,
) -> Option<BridgePortItem> {
    if !matches!(node.value, YamlValue::Map(_)) {
        return parse_scalar(node, path, problems, str::parse::<IfName>).map(BridgePortItem::from);
    }
    let found = parse_mapping_with_known_keys(node, path, &BRIDGE_PORT_KEYS, problems)?;
    found.require_key("name", "specify the link: name: eth0", problems);
    let take = found.parse_flag("take-address", problems);
    let confirm = found.parse_one_with("confirm", problems, |text| {
        parse_wait_seconds(text, 3600, "write a number of seconds from 1 to 3600")
    });
    if confirm.is_some() && !take {
        let error = Error::usage("`confirm` needs `take-address`")
            .with_hint("specify take-address: true as well");
        found.report_error_at_key("confirm", problems, error);
    }
    Some(BridgePortItem {
        name: found.parse_one("name", problems)?,
        take: Some(take),
        confirm,
    })
}

pub(super) fn parse_tunnels(
    node: Option<&YamlNode>,
    problems: &mut FileProblems,
) -> Vec<TunnelItem> {
    parse_named_entries(node, "tunnels", problems, |entry, path, problems| {
        let before = problems.count();
        let name: Option<IfName> = problems.ok_or_add(entry.spot, path, entry.key.parse());
        let found = parse_mapping_with_known_keys(&entry.node, path, &TUNNEL_KEYS, problems)?;
        let spec = parse_tunnel(&found, name, problems)?;
        if problems.count() > before {
            return None;
        }
        Some(TunnelItem {
            spot: entry.spot,
            spec: problems.ok_or_add(found.spot, path, spec.validated())?,
        })
    })
}

fn parse_tunnel(
    found: &MappingFields<'_>,
    name: Option<IfName>,
    problems: &mut FileProblems,
) -> Option<TunnelSpec> {
    let kind: Option<TunnelKind> = found.parse_one("kind", problems);
    let hint = "it is gre, gretap, ip6gretap, vxlan or geneve";
    found.require_key("kind", hint, problems);
    let ends = TUNNEL_ENCAP_OPTIONS.read_options(found, &[], problems)?;
    let link = TUNNEL_LINK_OPTIONS.read_options(found, &[], problems)?;

    let mut spec = link.merge_into_spec(ends.into_spec(kind?, name?));
    spec.peers
        .extend(found.parse_comma_list_with("peer", problems, parse_ip));
    Some(spec)
}

pub(super) fn parse_port_vlans(
    node: Option<&YamlNode>,
    problems: &mut FileProblems,
) -> Vec<PortVlanItem> {
    parse_named_entries(node, "vlans", problems, |entry, path, problems| {
        let port = problems.ok_or_add(entry.spot, path, entry.key.parse());
        let found = parse_mapping_with_known_keys(&entry.node, path, &VLAN_KEYS, problems)?;
        found.require_key("bridge", "specify the port's bridge", problems);
        let mut added = PortVlans::default();
        for (key, untagged) in [("tagged", false), ("untagged", true)] {
            let vlans = found.parse_joined_list(key, ",", problems, str::parse);
            added.add(&vlans.unwrap_or_default(), untagged);
        }
        added.pvid = found.parse_one("pvid", problems);
        if added.pvid.is_some_and(|id| !added.contains(id)) {
            let error = Error::usage("the port is not in this VLAN");
            found.report_error_at_key("pvid", problems, error.with_hint("add it to `untagged`"));
        }
        let no_default = found.parse_flag("no-default", problems);
        Some(PortVlanItem {
            bridge: found.parse_one("bridge", problems)?,
            port: port?,
            edits: VlanEdits { added, no_default },
        })
    })
}
