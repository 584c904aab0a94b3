//! Parses the `networks`, `bridges`, `tunnels` and `vlans` sections of a topology file.
//!
//! The user should hear of all of an item's mistakes at once. So a value that failed to parse stays
//! an `Option`, and gets its `?` only after the other keys have been read. A grown
//! `problems.count()` shows that one of those was invalid.

use std::sync::LazyLock;

use super::allowed_keys::{AllowedYamlKey, AllowedYamlKeys, ValueForm, replace_form};
use super::field_reader::{
    MappingFields, join_key_path, parse_mapping_with_known_keys, parse_one_or_many, parse_scalar,
    parse_wait_seconds,
};
use super::option_keys::CliOptionsAsYamlKeys;
use super::problem::{FilePosition, FileProblems};
use super::yaml_tree::{YamlMapEntry, YamlNode, YamlValue};
use crate::{
    BridgeOptions, IfName, LinkSpec, MacArg, Mtu, NetworkAddOptions, NetworkName, NetworkRequest,
    OvsDatapath, PortVlans, TunnelEncapOptions, TunnelKind, TunnelLinkOptions, TunnelSpec,
    VlanEdits, VlanProtocol, parse_ip,
};
use netpipe_base::Error;

/// The argument of `read_options` for an item whose keys all have their command-line syntax.
const NO_SKIPPED_KEYS: &[&str] = &[];

/// The maximum value of a bridge port's `confirm`.
const MAX_CONFIRM_SECS: u32 = 3600;

#[derive(Debug, Clone)]
pub struct NetworkItem {
    pub position: FilePosition,
    pub name: NetworkName,
    pub request: NetworkRequest,
}

pub(super) static NETWORK_KEYS: AllowedYamlKeys =
    AllowedYamlKeys::new(|| NETWORK_OPTIONS.list_keys());

pub(super) fn parse_networks(
    node: Option<&YamlNode>,
    problems: &mut FileProblems,
) -> Vec<NetworkItem> {
    parse_named_entries(node, "networks", problems, parse_network)
}

fn parse_network(
    entry: &YamlMapEntry,
    path: &str,
    problems: &mut FileProblems,
) -> Option<NetworkItem> {
    let name: Option<NetworkName> =
        problems.ok_or_record_problem(entry.position, path, entry.key.parse());
    let fields = parse_mapping_with_known_keys(&entry.node, path, &NETWORK_KEYS, problems)?;

    let initial_problem_count = problems.count();
    let options = NETWORK_OPTIONS.read_options(&fields, NO_SKIPPED_KEYS, problems)?;
    // netpipe can choose the subnet of a network with a tenant or NAT. The `tenant` key counts even
    // if its value is invalid, which avoids a second, misleading error about the subnet.
    let is_managed = options.nat
        || fields.value_node("tenant").is_some()
        || (fields.value_node("vlan").is_some() && options.parent.is_none());
    if !is_managed {
        let hint = "specify one, such as subnet: 10.1.0.0/24, or a list for dual stack";
        fields.require_key("subnet", hint, problems);
    }
    if problems.count() > initial_problem_count {
        return None;
    }

    // Every key is valid by itself, so check them against each other.
    let name = name?;
    let request = options
        .into_request()
        .and_then(|request| request.with_vlan_defaults(&name, None)?.validated());
    let request = problems.ok_or_record_problem(fields.position, path, request)?;
    Some(NetworkItem { position: entry.position, name, request })
}

#[derive(Debug, Clone)]
pub struct BridgeItem {
    pub position: FilePosition,
    pub name: IfName,
    pub ovs: bool,
    pub datapath: Option<OvsDatapath>,
    /// The host's addresses on the bridge.
    pub addresses: Vec<ipnetwork::IpNetwork>,
    pub mtu: Option<Mtu>,
    pub mac: Option<MacArg>,
    pub stp: bool,
    /// The VLAN protocol if VLAN filtering is enabled, and `None` if it is disabled.
    pub vlan_protocol: Option<VlanProtocol>,
    pub ports: Vec<BridgePortItem>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgePortItem {
    pub name: IfName,
    /// Whether the port's addresses and routes move to the bridge (`take-address`). `None` for a
    /// port given by name only, which is added as with `bridge add --port`.
    pub take_address: Option<bool>,
    /// With `take-address`, how many seconds the port's gateways have to answer after the move.
    pub confirm: Option<u32>,
}

impl From<IfName> for BridgePortItem {
    fn from(name: IfName) -> Self {
        Self { name, take_address: None, confirm: None }
    }
}

pub(super) static BRIDGE_KEYS: AllowedYamlKeys = AllowedYamlKeys::new(|| {
    let mut keys = BRIDGE_OPTIONS.list_keys();
    let port = ValueForm::Name.or(ValueForm::Mapping("port", &BRIDGE_PORT_KEYS));
    replace_form(&mut keys, "port", port.one_or_list());
    keys
});

/// The keys allowed in a bridge port that is written as a mapping instead of a plain name.
static BRIDGE_PORT_KEYS: AllowedYamlKeys = AllowedYamlKeys::new(|| {
    vec![
        AllowedYamlKey::required("name", ValueForm::Name, "The host interface to add as a port"),
        AllowedYamlKey::optional(
            "take-address",
            ValueForm::Flag,
            "Move the interface's addresses and routes to the bridge, without an interruption",
        ),
        AllowedYamlKey::optional(
            "confirm",
            ValueForm::Text,
            "With take-address, roll back unless the gateways respond within this many seconds",
        ),
    ]
});

pub(super) fn parse_bridges(
    node: Option<&YamlNode>,
    problems: &mut FileProblems,
) -> Vec<BridgeItem> {
    parse_named_entries(node, "bridges", problems, parse_bridge)
}

fn parse_bridge(
    entry: &YamlMapEntry,
    path: &str,
    problems: &mut FileProblems,
) -> Option<BridgeItem> {
    let initial_problem_count = problems.count();
    // The name may have a prefix that gives the kind of bridge, as in `ovs:sw`.
    let name: Option<LinkSpec> =
        problems.ok_or_record_problem(entry.position, path, entry.key.parse());
    let fields = parse_mapping_with_known_keys(&entry.node, path, &BRIDGE_KEYS, problems)?;
    // A port may be a mapping with keys of its own, which the option `--port` cannot express, so
    // ports have a separate parser.
    let skipped_keys = ["port"];
    let options = BRIDGE_OPTIONS.read_options(&fields, &skipped_keys, problems)?;
    let ports = parse_bridge_ports(&fields, problems);

    if fields.value_node("vlan-protocol").is_some() && !options.vlan_filtering {
        let error = Error::usage("`vlan-protocol` applies only to a bridge with VLAN filtering")
            .with_hint("specify vlan-filtering: true as well");
        fields.report_error_at_key("vlan-protocol", problems, error);
    }

    let item = problems.ok_or_record_problem(
        fields.position,
        path,
        options.into_validated_topology_bridge(&name?),
    )?;
    if problems.count() > initial_problem_count {
        return None;
    }
    Some(BridgeItem { position: entry.position, ports, ..item })
}

fn parse_bridge_ports(
    fields: &MappingFields<'_>,
    problems: &mut FileProblems,
) -> Vec<BridgePortItem> {
    let Some(node) = fields.value_node("port") else {
        return Vec::new();
    };
    parse_one_or_many(node, &fields.key_path("port"), |node, path| {
        parse_bridge_port(node, path, problems)
    })
}

fn parse_bridge_port(
    node: &YamlNode,
    path: &str,
    problems: &mut FileProblems,
) -> Option<BridgePortItem> {
    if !matches!(node.value, YamlValue::Map(_)) {
        return parse_scalar(node, path, problems, str::parse::<IfName>).map(BridgePortItem::from);
    }

    let fields = parse_mapping_with_known_keys(node, path, &BRIDGE_PORT_KEYS, problems)?;
    fields.require_key("name", "specify the link: name: eth0", problems);
    let take_address = fields.parse_flag("take-address", problems);
    let confirm = fields.parse_one_with("confirm", problems, |text| {
        parse_wait_seconds(text, MAX_CONFIRM_SECS, "write a number of seconds from 1 to 3600")
    });
    if confirm.is_some() && !take_address {
        let error = Error::usage("`confirm` needs `take-address`")
            .with_hint("specify take-address: true as well");
        fields.report_error_at_key("confirm", problems, error);
    }

    Some(BridgePortItem {
        name: fields.parse_one("name", problems)?,
        take_address: Some(take_address),
        confirm,
    })
}

#[derive(Debug, Clone)]
pub struct TunnelItem {
    pub position: FilePosition,
    pub spec: TunnelSpec,
}

static NETWORK_OPTIONS: LazyLock<CliOptionsAsYamlKeys<NetworkAddOptions>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);
static BRIDGE_OPTIONS: LazyLock<CliOptionsAsYamlKeys<BridgeOptions>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);
static TUNNEL_ENCAP_OPTIONS: LazyLock<CliOptionsAsYamlKeys<TunnelEncapOptions>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);
static TUNNEL_LINK_OPTIONS: LazyLock<CliOptionsAsYamlKeys<TunnelLinkOptions>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);

pub(super) static TUNNEL_KEYS: AllowedYamlKeys = AllowedYamlKeys::new(|| {
    let option_keys = [TUNNEL_ENCAP_OPTIONS.list_keys(), TUNNEL_LINK_OPTIONS.list_keys()].concat();
    let kinds = ValueForm::Keyword(TunnelKind::ALL.map(TunnelKind::as_str).into());
    let kind = AllowedYamlKey::required("kind", kinds, "The kind of tunnel");
    let peers = AllowedYamlKey::optional(
        "peer/peers",
        ValueForm::Text.one_or_list(),
        "The addresses of further hosts of a mesh, as for `netpipe tunnel peer add`",
    );
    [vec![kind], option_keys, vec![peers]].concat()
});

pub(super) fn parse_tunnels(
    node: Option<&YamlNode>,
    problems: &mut FileProblems,
) -> Vec<TunnelItem> {
    parse_named_entries(node, "tunnels", problems, parse_tunnel)
}

fn parse_tunnel(
    entry: &YamlMapEntry,
    path: &str,
    problems: &mut FileProblems,
) -> Option<TunnelItem> {
    let initial_problem_count = problems.count();
    let name: Option<IfName> =
        problems.ok_or_record_problem(entry.position, path, entry.key.parse());
    let fields = parse_mapping_with_known_keys(&entry.node, path, &TUNNEL_KEYS, problems)?;
    let spec = read_tunnel_spec(&fields, name, problems)?;
    if problems.count() > initial_problem_count {
        return None;
    }

    Some(TunnelItem {
        position: entry.position,
        spec: problems.ok_or_record_problem(fields.position, path, spec.validated())?,
    })
}

/// Reads a tunnel's keys into a request that is not validated yet. `name` is `None` if the tunnel's
/// name was invalid, and the result is then `None` too.
fn read_tunnel_spec(
    fields: &MappingFields<'_>,
    name: Option<IfName>,
    problems: &mut FileProblems,
) -> Option<TunnelSpec> {
    let kind: Option<TunnelKind> = fields.parse_one("kind", problems);
    let hint = "it is gre, gretap, ip6gretap, vxlan or geneve";
    fields.require_key("kind", hint, problems);
    let encap_options = TUNNEL_ENCAP_OPTIONS.read_options(fields, NO_SKIPPED_KEYS, problems)?;
    let link_options = TUNNEL_LINK_OPTIONS.read_options(fields, NO_SKIPPED_KEYS, problems)?;

    // The `peer` key adds further remote hosts.
    let mut spec = link_options.merge_into_spec(encap_options.into_spec(kind?, name?));
    spec.peers.extend(fields.parse_comma_list_with("peer", problems, parse_ip));
    Some(spec)
}

/// An item of the `vlans` section: the VLAN settings of one bridge port.
#[derive(Debug, Clone)]
pub struct PortVlanItem {
    pub bridge: IfName,
    pub port: IfName,
    pub edits: VlanEdits,
}

pub(super) static VLAN_KEYS: AllowedYamlKeys = AllowedYamlKeys::new(|| {
    vec![
        AllowedYamlKey::required("bridge", ValueForm::Name, "The port's bridge"),
        AllowedYamlKey::optional(
            "tagged",
            ValueForm::Text.one_or_list(),
            "The VLANs whose frames the port sends with a tag, such as 10,20-29",
        ),
        AllowedYamlKey::optional(
            "untagged",
            ValueForm::Text.one_or_list(),
            "The VLANs whose frames the port sends without a tag",
        ),
        AllowedYamlKey::optional(
            "pvid",
            ValueForm::Text,
            "The VLAN of untagged frames from the port (PVID); must be one of the port's VLANs",
        ),
        AllowedYamlKey::optional(
            "no-default",
            ValueForm::Flag,
            "Remove the port from the default VLAN, 1",
        ),
    ]
});

pub(super) fn parse_port_vlans(
    node: Option<&YamlNode>,
    problems: &mut FileProblems,
) -> Vec<PortVlanItem> {
    parse_named_entries(node, "vlans", problems, parse_port_vlan_item)
}

fn parse_port_vlan_item(
    entry: &YamlMapEntry,
    path: &str,
    problems: &mut FileProblems,
) -> Option<PortVlanItem> {
    let port = problems.ok_or_record_problem(entry.position, path, entry.key.parse());
    let fields = parse_mapping_with_known_keys(&entry.node, path, &VLAN_KEYS, problems)?;
    fields.require_key("bridge", "specify the port's bridge", problems);

    let mut added = PortVlans::default();
    let tagged = fields.parse_yaml_list_as_joined_text("tagged", ",", problems, str::parse);
    added.add_tagged(&tagged.unwrap_or_default());
    let untagged = fields.parse_yaml_list_as_joined_text("untagged", ",", problems, str::parse);
    added.add_untagged(&untagged.unwrap_or_default());

    // The PVID is the VLAN into which the port puts untagged frames, so it has to be one of the
    // port's VLANs.
    added.pvid = fields.parse_one("pvid", problems);
    if added.pvid.is_some_and(|id| !added.contains(id)) {
        let error = Error::usage("the port is not in this VLAN");
        fields.report_error_at_key("pvid", problems, error.with_hint("add it to `untagged`"));
    }

    // Beside another PVID, the default VLAN's untagged frames would reach that VLAN's machines.
    let has_other_pvid = added.pvid.is_some_and(|id| id != crate::VlanId::DEFAULT);
    let no_default = fields.parse_flag("no-default", problems) || has_other_pvid;
    Some(PortVlanItem {
        bridge: fields.parse_one("bridge", problems)?,
        port: port?,
        edits: VlanEdits { added, no_default },
    })
}

fn parse_named_entries<T>(
    node: Option<&YamlNode>,
    path: &str,
    problems: &mut FileProblems,
    parse_entry: impl Fn(&YamlMapEntry, &str, &mut FileProblems) -> Option<T>,
) -> Vec<T> {
    let Some(node) = node else {
        return Vec::new();
    };

    match &node.value {
        YamlValue::Empty => Vec::new(),
        YamlValue::Map(entries) => entries
            .iter()
            .filter_map(|entry| parse_entry(entry, &join_key_path(path, &entry.key), problems))
            .collect(),
        _ => {
            let error =
                Error::usage(format!("expected a mapping, found {}", node.type_description()))
                    .with_hint("write each name as a key, and its properties below");
            problems.add(node.position, path, error);
            Vec::new()
        }
    }
}
