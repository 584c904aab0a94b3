//! Writes a bridge and the VLANs of its ports as entries of an exported file.

use ipnetwork::IpNetwork;

use super::DEFAULT_MTU;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_host::bridge::linux_bridge::default_mac;
use netpipe_host::bridge::{self, LinuxBridge, ovs_bridge, port};
use netpipe_host::ovs_port_owner::PORT_OWNER_MARK;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::NicPortRecord;
use netpipe_registry::record::PERMANENT_BRIDGE_OWNER_MARK;
use netpipe_spec::topology::{MappingBuilder, YamlOutputNode};
use netpipe_spec::{
    BridgeOptions, IfName, MacArg, Mtu, OvsDatapath, VlanEdits, VlanProtocol, escape_and_truncate,
    name_starts_with_ovs,
};

/// Returns whether a Linux bridge needs an entry in the exported file.
///
/// A bridge from `netpipe bridge add` always needs one, and another program's bridge never does. A
/// bridge that netpipe created automatically is recreated by its attachments and tunnels, so it
/// needs an entry only if it has recorded port VLANs or NIC ports.
pub(super) fn needs_bridge_entry(
    ctx: &Context,
    name: &IfName,
    linux_bridge: &LinuxBridge,
) -> Result<bool> {
    if linux_bridge.link.alias.as_deref() == Some(PERMANENT_BRIDGE_OWNER_MARK) {
        return Ok(true);
    }
    if !linux_bridge.is_owned_by_netpipe() {
        return Ok(false);
    }

    let record = bridge::bridge_record::find(ctx, name)?;
    let has_port_vlans = record.is_some_and(|record| !record.port_vlans.is_empty());
    Ok(has_port_vlans || !port::list_nic_port_records_of_bridge(ctx, name)?.is_empty())
}

pub(super) fn linux_bridge_to_yaml(
    ctx: &Context,
    name: &IfName,
    linux_bridge: &LinuxBridge,
) -> Result<MappingBuilder> {
    let nic_port_records = port::list_nic_port_records_of_bridge(ctx, name)?;
    let nat_gateways = list_gateways_only_for_nat(ctx, name)?;
    // Some of the bridge's addresses come back by other means: those that it took over from a NIC
    // port, and the gateways of networks with NAT. They are not listed under the bridge.
    let own_addresses = linux_bridge
        .addresses
        .iter()
        .map(|address| address.ip)
        .filter(|ip| !is_moved_from_port(*ip, &nic_port_records) && !nat_gateways.contains(ip));

    let link = &linux_bridge.link;
    let custom_mac = link.mac.filter(|mac| *mac != default_mac(ctx, name));
    // Do not export the MAC of a bridge that took over a NIC's addresses, because the MAC came from
    // that NIC too.
    let has_taken_over_nic = nic_port_records.iter().any(|record| record.moved.is_some());
    let mac = if has_taken_over_nic { None } else { custom_mac };
    let protocol = link.vlan_filtering.then_some(link.vlan_protocol);
    let mut entry = MappingBuilder::new();
    entry.add_options(&BridgeOptions {
        ovs: false,
        datapath: None,
        addresses: own_addresses.map(Into::into).collect(),
        mtu: (link.mtu != DEFAULT_MTU).then_some(Mtu(link.mtu)),
        mac: mac.map(MacArg),
        stp: link.stp,
        vlan_filtering: link.vlan_filtering,
        vlan_protocol: protocol.filter(|protocol| *protocol != VlanProtocol::default()),
        // The ports are added separately below, because a file can say more about a port than
        // `--port` can.
        ports: Vec::new(),
    });
    add_bridge_ports_to_yaml(
        &mut entry,
        &nic_port_records,
        list_unrecorded_unmarked_bridge_ports(ctx, name, linux_bridge, &nic_port_records)?,
    );
    Ok(entry)
}

/// Returns whether a bridge's address came from one of its NIC ports. Such an address is exported
/// with that port, as `take-address`.
fn is_moved_from_port(ip: IpNetwork, ports: &[NicPortRecord]) -> bool {
    ports
        .iter()
        .filter_map(|port| port.moved.as_ref())
        .flat_map(|moved| &moved.addresses)
        .any(|address| address.ip == ip)
}

/// Returns the gateways that NAT networks add to a bridge, except those that the bridge's own record
/// lists too.
fn list_gateways_only_for_nat(ctx: &Context, name: &IfName) -> Result<Vec<IpNetwork>> {
    let registry = ctx.registry()?;
    let record: Option<BridgeRecord> = registry.get_record(&keys::bridge_key(&ctx.host, name))?;
    let recorded_addresses =
        record.and_then(|record| record.config).map_or_default(|config| config.addresses);

    let networks = registry.cached_decodable_networks()?;
    let mut nat_gateways = netpipe_tenants::managed_network::nat_gateways_on_bridge(
        networks.iter().map(|(_, spec)| spec),
        name,
    );
    nat_gateways.retain(|ip| !recorded_addresses.contains(ip));
    Ok(nat_gateways)
}

/// Returns the ports that have neither netpipe's owner mark nor a record of their own, such as those of
/// `bridge add --port`. Somebody else's port is left out while it is down, because `apply` would set it up.
fn list_unrecorded_unmarked_bridge_ports<'f>(
    ctx: &Context,
    name: &IfName,
    linux_bridge: &'f LinuxBridge,
    records: &[NicPortRecord],
) -> Result<Vec<&'f str>> {
    let config = bridge::bridge_record::find(ctx, name)?.and_then(|record| record.config);
    let own_ports = config.map_or_default(|config| config.ports);

    let mut names = Vec::new();
    for port in &linux_bridge.ports {
        let is_port = |nic: &IfName| nic.as_str() == port.name;
        if links::has_owner_mark(port) || records.iter().any(|record| is_port(&record.nic)) {
            continue;
        }
        if port.up || own_ports.iter().any(is_port) {
            names.push(port.name.as_str());
        } else {
            ctx.warn(format!(
                "left out: the port `{}` of `{name}`, which is down and not netpipe's",
                escape_and_truncate(&port.name)
            ));
        }
    }
    Ok(names)
}

fn add_bridge_ports_to_yaml(
    out: &mut MappingBuilder,
    records: &[NicPortRecord],
    plain_ports: Vec<&str>,
) {
    let mut ports: Vec<YamlOutputNode> =
        plain_ports.into_iter().map(|name| YamlOutputNode::Text(name.to_owned())).collect();
    ports.extend(records.iter().map(|record| {
        let mut port = MappingBuilder::new();
        port.add_value("name", &record.nic);
        port.add_flag("take-address", record.moved.is_some());
        port.into()
    }));

    if !ports.is_empty() {
        out.add_node("port", YamlOutputNode::List(ports));
    }
}

pub(super) fn ovs_bridge_to_yaml(
    ctx: &Context,
    name: &IfName,
    state: &ovs_bridge::OvsBridgeState,
) -> Result<MappingBuilder> {
    // Take the MTU from the record, because the link's current MTU may come from its ports.
    let config = bridge::bridge_record::find(ctx, name)?.and_then(|record| record.config);
    let mac = state.link.as_ref().and_then(|link| link.mac);
    let netpipe_ports =
        state.bridge.ports_except_local().filter(|port| port.owner_mark() == Some(PORT_OWNER_MARK));

    let mut entry = MappingBuilder::new();
    entry.add_options(&BridgeOptions {
        // The `ovs` key is needed only if the bridge's name does not imply Open vSwitch.
        ovs: !name_starts_with_ovs(name),
        datapath: state.bridge.has_userspace_datapath().then_some(OvsDatapath::Netdev),
        addresses: state.addresses.iter().map(|address| address.ip.into()).collect(),
        mtu: config.and_then(|config| config.mtu).map(Mtu),
        mac: mac.filter(|mac| *mac != default_mac(ctx, name)).map(MacArg),
        stp: state.bridge.stp,
        vlan_filtering: false,
        vlan_protocol: None,
        ports: netpipe_ports.filter_map(|port| port.name.parse().ok()).collect(),
    });
    Ok(entry)
}

pub(super) fn port_vlans_to_yaml(
    bridge: &IfName,
    VlanEdits { added, no_default }: &VlanEdits,
) -> YamlOutputNode {
    let mut out = MappingBuilder::new();
    out.add_value("bridge", bridge);
    out.add_values("tagged", added.tagged.range_strings());
    out.add_values("untagged", added.untagged.range_strings());
    out.add_optional("pvid", added.pvid);
    out.add_flag("no-default", *no_default);
    out.into()
}
