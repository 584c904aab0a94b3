//! Implements `netpipe export`, which writes this host's setup as a *topology* file for
//! `netpipe apply`.
//!
//! The file has the host's networks, bridges, tunnels and *attachments*, which are the interfaces
//! that netpipe gave to containers. The aim is that applying it on this host changes nothing, and
//! that applying it on an empty host reproduces the objects.
//!
//! The hard part is what to leave out. After `netpipe attach web br0 10.0.0.5/24`, netpipe's record
//! also has a MAC, an MTU and a name for the host's veth end, none of which the user chose. Writing
//! them down would clutter the file and pin them. So each is compared with what netpipe would
//! choose again, and omitted if it is the same. `br0` itself gets no entry if it is an *automatic*
//! bridge, one that an attachment or tunnel created on demand. Links that a container engine
//! manages are left out too.
//!
//! Objects that came from a topology remember its name, and `--name` exports just those of one
//! topology. Start at `host_state_to_topology_yaml`.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use netpipe_attach::attach::managed_network;
use netpipe_attach::link::names;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_host::bridge::linux_bridge::default_mac;
use netpipe_host::bridge::ovs_port_owner::{PORT_OWNER_MARK, is_netpipe_bridge};
use netpipe_host::bridge::{self, LinuxBridge, ovs_bridge, port};
use netpipe_host::tunnel::ovs_tunnel;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::NicPortRecord;
use netpipe_registry::record::{
    AttachmentRecord, PERMANENT_BRIDGE_OWNER_MARK, is_auto_bridge_mark,
};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::topology::{MappingBuilder, YamlOutputNode, add_link_config_to_yaml};
use netpipe_spec::{
    AttachLinkOptions, AttachRequest, BridgeOptions, HOST_KEYWORD, HOST_NETNS_PATH, IfName,
    LinkKind, LinkMode, LinkSpec, LiteralOrHashedMac, Mac, Mtu, NetworkAddOptions, NetworkName,
    NetworkSpec, NicSubinterfaceMode, OvsDatapath, Target, TopologyName, TrafficShape,
    TunnelBridgeAndIpOptions, TunnelEncapOptions, TunnelKey, TunnelKind, TunnelTos, TunnelTtl,
    UdpPort, VlanEdits, VlanProtocol, Vni, has_ovs_prefix,
};
use netpipe_sys::link::Link;
use netpipe_tenants::ipam::network;

/// The MTU that a new link has by default.
const DEFAULT_MTU: u32 = 1500;

/// Builds the file's sections, and keeps track of the topologies to which the exported objects
/// belong.
struct Exporter<'a> {
    ctx: &'a Context,
    /// The only topology to export. `None` exports all objects.
    topology_filter: Option<&'a TopologyName>,
    /// The topology of each object exported so far, or `None` for an object without a topology.
    exported_topologies: Vec<Option<TopologyName>>,
}

/// Exports all objects, or only the objects of the topology `topology_filter`.
pub fn host_state_to_topology_yaml(
    ctx: &Context,
    topology_filter: Option<&TopologyName>,
) -> Result<YamlOutputNode> {
    let mut exporter = Exporter {
        ctx,
        topology_filter,
        exported_topologies: Vec::new(),
    };

    let networks = exporter.networks_section()?;
    let bridges = exporter.bridges_section()?;
    let mut vlans = exporter.vlans_section()?;
    let tunnels = exporter.tunnels_section(&mut vlans)?;
    let attachments = exporter.attachments_section()?;

    let is_empty = [&networks, &bridges, &tunnels, &vlans, &attachments]
        .iter()
        .all(|section| section.is_empty());
    if let Some(name) = topology_filter
        && is_empty
    {
        return Err(
            Error::not_found(format!("no object belongs to the topology `{name}`"))
                .with_hint("without --name, export writes all objects"),
        );
    }

    let mut file = MappingBuilder::new();
    file.add_value("version", 1);

    // If all exported objects came from one topology, the file gets that name even without
    // `--name`.
    let name = topology_filter.or_else(|| exporter.common_topology());
    file.add_optional("name", name);

    file.add_section("networks", networks);
    file.add_section("bridges", bridges);
    file.add_section("tunnels", tunnels);
    file.add_section("vlans", vlans);
    file.add_section("attachments", attachments);
    Ok(file.into())
}

impl Exporter<'_> {
    /// Counts an object that belongs to `topology` as exported, if the filter admits it. Returns
    /// whether it did.
    fn try_select_object(&mut self, topology: Option<&TopologyName>) -> bool {
        let is_selected = self.topology_filter.is_none() || self.topology_filter == topology;
        if is_selected {
            self.exported_topologies.push(topology.cloned());
        }
        is_selected
    }

    /// Returns the topology to which all exported objects belong, if there is such a topology.
    fn common_topology(&self) -> Option<&TopologyName> {
        let (first, others) = self.exported_topologies.split_first()?;
        if others.iter().all(|other| other == first) {
            first.as_ref()
        } else {
            None
        }
    }

    fn networks_section(&mut self) -> Result<MappingBuilder> {
        let mut section = MappingBuilder::new();
        for (name, record) in self.ctx.registry()?.network_records()? {
            if !self.try_select_object(record.topology.as_ref()) {
                continue;
            }
            let mut network = MappingBuilder::new();
            network.add_options(&NetworkAddOptions::from(record.spec));
            section.add_node(name, network.into());
        }
        Ok(section)
    }

    fn bridges_section(&mut self) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let mut section = MappingBuilder::new();
        // The bridges are listed from the kernel below. Their records only add which topology each
        // belongs to. Records that cannot be read are skipped.
        let topology_by_bridge: HashMap<IfName, TopologyName> = ctx
            .registry()?
            .list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?
            .into_iter()
            .flatten()
            .filter_map(|record| Some((record.name, record.topology?)))
            .collect();

        // Add the Linux bridges.
        for linux_bridge in bridge::list(ctx)? {
            // A bridge whose name netpipe would reject must belong to another program.
            let Ok(name) = linux_bridge.link.name.parse::<IfName>() else {
                continue;
            };
            if !needs_bridge_entry(ctx, &name, &linux_bridge)? {
                continue;
            }
            if self.try_select_object(topology_by_bridge.get(&name)) {
                let entry = linux_bridge_to_yaml(ctx, &name, &linux_bridge)?;
                section.add_node(&name, entry.into());
            }
        }

        // Add the Open vSwitch bridges that netpipe has created as permanent ones, rather than
        // automatically.
        if ctx.has_ovs() {
            for state in ovs_bridge::list(ctx)? {
                let Ok(name) = state.bridge.name.parse::<IfName>() else {
                    continue;
                };
                let is_permanent = state.bridge.owner_mark() == Some(PERMANENT_BRIDGE_OWNER_MARK);
                if !is_netpipe_bridge(&state.bridge) || !is_permanent {
                    continue;
                }
                if self.try_select_object(topology_by_bridge.get(&name)) {
                    section.add_node(&name, ovs_bridge_to_yaml(ctx, &name, &state)?.into());
                }
            }
        }
        Ok(section)
    }

    /// Builds the `vlans` section from the recorded VLANs of bridge ports. Warns about VLANs that
    /// are left out because they have no record, or their port has left the bridge.
    fn vlans_section(&mut self) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let mut section = MappingBuilder::new();
        let records = ctx
            .registry()?
            .list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?;

        for (_, port, vlans) in netpipe_host::vlan::list_unrecorded_port_vlans(ctx)? {
            ctx.warn(format!(
                "left out: VLANs of `{port}` that no `vlan add` has recorded: {vlans}"
            ));
        }

        for record in records.into_iter().flatten() {
            if !record.port_vlans.is_empty() {
                self.add_port_vlans_of_bridge(&mut section, &record)?;
            }
        }
        Ok(section)
    }

    /// Adds the recorded VLANs of a bridge's ports, and of the bridge's own link, to `section`.
    fn add_port_vlans_of_bridge(
        &mut self,
        section: &mut MappingBuilder,
        record: &BridgeRecord,
    ) -> Result<()> {
        // Collect the links that can have VLANs in this bridge now: its ports, and the bridge's own
        // link.
        let mut link_names = Vec::new();
        if let Some(linux_bridge) = bridge::find(self.ctx, &record.name)? {
            link_names.extend(linux_bridge.ports.into_iter().map(|port| port.name));
            link_names.push(linux_bridge.link.name);
        }

        for port_vlans in &record.port_vlans {
            if !link_names
                .iter()
                .any(|name| name == port_vlans.port.as_str())
            {
                self.ctx.warn(format!(
                    "left out: the VLANs of `{}`, which is no longer a port of `{}`",
                    port_vlans.port, record.name
                ));
                continue;
            }
            if self.try_select_object(port_vlans.topology.as_ref()) {
                section.add_node(
                    &port_vlans.port,
                    port_vlans_to_yaml(&record.name, &port_vlans.edits),
                );
            }
        }
        Ok(())
    }

    /// Builds the `tunnels` section. VLAN settings that a tunnel's `trunk` key cannot express are
    /// added to `vlans_section` instead.
    fn tunnels_section(&mut self, vlans_section: &mut MappingBuilder) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let mut section = MappingBuilder::new();
        let unrecorded_ovs_tunnels = ovs_tunnel::list_unrecorded(ctx)?.into_iter().map(Ok);
        let records = ctx.registry()?.tunnel_record_results()?;

        for result in records.into_iter().chain(unrecorded_ovs_tunnels) {
            let record = match result {
                Ok(record) if record.removing => continue,
                Ok(record) => record,
                Err((_, error)) => {
                    ctx.warn(format!("left out: {error}"));
                    continue;
                }
            };
            if !self.try_select_object(record.topology.as_ref()) {
                continue;
            }

            section.add_node(&record.name, tunnel_to_yaml(&record).into());
            let needs_vlans_entry = !record.vlans.is_empty() && record.vlans.as_trunk().is_none();
            if needs_vlans_entry && let Some(bridge) = &record.bridge {
                vlans_section.add_node(&record.name, port_vlans_to_yaml(bridge, &record.vlans));
            }
        }
        Ok(section)
    }

    /// Builds the `attachments` section, which lists each target's attachments. Leaves out those
    /// that are being detached, and those that a container engine manages.
    fn attachments_section(&mut self) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let registry = ctx.registry()?;
        let attachments = registry.attachments()?;
        for unreadable in &attachments.unreadable {
            ctx.warn(format!("left out: {unreadable}"));
        }

        let networks = registry.networks()?;
        let mtus = read_inheritable_mtus(ctx)?;

        let mut attachments_by_target: BTreeMap<String, Vec<YamlOutputNode>> = BTreeMap::new();
        for record in attachments.records {
            let is_engine_link = record.engine_network.is_some();
            if record.detaching || is_engine_link {
                continue;
            }
            if !self.try_select_object(record.topology.as_ref()) {
                continue;
            }

            let attachment = attachment_to_yaml(ctx, &record, &networks, &mtus)?;
            let target_entry =
                attachments_by_target.entry(target_to_yaml_key(ctx, &record.owner.target)?);
            target_entry.or_default().push(attachment.into());
        }

        let mut section = MappingBuilder::new();
        for (target_entry, list) in attachments_by_target {
            section.add_node(target_entry, YamlOutputNode::List(list));
        }
        Ok(section)
    }
}

/// Returns whether a Linux bridge needs an entry in the exported file.
///
/// A bridge from `netpipe bridge add` always needs one, and another program's bridge never does. A
/// bridge that netpipe created automatically is recreated by its attachments and tunnels, so it
/// needs an entry only if it has recorded port VLANs or NIC ports.
fn needs_bridge_entry(ctx: &Context, name: &IfName, linux_bridge: &LinuxBridge) -> Result<bool> {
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

/// Returns the MTU that a new attachment would inherit from each host link, by link name.
fn read_inheritable_mtus(ctx: &Context) -> Result<HashMap<String, u32>> {
    let links = links::list(&mut ctx.open_host_netlink()?)?;

    let mut mtus = HashMap::new();
    for link in links {
        // Treat an automatically created bridge as having the default MTU, because its actual MTU
        // came from its first attachment. An attachment with any other MTU is then exported with an
        // explicit `mtu`.
        let is_auto_bridge = link.alias.as_deref().is_some_and(is_auto_bridge_mark);
        let mtu = if is_auto_bridge {
            DEFAULT_MTU
        } else {
            link.mtu
        };
        mtus.insert(link.name, mtu);
    }
    Ok(mtus)
}

/// Returns a target's key in the file, spelled so that this host cannot be confused with a
/// container named `host`.
fn target_to_yaml_key(ctx: &Context, target: &Target) -> Result<String> {
    Ok(match target {
        Target::Host if ctx.has_container_named_host()? => HOST_NETNS_PATH.to_owned(),
        Target::Container(name) if name == HOST_KEYWORD => format!("docker:{name}"),
        other => other.to_string(),
    })
}

fn linux_bridge_to_yaml(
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
        mac: mac.map(LiteralOrHashedMac),
        stp: link.stp,
        vlan_filtering: link.vlan_filtering,
        vlan_protocol: protocol.unwrap_or_default(),
        // The ports are added separately below, because a file can say more about a port than
        // `--port` can.
        ports: Vec::new(),
    });
    add_bridge_ports_to_yaml(
        &mut entry,
        &nic_port_records,
        list_unrecorded_ports(linux_bridge, &nic_port_records),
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
    let recorded_addresses = record
        .and_then(|record| record.config)
        .map(|config| config.addresses)
        .unwrap_or_default();

    let networks = registry.networks()?;
    let mut nat_gateways = netpipe_tenants::managed_network::nat_gateways_on_bridge(
        networks.iter().map(|(_, spec)| spec),
        name,
    );
    nat_gateways.retain(|ip| !recorded_addresses.contains(ip));
    Ok(nat_gateways)
}

/// Returns the ports that have neither netpipe's owner mark nor a record, such as the ports added
/// with `bridge add --port`.
fn list_unrecorded_ports<'f>(
    linux_bridge: &'f LinuxBridge,
    records: &[NicPortRecord],
) -> Vec<&'f str> {
    let is_recorded = |port: &Link| {
        records
            .iter()
            .any(|record| record.nic.as_str() == port.name)
    };
    linux_bridge
        .ports
        .iter()
        .filter(|port| !links::has_owner_mark(port) && !is_recorded(port))
        .map(|port| port.name.as_str())
        .collect()
}

/// Adds the `port` key: the names in `plain_ports`, followed by a mapping for each recorded NIC.
fn add_bridge_ports_to_yaml(
    out: &mut MappingBuilder,
    records: &[NicPortRecord],
    plain_ports: Vec<&str>,
) {
    let mut ports: Vec<YamlOutputNode> = plain_ports
        .into_iter()
        .map(|name| YamlOutputNode::Text(name.to_owned()))
        .collect();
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

fn ovs_bridge_to_yaml(
    ctx: &Context,
    name: &IfName,
    state: &ovs_bridge::OvsBridgeState,
) -> Result<MappingBuilder> {
    // Take the MTU from the record, because the link's current MTU may come from its ports.
    let config = bridge::bridge_record::find(ctx, name)?.and_then(|record| record.config);
    let mac = state.link.as_ref().and_then(|link| link.mac);
    let netpipe_ports = state
        .bridge
        .ports_except_local()
        .filter(|port| port.owner_mark() == Some(PORT_OWNER_MARK));

    let mut entry = MappingBuilder::new();
    entry.add_options(&BridgeOptions {
        // The `ovs` key is needed only if the bridge's name does not imply Open vSwitch.
        ovs: !has_ovs_prefix(name),
        datapath: state
            .bridge
            .has_userspace_datapath()
            .then_some(OvsDatapath::Netdev),
        addresses: state
            .addresses
            .iter()
            .map(|address| address.ip.into())
            .collect(),
        mtu: config.and_then(|config| config.mtu).map(Mtu),
        mac: mac
            .filter(|mac| *mac != default_mac(ctx, name))
            .map(LiteralOrHashedMac),
        stp: state.bridge.stp,
        vlan_filtering: false,
        vlan_protocol: VlanProtocol::default(),
        ports: netpipe_ports
            .filter_map(|port| port.name.parse().ok())
            .collect(),
    });
    Ok(entry)
}

fn port_vlans_to_yaml(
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

fn tunnel_to_yaml(record: &TunnelRecord) -> MappingBuilder {
    let encap = &record.encap;
    // A mesh has one link per remote host, and exports all of those hosts as `remote`. Any other
    // tunnel exports its further hosts as `peer`, below.
    let remotes = record
        .per_link_records()
        .into_iter()
        .filter_map(|link| link.encap.remote);
    let has_default_port = encap.port == encap.kind.default_udp_port();
    let port = if has_default_port { None } else { encap.port };
    // A tunnel's ID is called `key` for GRE, and `vni` for the other kinds.
    let (key, vni) = if encap.kind.is_gre() {
        (encap.id.map(TunnelKey), None)
    } else {
        (None, encap.id.map(Vni))
    };
    // Omit a local address that netpipe chose, because the file would otherwise pin it.
    let local = if record.chosen_local.is_some() {
        None
    } else {
        encap.local
    };

    let mut out = MappingBuilder::new();
    out.add_value("kind", encap.kind);
    out.add_options(&TunnelEncapOptions {
        local,
        // A multicast destination is written as `group`, and any other as `remote`.
        remote: remotes.filter(|ip| !ip.is_multicast()).collect(),
        group: encap.remote.filter(IpAddr::is_multicast),
        key,
        vni,
        dev: record.dev.clone(),
        ttl: TunnelTtl(encap.ttl),
        tos: TunnelTos(encap.tos),
        port: port.map(UdpPort),
        mtu: (!record.ovs).then_some(Mtu(record.mtu)),
    });
    out.sort_keys("kind local remote group key vni ttl tos port");

    out.add_options(&TunnelBridgeAndIpOptions {
        no_learning: encap.kind == TunnelKind::Vxlan && !encap.learning,
        bridge: record.bridge.clone(),
        vlan: record.vlan,
        trunk: record.vlans.as_trunk(),
        addresses: record.addresses.iter().copied().map(Into::into).collect(),
        routes: record.routes.clone(),
    });
    if !record.is_mesh() {
        out.add_values("peer", &record.peers);
    }
    out
}

fn attachment_to_yaml(
    ctx: &Context,
    record: &AttachmentRecord,
    networks: &[(NetworkName, NetworkSpec)],
    mtus: &HashMap<String, u32>,
) -> Result<MappingBuilder> {
    // Strip the settings that the attachment only inherited from its network.
    let network = networks
        .iter()
        .find(|(name, _)| record.network.as_ref() == Some(name));
    let specs = networks.iter().map(|(_, spec)| spec);
    let without_defaults = managed_network::copy_without_network_defaults(
        ctx,
        record,
        network.map(|(_, spec)| spec),
        specs,
    );
    // `gateway_network` is set if the attachment is on the link that has its network's gateway.
    // Such a link is written as `net:<NAME>`.
    let gateway_network =
        network.filter(|(_, spec)| managed_network::is_on_gateway_link(record, spec));

    let mut config = without_defaults.to_link_config();
    let default_network = default_network_of_link(record, &config, networks);

    // Omit the `network` key where the link implies it: with `net:<NAME>`, or if it is the link's
    // default network.
    if gateway_network.is_some() || config.network == default_network {
        config.network = None;
    }

    // `net:<NAME>` implies the VLAN too. The VLAN stays with `vlan-filtering`, which is invalid
    // without one.
    if gateway_network.is_some() && !config.vlan_filtering {
        config.vlan = None;
        config.trunk = None;
        config.svlan = None;
    }
    clear_default_link_options(&mut config, record, mtus)?;

    let mut out = MappingBuilder::new();
    let link = gateway_network.map_or_else(
        || format_link_arg(record),
        |(name, _)| format!("net:{name}"),
    );
    out.add_value("link", link);
    out.add_values("address", format_address_args(record));

    out.add_section("shape", shape_to_yaml(record.shape));
    let peer = record.peer.as_ref();
    out.add_section(
        "peer-shape",
        shape_to_yaml(peer.and_then(|peer| peer.shape)),
    );
    add_link_config_to_yaml(&mut out, &config);
    Ok(out)
}

/// Returns the network that `attach` would choose by default for the attachment's link and options.
fn default_network_of_link(
    record: &AttachmentRecord,
    config: &AttachLinkOptions,
    networks: &[(NetworkName, NetworkSpec)],
) -> Option<NetworkName> {
    // Build a stand-in request with the attachment's link and options, but no addresses, and see
    // which network it would get.
    let link = LinkSpec {
        kind: None,
        name: record.link.clone(),
    };
    let mut request = AttachRequest::new(record.owner.target.clone(), link, Vec::new());
    request.config = config.clone();
    network::choose_network_name_by_link_and_vlan(networks, &request, &record.link).ok()
}

/// Formats the attachment's ADDRESS arguments: its addresses and kinds of lease, or else `none`.
fn format_address_args(record: &AttachmentRecord) -> Vec<String> {
    let addresses = record.addresses.iter().map(ToString::to_string);
    let leases = record
        .leasing
        .requested_kinds
        .iter()
        .map(ToString::to_string);
    let mut args: Vec<String> = addresses.chain(leases).collect();
    if args.is_empty() {
        args.push("none".into());
    }
    args
}

/// Formats the attachment's LINK argument, with a kind prefix if the name does not imply the kind.
fn format_link_arg(record: &AttachmentRecord) -> String {
    let name = &record.link;
    // A veth pair between two targets has no link on the host, and is written with its other target
    // instead.
    if let Some(peer) = &record.peer {
        return format!("{}:{}", LinkKind::Veth, peer.target);
    }

    let name_implies_kind = match record.kind {
        LinkKind::Bridge => name.as_str().starts_with("br"),
        LinkKind::Ovs => has_ovs_prefix(name),
        LinkKind::Dummy => name.as_str() == LinkKind::Dummy.as_str(),
        _ => false,
    };
    if name_implies_kind {
        name.to_string()
    } else {
        format!("{}:{name}", record.kind)
    }
}

/// Clears the names, MACs, mode and MTU that netpipe would choose again by itself.
fn clear_default_link_options(
    config: &mut AttachLinkOptions,
    record: &AttachmentRecord,
    mtus: &HashMap<String, u32>,
) -> Result<()> {
    let host_ifname = names::derive_host_ifname(&record.owner, record.netns_cookie)?;
    config.host_ifname.take_if(|name| *name == host_ifname);
    if record.is_host_target() {
        config.ifname = None;
    }
    let default_mode = NicSubinterfaceMode::default_for_link_kind(record.kind).map(LinkMode::Nic);
    config.mode.take_if(|mode| Some(*mode) == default_mode);

    config
        .mac
        .take_if(|LiteralOrHashedMac(mac)| is_default_mac(record, *mac));
    if let Some(peer) = &record.peer {
        let derived = names::derive_target_mac(&peer.attachment_id(&record.owner.host));
        config
            .peer_mac
            .take_if(|LiteralOrHashedMac(mac)| *mac == derived);
    }

    let default_mtu = default_attachment_mtu(record, mtus);
    config.mtu.take_if(|Mtu(mtu)| *mtu == default_mtu);
    Ok(())
}

/// Returns whether the attachment's interface would get `mac` even without `--mac`.
fn is_default_mac(record: &AttachmentRecord, mac: Mac) -> bool {
    match record.kind {
        // The MAC of an InfiniBand interface cannot be set.
        LinkKind::Ipoib => true,
        // A NIC that was moved into the container keeps the MAC that it had on the host.
        LinkKind::Phys => record
            .original_nic_state
            .as_ref()
            .is_none_or(|original| original.mac == mac),
        _ => record.shares_parent_mac() || mac == names::derive_target_mac(&record.owner),
    }
}

/// Returns the MTU that the attachment would get without `--mtu`.
fn default_attachment_mtu(record: &AttachmentRecord, mtus: &HashMap<String, u32>) -> u32 {
    // A NIC that was moved into the container keeps the MTU that it had on the host.
    if let Some(original) = &record.original_nic_state {
        return original.mtu;
    }
    if record.kind == LinkKind::Routed {
        return DEFAULT_MTU;
    }
    mtus.get(record.parent_link().as_str())
        .copied()
        .unwrap_or(DEFAULT_MTU)
}

fn shape_to_yaml(shape: Option<TrafficShape>) -> MappingBuilder {
    let mut out = MappingBuilder::new();
    for (name, value) in shape.unwrap_or_default().option_values() {
        out.add_optional(name, value);
    }
    out
}
