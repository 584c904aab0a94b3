//! Exports this host's networks, bridges, tunnels and attachments as a topology file. Applying the
//! file here changes nothing; applying it to an empty host reproduces them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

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
    LinkKind, LinkMode, LinkSpec, LiteralOrHashedMac, Mtu, NetworkAddOptions, NetworkName,
    NetworkSpec, NicSubinterfaceMode, OvsDatapath, Target, TopologyName, TrafficShape,
    TunnelBridgeAndIpOptions, TunnelEncapOptions, TunnelKey, TunnelKind, TunnelTos, TunnelTtl,
    UdpPort, VlanEdits, VlanProtocol, Vni, has_ovs_prefix,
};
use netpipe_sys::link::Link;
use netpipe_tenants::ipam::network;

/// The default MTU of a link.
const DEFAULT_MTU: u32 = 1500;

struct Exporter<'a> {
    ctx: &'a Context,
    only: Option<&'a TopologyName>,
    of: Vec<Option<TopologyName>>,
}

/// Exports all objects, or those of one topology.
pub fn host_state_to_topology_yaml(
    ctx: &Context,
    only: Option<&TopologyName>,
) -> Result<YamlOutputNode> {
    let mut export = Exporter {
        ctx,
        only,
        of: Vec::new(),
    };
    let networks = export.networks_section()?;
    let bridges = export.bridges_section()?;
    let mut vlans = export.vlans_section()?;
    let tunnels = export.tunnels_section(&mut vlans)?;
    let attachments = export.attachments_section()?;
    let nothing = [&networks, &bridges, &tunnels, &vlans, &attachments]
        .iter()
        .all(|section| section.is_empty());
    if let (Some(name), true) = (only, nothing) {
        return Err(
            Error::not_found(format!("no object belongs to the topology `{name}`"))
                .with_hint("without --name, export writes all objects"),
        );
    }
    let mut file = MappingBuilder::new();
    file.add_value("version", 1);
    let mut all = export.of.iter();
    let first = all.next().cloned().flatten();
    // The file gets a name only if all its objects belong to that topology.
    let common = first.filter(|name| all.all(|other| other.as_ref() == Some(name)));
    file.add_optional("name", only.cloned().or(common));
    file.add_section("networks", networks);
    file.add_section("bridges", bridges);
    file.add_section("tunnels", tunnels);
    file.add_section("vlans", vlans);
    file.add_section("attachments", attachments);
    Ok(file.into())
}

impl Exporter<'_> {
    /// Whether an object of this topology is exported; if so, remembers the topology.
    fn select_if_in_topology(&mut self, of: Option<&TopologyName>) -> bool {
        let takes = self.only.is_none() || self.only == of;
        if takes {
            self.of.push(of.cloned());
        }
        takes
    }

    fn networks_section(&mut self) -> Result<MappingBuilder> {
        let mut section = MappingBuilder::new();
        for (name, record) in self.ctx.registry()?.network_records()? {
            if !self.select_if_in_topology(record.topology.as_ref()) {
                continue;
            }
            let mut net = MappingBuilder::new();
            net.add_options(&NetworkAddOptions::from(record.spec));
            section.add_node(name, net.into());
        }
        Ok(section)
    }

    fn bridges_section(&mut self) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let mut section = MappingBuilder::new();
        let notes = ctx.registry()?;
        let notes =
            notes.list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?;
        let notes = notes.into_iter().flatten();
        let notes = notes.filter_map(|note| Some((note.name, note.topology?)));
        let notes: HashMap<IfName, TopologyName> = notes.collect();
        for found in bridge::list(ctx)? {
            // A name that netpipe refuses is that of another program's bridge.
            let Ok(name) = found.link.name.parse::<IfName>() else {
                continue;
            };
            // An automatic bridge needs an entry only for what its attachments and tunnels do not bring.
            let own = found.link.alias.as_deref() == Some(PERMANENT_BRIDGE_OWNER_MARK)
                || found.is_owned_by_netpipe()
                    && (bridge::bridge_record::find(ctx, &name)?
                        .is_some_and(|it| !it.port_vlans.is_empty())
                        || !port::list_nic_port_records_of_bridge(ctx, &name)?.is_empty());
            if own && self.select_if_in_topology(notes.get(&name)) {
                section.add_node(&name, linux_bridge_to_yaml(ctx, &name, &found)?.into());
            }
        }
        if ctx.has_ovs() {
            for found in ovs_bridge::list(ctx)? {
                let Ok(name) = found.bridge.name.parse::<IfName>() else {
                    continue;
                };
                let stays = found.bridge.owner_mark() == Some(PERMANENT_BRIDGE_OWNER_MARK);
                if is_netpipe_bridge(&found.bridge)
                    && stays
                    && self.select_if_in_topology(notes.get(&name))
                {
                    section.add_node(&name, ovs_bridge_to_yaml(ctx, &name, &found)?.into());
                }
            }
        }
        Ok(section)
    }

    fn vlans_section(&mut self) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let mut section = MappingBuilder::new();
        let all = ctx
            .registry()?
            .list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?;
        for (_, port, vlans) in netpipe_host::vlan::list_unrecorded_port_vlans(ctx)? {
            ctx.warn(format!(
                "left out: VLANs of `{port}` that no `vlan add` has recorded: {vlans}"
            ));
        }
        for record in all
            .into_iter()
            .flatten()
            .filter(|it| !it.port_vlans.is_empty())
        {
            let found = bridge::find(ctx, &record.name)?;
            let links = || {
                found
                    .iter()
                    .flat_map(|it| it.ports.iter().chain([&it.link]))
            };
            for one in &record.port_vlans {
                if !links().any(|link| link.name == one.port.as_str()) {
                    ctx.warn(format!(
                        "left out: the VLANs of `{}`, which is no port of `{}` now",
                        one.port, record.name
                    ));
                } else if self.select_if_in_topology(one.topology.as_ref()) {
                    section.add_node(&one.port, port_vlans_to_yaml(&record.name, &one.edits));
                }
            }
        }
        Ok(section)
    }

    /// VLANs that no `trunk` can express go into `vlans`.
    fn tunnels_section(&mut self, vlans: &mut MappingBuilder) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let mut section = MappingBuilder::new();
        let unrecorded = ovs_tunnel::list_unrecorded(ctx)?.into_iter().map(Ok);
        for record in ctx
            .registry()?
            .tunnel_record_results()?
            .into_iter()
            .chain(unrecorded)
        {
            match record {
                Ok(record)
                    if record.removing || !self.select_if_in_topology(record.topology.as_ref()) => {
                }
                Ok(record) => {
                    section.add_node(&record.name, tunnel_to_yaml(&record).into());
                    if let Some(bridge) = &record.bridge
                        && !record.vlans.is_empty()
                        && record.vlans.as_trunk().is_none()
                    {
                        vlans.add_node(&record.name, port_vlans_to_yaml(bridge, &record.vlans));
                    }
                }
                Err((_, error)) => ctx.warn(format!("left out: {error}")),
            }
        }
        Ok(section)
    }

    fn attachments_section(&mut self) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let registry = ctx.registry()?;
        let found = registry.attachments()?;
        for broken in &found.broken {
            ctx.warn(format!("left out: {broken}"));
        }
        let networks = registry.networks()?;
        let links = links::list(&mut ctx.open_host_netlink()?)?;
        // An automatically created bridge got its MTU from its first attachment.
        let mtus = links.into_iter().map(|link| {
            let made = link.alias.as_deref().is_some_and(is_auto_bridge_mark);
            (link.name, if made { DEFAULT_MTU } else { link.mtu })
        });
        let mtus: HashMap<String, u32> = mtus.collect();
        let mut targets: BTreeMap<String, Vec<YamlOutputNode>> = BTreeMap::new();
        for record in found.records {
            let is_engines = record.engine_network.is_some();
            if record.detaching
                || is_engines
                || !self.select_if_in_topology(record.topology.as_ref())
            {
                continue;
            }
            let out = attachment_to_yaml(ctx, &record, &networks, &mtus)?;
            let target = targets.entry(target_to_yaml_key(ctx, &record.owner.target)?);
            target.or_default().push(out.into());
        }
        let mut section = MappingBuilder::new();
        for (target, list) in targets {
            section.add_node(target, YamlOutputNode::List(list));
        }
        Ok(section)
    }
}

/// A target's key in the file, which does not confuse this host with a container named `host`.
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
    found: &LinuxBridge,
) -> Result<MappingBuilder> {
    let records = port::list_nic_port_records_of_bridge(ctx, name)?;
    let moved = records.iter().filter_map(|record| record.moved.as_ref());
    let moved: Vec<_> = moved.collect();
    let taken = |ip| {
        let mut addresses = moved.iter().flat_map(|moved| &moved.addresses);
        addresses.any(|address| address.ip == ip)
    };
    // A network gives the bridge its gateway, unless the bridge has that as its own.
    let registry = ctx.registry()?;
    let record: Option<BridgeRecord> = registry.get_record(&keys::bridge_key(&ctx.host, name))?;
    let recorded = record
        .and_then(|it| it.made)
        .map(|it| it.addresses)
        .unwrap_or_default();
    let networks = registry.networks()?;
    let mut lent = netpipe_tenants::managed_network::nat_gateways_on_bridge(
        networks.iter().map(|(_, spec)| spec),
        name,
    );
    lent.retain(|ip| !recorded.contains(ip));
    let own = found.addresses.iter().map(|address| address.ip);
    let own = own.filter(|ip| !taken(*ip) && !lent.contains(ip));

    let link = &found.link;
    let mac = link.mac.filter(|mac| *mac != default_mac(ctx, name));
    let protocol = link.vlan_filtering.then_some(link.vlan_protocol);
    let mut out = MappingBuilder::new();
    out.add_options(&BridgeOptions {
        ovs: false,
        datapath: None,
        addresses: own.map(Into::into).collect(),
        mtu: (link.mtu != DEFAULT_MTU).then_some(Mtu(link.mtu)),
        mac: mac.filter(|_| moved.is_empty()).map(LiteralOrHashedMac),
        stp: link.stp,
        vlan_filtering: link.vlan_filtering,
        vlan_protocol: protocol.unwrap_or_default(),
        // A file can say more about a port than the option can.
        ports: Vec::new(),
    });
    add_bridge_ports_to_yaml(&mut out, &records, list_unrecorded_ports(found, &records));
    Ok(out)
}

/// The ports without netpipe's mark or a record: those of `bridge add --port`.
fn list_unrecorded_ports<'f>(found: &'f LinuxBridge, records: &[NicPortRecord]) -> Vec<&'f str> {
    let is_recorded = |port: &Link| records.iter().any(|one| one.nic.as_str() == port.name);
    let plain = found.ports.iter();
    let plain = plain.filter(|port| !links::has_owner_mark(port) && !is_recorded(port));
    plain.map(|port| port.name.as_str()).collect()
}

fn add_bridge_ports_to_yaml(out: &mut MappingBuilder, records: &[NicPortRecord], plain: Vec<&str>) {
    let plain = plain
        .into_iter()
        .map(|name| YamlOutputNode::Text(name.to_owned()));
    let mut all: Vec<YamlOutputNode> = plain.collect();
    all.extend(records.iter().map(|record| {
        let mut port = MappingBuilder::new();
        port.add_value("name", &record.nic);
        port.add_flag("take-address", record.moved.is_some());
        port.into()
    }));
    if !all.is_empty() {
        out.add_node("port", YamlOutputNode::List(all));
    }
}

fn ovs_bridge_to_yaml(
    ctx: &Context,
    name: &IfName,
    found: &ovs_bridge::OvsBridgeState,
) -> Result<MappingBuilder> {
    // The link's own MTU may come from its ports.
    let made = bridge::bridge_record::find(ctx, name)?.and_then(|record| record.made);
    let mac = found.link.as_ref().and_then(|link| link.mac);
    let own = found.bridge.ports_except_local();
    let own = own.filter(|port| port.owner_mark() == Some(PORT_OWNER_MARK));

    let mut out = MappingBuilder::new();
    out.add_options(&BridgeOptions {
        ovs: !has_ovs_prefix(name),
        datapath: found
            .bridge
            .has_userspace_datapath()
            .then_some(OvsDatapath::Netdev),
        addresses: found.addresses.iter().map(|one| one.ip.into()).collect(),
        mtu: made.and_then(|made| made.mtu).map(Mtu),
        mac: mac
            .filter(|mac| *mac != default_mac(ctx, name))
            .map(LiteralOrHashedMac),
        stp: found.bridge.stp,
        vlan_filtering: false,
        vlan_protocol: VlanProtocol::default(),
        ports: own.filter_map(|port| port.name.parse().ok()).collect(),
    });
    Ok(out)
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
    let remotes = record
        .per_link_records()
        .into_iter()
        .filter_map(|it| it.encap.remote);
    let has_usual_port = encap.port == encap.kind.default_udp_port();

    let mut out = MappingBuilder::new();
    out.add_value("kind", encap.kind);
    out.add_options(&TunnelEncapOptions {
        // With the address that netpipe chose, the file would pin it.
        local: encap.local.filter(|_| record.chosen_local.is_none()),
        remote: remotes.filter(|ip| !ip.is_multicast()).collect(),
        group: encap.remote.filter(IpAddr::is_multicast),
        key: encap.id.filter(|_| encap.kind.is_gre()).map(TunnelKey),
        vni: encap.id.filter(|_| !encap.kind.is_gre()).map(Vni),
        dev: record.dev.clone(),
        ttl: TunnelTtl(encap.ttl),
        tos: TunnelTos(encap.tos),
        port: encap.port.filter(|_| !has_usual_port).map(UdpPort),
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
    out.add_values("peer", record.peers.iter().filter(|_| !record.is_mesh()));
    out
}

fn attachment_to_yaml(
    ctx: &Context,
    record: &AttachmentRecord,
    networks: &[(NetworkName, NetworkSpec)],
    mtus: &HashMap<String, u32>,
) -> Result<MappingBuilder> {
    let mut all = networks.iter();
    let own = all.find(|(name, _)| record.network.as_ref() == Some(name));
    let specs = networks.iter().map(|(_, spec)| spec);
    let asked = managed_network::copy_without_network_defaults(
        ctx,
        record,
        own.map(|(_, spec)| spec),
        specs,
    );
    let own = own.filter(|(_, spec)| managed_network::is_on_gateway_link(record, spec));
    let kind = None;
    let name = record.link.clone();
    let link = LinkSpec { kind, name };
    let mut request = AttachRequest::new(record.owner.target.clone(), link, Vec::new());
    request.config = asked.to_link_config();
    let usual =
        network::choose_network_name_by_link_and_vlan(networks, &request, &record.link).ok();
    let mut config = request.config;
    config
        .network
        .take_if(|name| own.is_some() || usual.as_ref() == Some(name));
    if own.is_some() && !config.vlan_filtering {
        (config.vlan, config.trunk, config.svlan) = (None, None, None);
    }
    clear_default_link_options(&mut config, record, mtus)?;

    let mut out = MappingBuilder::new();
    let link = own.map_or_else(
        || format_link_arg(record),
        |(name, _)| format!("net:{name}"),
    );
    out.add_value("link", link);
    let leases = record.leasing.asks.iter().map(ToString::to_string);
    let addresses = record.addresses.iter().map(ToString::to_string);
    let mut addresses: Vec<String> = addresses.chain(leases).collect();
    if addresses.is_empty() {
        addresses.push("none".into());
    }
    out.add_values("address", addresses);
    out.add_section("shape", shape_to_yaml(record.shape));
    let far = record.peer.as_ref();
    out.add_section("peer-shape", shape_to_yaml(far.and_then(|peer| peer.shape)));
    add_link_config_to_yaml(&mut out, &config);
    Ok(out)
}

/// The attachment's LINK argument, with a kind prefix if the name does not imply the kind.
fn format_link_arg(record: &AttachmentRecord) -> String {
    let name = &record.link;
    if let Some(peer) = &record.peer {
        return format!("{}:{}", LinkKind::Veth, peer.target);
    }
    let said = match record.kind {
        LinkKind::Bridge => name.as_str().starts_with("br"),
        LinkKind::Ovs => has_ovs_prefix(name),
        LinkKind::Dummy => name.as_str() == LinkKind::Dummy.as_str(),
        _ => false,
    };
    if said {
        name.to_string()
    } else {
        format!("{}:{name}", record.kind)
    }
}

/// Leaves out the names, MACs, mode and MTU that netpipe would choose again.
fn clear_default_link_options(
    config: &mut AttachLinkOptions,
    record: &AttachmentRecord,
    mtus: &HashMap<String, u32>,
) -> Result<()> {
    let host_ifname = names::derive_host_ifname(&record.owner, record.netns_cookie)?;
    config.host_ifname.take_if(|name| *name == host_ifname);
    config.ifname.take_if(|_| record.is_host_target());
    let mode = NicSubinterfaceMode::default_for_link_kind(record.kind).map(LinkMode::Nic);
    config.mode.take_if(|own| Some(*own) == mode);
    config.mac.take_if(|mac| match record.kind {
        LinkKind::Ipoib => true,
        LinkKind::Phys => record.home.as_ref().is_none_or(|home| home.mac == mac.0),
        _ => record.shares_parent_mac() || mac.0 == names::derive_target_mac(&record.owner),
    });
    if let Some(peer) = &record.peer {
        let derived = names::derive_target_mac(&peer.attachment_id(&record.owner.host));
        config.peer_mac.take_if(|mac| mac.0 == derived);
    }
    let usual = match &record.home {
        Some(home) => home.mtu,
        None if record.kind == LinkKind::Routed => DEFAULT_MTU,
        None => *mtus
            .get(record.parent_link().as_str())
            .unwrap_or(&DEFAULT_MTU),
    };
    config.mtu.take_if(|mtu| mtu.0 == usual);
    Ok(())
}

fn shape_to_yaml(shape: Option<TrafficShape>) -> MappingBuilder {
    let mut out = MappingBuilder::new();
    for (name, value) in shape.unwrap_or_default().option_values() {
        out.add_optional(name, value);
    }
    out
}
