//! Exports this host's networks, bridges, tunnels and attachments as a topology file. Applying the
//! file here changes nothing; applying it to an empty host reproduces them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use netpipe_attach::attach::served;
use netpipe_attach::link::names;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_host::bridge::host_bridge::own_mac;
use netpipe_host::bridge::ovs_owner::{OWN_PORT, is_ours};
use netpipe_host::bridge::{self, LinuxBridge, ovs_bridge, port};
use netpipe_host::tunnel::ovs_tunnel;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::PortRecord;
use netpipe_registry::record::{AttachmentRecord, OWN_BRIDGE, is_auto_bridge};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::topology::{Fill, Part, write_config};
use netpipe_spec::{
    Attachment, BridgeOptions, Datapath, HOST_PATH, HOST_WORD, IfName, LinkConfig, LinkKind,
    LinkMode, LinkSpec, MacSpec, Mtu, NetworkAddOptions, NetworkName, NetworkSpec, NicMode, Shape,
    Target, TopologyName, Tos, Ttl, TunnelKey, TunnelKind, TunnelLinkOptions, TunnelOptions,
    UdpPort, VlanEdits, VlanProtocol, Vni, is_ovs_name,
};
use netpipe_sys::link::Link;
use netpipe_tenants::ipam::network;

/// The default MTU of a link.
const USUAL_MTU: u32 = 1500;

struct Export<'a> {
    ctx: &'a Context,
    only: Option<&'a TopologyName>,
    of: Vec<Option<TopologyName>>,
}

/// Exports all objects, or those of one topology.
pub fn export(ctx: &Context, only: Option<&TopologyName>) -> Result<Part> {
    let mut export = Export {
        ctx,
        only,
        of: Vec::new(),
    };
    let networks = export.networks()?;
    let bridges = export.bridges()?;
    let mut vlans = export.vlans()?;
    let tunnels = export.tunnels(&mut vlans)?;
    let attachments = export.attachments()?;
    let nothing = [&networks, &bridges, &tunnels, &vlans, &attachments]
        .iter()
        .all(|section| section.is_empty());
    if let (Some(name), true) = (only, nothing) {
        return Err(
            Error::not_found(format!("no object belongs to the topology `{name}`"))
                .hint("without --name, export writes all objects"),
        );
    }
    let mut file = Fill::new();
    file.value("version", 1);
    let mut all = export.of.iter();
    let first = all.next().cloned().flatten();
    // The file gets a name only if all its objects belong to that topology.
    let common = first.filter(|name| all.all(|other| other.as_ref() == Some(name)));
    file.some("name", only.cloned().or(common));
    file.section("networks", networks);
    file.section("bridges", bridges);
    file.section("tunnels", tunnels);
    file.section("vlans", vlans);
    file.section("attachments", attachments);
    Ok(file.into())
}

impl Export<'_> {
    /// Whether an object of this topology is exported; if so, remembers the topology.
    fn takes(&mut self, of: Option<&TopologyName>) -> bool {
        let takes = self.only.is_none() || self.only == of;
        if takes {
            self.of.push(of.cloned());
        }
        takes
    }

    fn networks(&mut self) -> Result<Fill> {
        let mut section = Fill::new();
        for (name, record) in self.ctx.registry()?.network_records()? {
            if !self.takes(record.topology.as_ref()) {
                continue;
            }
            let mut net = Fill::new();
            net.add_options(&NetworkAddOptions::from(record.spec));
            section.part(name, net.into());
        }
        Ok(section)
    }

    fn bridges(&mut self) -> Result<Fill> {
        let ctx = self.ctx;
        let mut section = Fill::new();
        let notes = ctx.registry()?;
        let notes = notes.singles::<BridgeRecord>(&keys::bridges(&ctx.host))?;
        let notes = notes.into_iter().flatten();
        let notes = notes.filter_map(|note| Some((note.name, note.topology?)));
        let notes: HashMap<IfName, TopologyName> = notes.collect();
        for found in bridge::list(ctx)? {
            // A name that netpipe refuses is that of another program's bridge.
            let Ok(name) = found.link.name.parse::<IfName>() else {
                continue;
            };
            // An automatic bridge needs an entry only for what its attachments and tunnels do not bring.
            let own = found.link.alias.as_deref() == Some(OWN_BRIDGE)
                || found.is_ours()
                    && (bridge::owner::of(ctx, &name)?.is_some_and(|it| !it.port_vlans.is_empty())
                        || !port::records_of(ctx, &name)?.is_empty());
            if own && self.takes(notes.get(&name)) {
                section.part(&name, linux_bridge(ctx, &name, &found)?.into());
            }
        }
        if ctx.has_switch() {
            for found in ovs_bridge::list(ctx)? {
                let Ok(name) = found.bridge.name.parse::<IfName>() else {
                    continue;
                };
                let stays = found.bridge.mark() == Some(OWN_BRIDGE);
                if is_ours(&found.bridge) && stays && self.takes(notes.get(&name)) {
                    section.part(&name, ovs(ctx, &name, &found)?.into());
                }
            }
        }
        Ok(section)
    }

    fn vlans(&mut self) -> Result<Fill> {
        let (ctx, mut section) = (self.ctx, Fill::new());
        let all = ctx
            .registry()?
            .singles::<BridgeRecord>(&keys::bridges(&ctx.host))?;
        for (_, port, vlans) in netpipe_host::vlan::unrecorded(ctx)? {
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
                } else if self.takes(one.topology.as_ref()) {
                    section.part(&one.port, port_vlans(&record.name, &one.edits));
                }
            }
        }
        Ok(section)
    }

    /// VLANs that no `trunk` can express go into `vlans`.
    fn tunnels(&mut self, vlans: &mut Fill) -> Result<Fill> {
        let ctx = self.ctx;
        let mut section = Fill::new();
        let unrecorded = ovs_tunnel::unrecorded(ctx)?.into_iter().map(Ok);
        for record in ctx.registry()?.each_tunnel()?.into_iter().chain(unrecorded) {
            match record {
                Ok(record) if record.removing || !self.takes(record.topology.as_ref()) => {}
                Ok(record) => {
                    section.part(&record.name, tunnel(&record).into());
                    if let Some(bridge) = &record.bridge
                        && !record.vlans.is_empty()
                        && record.vlans.trunk().is_none()
                    {
                        vlans.part(&record.name, port_vlans(bridge, &record.vlans));
                    }
                }
                Err((_, error)) => ctx.warn(format!("left out: {error}")),
            }
        }
        Ok(section)
    }

    fn attachments(&mut self) -> Result<Fill> {
        let ctx = self.ctx;
        let registry = ctx.registry()?;
        let found = registry.attachments()?;
        for broken in &found.broken {
            ctx.warn(format!("left out: {broken}"));
        }
        let networks = registry.networks()?;
        let links = links::list(&mut ctx.host_netlink()?)?;
        // An automatically created bridge got its MTU from its first attachment.
        let mtus = links.into_iter().map(|link| {
            let made = link.alias.as_deref().is_some_and(is_auto_bridge);
            (link.name, if made { USUAL_MTU } else { link.mtu })
        });
        let mtus: HashMap<String, u32> = mtus.collect();
        let mut targets: BTreeMap<String, Vec<Part>> = BTreeMap::new();
        for record in found.records {
            let is_engines = record.engine_network.is_some();
            if record.detaching || is_engines || !self.takes(record.topology.as_ref()) {
                continue;
            }
            let out = attachment(ctx, &record, &networks, &mtus)?;
            let target = targets.entry(key(ctx, &record.owner.target)?);
            target.or_default().push(out.into());
        }
        let mut section = Fill::new();
        for (target, list) in targets {
            section.part(target, Part::List(list));
        }
        Ok(section)
    }
}

/// A target's key in the file, which does not confuse this host with a container named `host`.
fn key(ctx: &Context, target: &Target) -> Result<String> {
    Ok(match target {
        Target::Host if ctx.has_container_named_host()? => HOST_PATH.to_owned(),
        Target::Container(name) if name == HOST_WORD => format!("docker:{name}"),
        other => other.to_string(),
    })
}

fn linux_bridge(ctx: &Context, name: &IfName, found: &LinuxBridge) -> Result<Fill> {
    let records = port::records_of(ctx, name)?;
    let moved = records.iter().filter_map(|record| record.moved.as_ref());
    let moved: Vec<_> = moved.collect();
    let taken = |ip| {
        let mut addresses = moved.iter().flat_map(|moved| &moved.addresses);
        addresses.any(|address| address.ip == ip)
    };
    // A network gives the bridge its gateway, unless the bridge has that as its own.
    let registry = ctx.registry()?;
    let record: Option<BridgeRecord> = registry.single(&keys::bridge(&ctx.host, name))?;
    let recorded = record
        .and_then(|it| it.made)
        .map(|it| it.addresses)
        .unwrap_or_default();
    let networks = registry.networks()?;
    let mut lent =
        netpipe_tenants::served::gateways_on(networks.iter().map(|(_, spec)| spec), name);
    lent.retain(|ip| !recorded.contains(ip));
    let own = found.addresses.iter().map(|address| address.ip);
    let own = own.filter(|ip| !taken(*ip) && !lent.contains(ip));

    let link = &found.link;
    let mac = link.mac.filter(|mac| *mac != own_mac(ctx, name));
    let protocol = link.vlan_filtering.then_some(link.vlan_protocol);
    let mut out = Fill::new();
    out.add_options(&BridgeOptions {
        ovs: false,
        datapath: None,
        addresses: own.map(Into::into).collect(),
        mtu: (link.mtu != USUAL_MTU).then_some(Mtu(link.mtu)),
        mac: mac.filter(|_| moved.is_empty()).map(MacSpec),
        stp: link.stp,
        vlan_filtering: link.vlan_filtering,
        vlan_protocol: protocol.unwrap_or_default(),
        // A file can say more about a port than the option can.
        ports: Vec::new(),
    });
    ports(&mut out, &records, plain_ports(found, &records));
    Ok(out)
}

/// The ports without netpipe's mark or a record: those of `bridge add --port`.
fn plain_ports<'f>(found: &'f LinuxBridge, records: &[PortRecord]) -> Vec<&'f str> {
    let is_recorded = |port: &Link| records.iter().any(|one| one.nic.as_str() == port.name);
    let plain = found.ports.iter();
    let plain = plain.filter(|port| !links::is_marked(port) && !is_recorded(port));
    plain.map(|port| port.name.as_str()).collect()
}

fn ports(out: &mut Fill, records: &[PortRecord], plain: Vec<&str>) {
    let plain = plain.into_iter().map(|name| Part::Text(name.to_owned()));
    let mut all: Vec<Part> = plain.collect();
    all.extend(records.iter().map(|record| {
        let mut port = Fill::new();
        port.value("name", &record.nic);
        port.flag("take-address", record.moved.is_some());
        port.into()
    }));
    if !all.is_empty() {
        out.part("port", Part::List(all));
    }
}

fn ovs(ctx: &Context, name: &IfName, found: &ovs_bridge::OvsBridgeState) -> Result<Fill> {
    // The link's own MTU may come from its ports.
    let made = bridge::owner::of(ctx, name)?.and_then(|record| record.made);
    let mac = found.link.as_ref().and_then(|link| link.mac);
    let own = found.bridge.others();
    let own = own.filter(|port| port.mark() == Some(OWN_PORT));

    let mut out = Fill::new();
    out.add_options(&BridgeOptions {
        ovs: !is_ovs_name(name),
        datapath: found.bridge.is_userspace().then_some(Datapath::Netdev),
        addresses: found.addresses.iter().map(|one| one.ip.into()).collect(),
        mtu: made.and_then(|made| made.mtu).map(Mtu),
        mac: mac.filter(|mac| *mac != own_mac(ctx, name)).map(MacSpec),
        stp: found.bridge.stp,
        vlan_filtering: false,
        vlan_protocol: VlanProtocol::default(),
        ports: own.filter_map(|port| port.name.parse().ok()).collect(),
    });
    Ok(out)
}

fn port_vlans(bridge: &IfName, VlanEdits { added, no_default }: &VlanEdits) -> Part {
    let mut out = Fill::new();
    out.value("bridge", bridge);
    out.all("tagged", added.tagged.parts());
    out.all("untagged", added.untagged.parts());
    out.some("pvid", added.pvid);
    out.flag("no-default", *no_default);
    out.into()
}

fn tunnel(record: &TunnelRecord) -> Fill {
    let encap = &record.encap;
    let remotes = record.links().into_iter().filter_map(|it| it.encap.remote);
    let has_usual_port = encap.port == encap.kind.usual_port();

    let mut out = Fill::new();
    out.value("kind", encap.kind);
    out.add_options(&TunnelOptions {
        // With the address that netpipe chose, the file would pin it.
        local: encap.local.filter(|_| record.chosen_local.is_none()),
        remote: remotes.filter(|ip| !ip.is_multicast()).collect(),
        group: encap.remote.filter(IpAddr::is_multicast),
        key: encap.id.filter(|_| encap.kind.is_gre()).map(TunnelKey),
        vni: encap.id.filter(|_| !encap.kind.is_gre()).map(Vni),
        dev: record.dev.clone(),
        ttl: Ttl(encap.ttl),
        tos: Tos(encap.tos),
        port: encap.port.filter(|_| !has_usual_port).map(UdpPort),
        mtu: (!record.ovs).then_some(Mtu(record.mtu)),
    });
    out.sort("kind local remote group key vni ttl tos port");

    out.add_options(&TunnelLinkOptions {
        no_learning: encap.kind == TunnelKind::Vxlan && !encap.learning,
        bridge: record.bridge.clone(),
        vlan: record.vlan,
        trunk: record.vlans.trunk(),
        addresses: record.addresses.iter().copied().map(Into::into).collect(),
        routes: record.routes.clone(),
    });
    out.all("peer", record.peers.iter().filter(|_| !record.is_mesh()));
    out
}

fn attachment(
    ctx: &Context,
    record: &AttachmentRecord,
    networks: &[(NetworkName, NetworkSpec)],
    mtus: &HashMap<String, u32>,
) -> Result<Fill> {
    let mut all = networks.iter();
    let own = all.find(|(name, _)| record.network.as_ref() == Some(name));
    let specs = networks.iter().map(|(_, spec)| spec);
    let asked = served::as_asked(ctx, record, own.map(|(_, spec)| spec), specs);
    let own = own.filter(|(_, spec)| served::is_member(record, spec));
    let (kind, name) = (None, record.link.clone());
    let link = LinkSpec { kind, name };
    let mut request = Attachment::new(record.owner.target.clone(), link, Vec::new());
    request.config = asked.config();
    let usual = network::of_request(networks, &request, &record.link).ok();
    let mut config = request.config;
    config
        .network
        .take_if(|name| own.is_some() || usual.as_ref() == Some(name));
    if own.is_some() && !config.vlan_filtering {
        (config.vlan, config.trunk, config.svlan) = (None, None, None);
    }
    omit_defaults(&mut config, record, mtus)?;

    let mut out = Fill::new();
    let link = own.map_or_else(|| link_of(record), |(name, _)| format!("net:{name}"));
    out.value("link", link);
    let leases = record.leasing.asks.iter().map(ToString::to_string);
    let addresses = record.addresses.iter().map(ToString::to_string);
    let mut addresses: Vec<String> = addresses.chain(leases).collect();
    if addresses.is_empty() {
        addresses.push("none".into());
    }
    out.all("address", addresses);
    out.section("shape", shape(record.shape));
    let far = record.peer.as_ref();
    out.section("peer-shape", shape(far.and_then(|peer| peer.shape)));
    write_config(&mut out, &config);
    Ok(out)
}

/// The attachment's LINK argument, with a kind prefix if the name does not imply the kind.
fn link_of(record: &AttachmentRecord) -> String {
    let name = &record.link;
    if let Some(peer) = &record.peer {
        return format!("{}:{}", LinkKind::Veth, peer.target);
    }
    let said = match record.kind {
        LinkKind::Bridge => name.as_str().starts_with("br"),
        LinkKind::Ovs => is_ovs_name(name),
        LinkKind::Dummy => name.as_str() == LinkKind::Dummy.word(),
        _ => false,
    };
    match said {
        true => name.to_string(),
        false => format!("{}:{name}", record.kind),
    }
}

/// Leaves out the names, MACs, mode and MTU that netpipe would choose again.
fn omit_defaults(
    config: &mut LinkConfig,
    record: &AttachmentRecord,
    mtus: &HashMap<String, u32>,
) -> Result<()> {
    let host_ifname = names::host_ifname(&record.owner, record.netns_cookie)?;
    config.host_ifname.take_if(|name| *name == host_ifname);
    config.ifname.take_if(|_| record.is_host());
    let mode = NicMode::default_of(record.kind).map(LinkMode::Nic);
    config.mode.take_if(|own| Some(*own) == mode);
    config.mac.take_if(|mac| match record.kind {
        LinkKind::Ipoib => true,
        LinkKind::Phys => record.home.as_ref().is_none_or(|home| home.mac == mac.0),
        _ => record.shares_mac() || mac.0 == names::mac(&record.owner),
    });
    if let Some(peer) = &record.peer {
        let derived = names::mac(&peer.owner(&record.owner.host));
        config.peer_mac.take_if(|mac| mac.0 == derived);
    }
    let usual = match &record.home {
        Some(home) => home.mtu,
        None if record.kind == LinkKind::Routed => USUAL_MTU,
        None => *mtus.get(record.uplink().as_str()).unwrap_or(&USUAL_MTU),
    };
    config.mtu.take_if(|mtu| mtu.0 == usual);
    Ok(())
}

fn shape(shape: Option<Shape>) -> Fill {
    let mut out = Fill::new();
    for (name, value) in shape.unwrap_or_default().entries() {
        out.some(name, value);
    }
    out
}
