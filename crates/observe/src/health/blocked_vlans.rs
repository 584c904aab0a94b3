//! The check of `netpipe status` for VLANs that do not pass a bridge's uplink: the uplink lacks the VLAN, or a VLAN
//! interface on the uplink takes its frames. It also finds the host's own VLAN interfaces that a bridge cuts off.
//!
//! A VLAN that no uplink carries may be meant to stay on the host. So it is a problem only if one of its containers
//! has a gateway that is not on the host.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use super::gateways::{
    fill_in_gateways_from_docker_network, list_gateways, may_bridge_guest_own_gateway_ip,
};
use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, ResultExt as _, ShellCommand, command, escape_and_truncate};
use netpipe_context::{Context, links};
use netpipe_host::bridge::vlan_filtering;
use netpipe_host::loop_detection::{BridgeForwardingSnapshot, BridgePortForwardingSnapshot};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind, PortVlans, VlanId, VlanSet};
use netpipe_sys::bridge_vlan::PortVlanMembership;
use netpipe_sys::link::Link;
use netpipe_sys::netns::other_netns;
use netpipe_sys::raw_ip_config;

pub fn find_blocked_vlans(ctx: &Context) -> Result<Vec<Finding>> {
    let mut records_by_bridge = BTreeMap::<IfName, Vec<AttachmentRecord>>::new();
    let docker_networks = ctx.registry()?.docker_networks()?;
    let networks = BTreeMap::from_iter(ctx.registry()?.list_decodable_networks()?);
    for mut record in ctx.registry()?.attachments()?.records {
        if record.is_docker_endpoint() {
            fill_in_gateways_from_docker_network(&mut record, &docker_networks);
        }
        // A tenant's router needs no uplink, and neither does a gateway that the fabric leads to.
        if record.tenant.is_some()
            && let Some(spec) = record.network.as_ref().and_then(|name| networks.get(name))
        {
            let is_in_fabric =
                spec.is_carried_by_fabric() && ctx.local_fabric_overlay_config().is_some();
            let needs_uplink = |ip: &IpAddr| !is_in_fabric && !spec.gateways.contains(ip);
            record.gateways.retain(needs_uplink);
            record.routes.retain(|route| route.via.as_ref().is_some_and(needs_uplink));
        }
        if matches!(record.kind, LinkKind::Bridge | LinkKind::Ovs) {
            let records = records_by_bridge.entry(record.link.clone()).or_default();
            records.push(record);
        }
    }

    let netlink = &mut ctx.open_host_netlink()?;
    let host_links = links::list(netlink)?;
    let by_name = BTreeMap::from_iter(host_links.iter().map(|link| (link.name.as_str(), link)));
    let mut vlan_links = BTreeMap::<u32, Vec<Link>>::new();
    index_vlan_links_by_parent(
        &mut vlan_links,
        host_links.iter().filter(|link| !link.peer_in_other_netns),
    );

    // A bridge without containers may still carry the host's own VLANs.
    let own_links = host_links.iter().filter(|link| links::has_owner_mark(link));
    let used_bridges = BTreeSet::from_iter(own_links.map(|link| link.master.unwrap_or(link.index)));
    for link in host_links.iter().filter(|link| link.vlan_filtering) {
        if used_bridges.contains(&link.index)
            && vlan_links.contains_key(&link.index)
            && let Ok(name) = link.name.parse()
        {
            records_by_bridge.entry(name).or_default();
        }
    }
    records_by_bridge.retain(|name, records| {
        by_name.get(name.as_str()).is_some_and(|link| link.vlan_filtering)
            || records.iter().any(|record| record.vlan.is_some())
    });
    if records_by_bridge.is_empty() {
        return Ok(Vec::new());
    }

    let addresses = links::list_addresses(netlink)?;
    let mut host = HostLinks {
        by_name,
        vlan_links,
        addresses: addresses.iter().map(|address| address.ip.ip()).collect(),
        links_with_gateway: BTreeSet::new(),
    };
    // The comparison with the records reports a missing bridge.
    let bridges =
        BridgeForwardingSnapshot::read_all(ctx, &host_links, &records_by_bridge.keys().collect());
    host.index_vlan_links_inside_containers(&bridges)?;
    if bridges.values().any(|bridge| host.vlan_links.contains_key(&bridge.link.index)) {
        let routes = raw_ip_config::list_routes_of_all_links(netlink)
            .or_fail_with(|| "cannot read the host's routes".into())?;
        let routes = routes.iter().filter(|(_, route)| route.gateway.is_some());
        host.links_with_gateway = routes.map(|(link, _)| *link).collect();
    }

    let own_vlans = vlan_filtering::list_vlan_memberships(netlink)?
        .into_iter()
        .filter(PortVlanMembership::is_bridge_itself);
    let own_vlans = BTreeMap::from_iter(own_vlans.map(|bridge| (bridge.index, bridge.vlans)));
    let mut findings = Vec::new();
    for (name, records) in &records_by_bridge {
        let Some(bridge) = bridges.get(name) else {
            continue;
        };
        let check = BridgeCheck::new(ctx, &host, bridge, records);
        findings.extend(check.find_vlans_diverted_by_vlan_links());
        findings.extend(check.find_vlans_missing_on_uplinks());
        if let Some(own_vlans) = own_vlans.get(&bridge.link.index) {
            findings.extend(check.find_cut_off_host_vlan_interfaces(own_vlans, records));
        }
    }
    Ok(findings)
}

fn index_vlan_links_by_parent<'a>(
    by_lower: &mut BTreeMap<u32, Vec<Link>>,
    links: impl Iterator<Item = &'a Link>,
) {
    for link in links.filter(|link| link.vlan.is_some()) {
        if let Some(lower) = link.peer {
            by_lower.entry(lower).or_default().push(link.clone());
        }
    }
}

struct HostLinks<'a> {
    by_name: BTreeMap<&'a str, &'a Link>,
    /// The VLAN interfaces, by the index of their lower link.
    vlan_links: BTreeMap<u32, Vec<Link>>,
    addresses: BTreeSet<IpAddr>,
    links_with_gateway: BTreeSet<u32>,
}

impl HostLinks<'_> {
    /// Adds the VLAN interfaces that have moved into containers. That search enters every namespace, so it is made only
    /// for foreign uplinks with tags.
    fn index_vlan_links_inside_containers(
        &mut self,
        bridges: &BTreeMap<IfName, BridgeForwardingSnapshot>,
    ) -> Result<()> {
        let uplinks = bridges.values().flat_map(BridgeForwardingSnapshot::uplinks);
        let trunks =
            uplinks.filter(|port| port.vlans.as_ref().is_none_or(|vlans| !vlans.tagged.is_empty()));
        let lowers = trunks.filter_map(|port| self.by_name.get(port.name.as_str()));
        let lowers: HashSet<_> =
            lowers.filter(|link| !links::has_owner_mark(link)).map(|link| link.index).collect();
        if !lowers.is_empty() {
            index_vlan_links_by_parent(
                &mut self.vlan_links,
                other_netns::find_children_of_links_in_other_netns(&lowers)?.iter(),
            );
        }
        Ok(())
    }

    fn vlan_links_on_parent(&self, lower: &str) -> &[Link] {
        let uppers = self.by_name.get(lower).and_then(|link| self.vlan_links.get(&link.index));
        uppers.map_or(&[], Vec::as_slice)
    }
}

struct BridgeCheck<'a> {
    ctx: &'a Context,
    host: &'a HostLinks<'a>,
    bridge: &'a BridgeForwardingSnapshot,
    /// The attachments that are plugged in, by the name of their port.
    attachments: BTreeMap<&'a str, (&'a AttachmentRecord, &'a BridgePortForwardingSnapshot)>,
    /// The ports that lead to other machines.
    uplinks: Vec<&'a BridgePortForwardingSnapshot>,
    /// The addresses of all the bridge's attachments, each with its access VLAN.
    recorded_addresses: BTreeSet<(Option<VlanId>, IpAddr)>,
}

impl<'a> BridgeCheck<'a> {
    fn new(
        ctx: &'a Context,
        host: &'a HostLinks<'a>,
        bridge: &'a BridgeForwardingSnapshot,
        records: &'a [AttachmentRecord],
    ) -> Self {
        let mut recorded_addresses = BTreeSet::new();
        for record in records {
            let addresses = record.static_and_leased_addresses().into_iter();
            recorded_addresses.extend(addresses.map(|ip| (record.access_vlan(), ip.ip())));
        }

        let by_port =
            |record: &'a AttachmentRecord| Some((record.host_ifname.as_ref()?.as_str(), record));
        let records = BTreeMap::from_iter(records.iter().filter_map(by_port));
        let mut attachments = BTreeMap::new();
        for port in &bridge.ports {
            if let Some((name, record)) = records.get_key_value(port.name.as_str()) {
                attachments.insert(*name, (*record, port));
            }
        }

        // A tap leads to a virtual machine, or is an internal port of Open vSwitch.
        let is_uplink = |port: &&BridgePortForwardingSnapshot| {
            let link = host.by_name.get(port.name.as_str());
            let kind = link.and_then(|link| link.kind.as_deref());
            !matches!(kind, Some("tun" | "openvswitch"))
                && !records.contains_key(port.name.as_str())
        };
        let uplinks = bridge.uplinks().filter(is_uplink).collect();
        Self { ctx, host, bridge, attachments, uplinks, recorded_addresses }
    }

    fn finding(&self, vlan: VlanId, detail: String, fix: String) -> Finding {
        let subject = format!("{} VLAN {vlan}", self.bridge.link.name);
        FindingCode::VlanBlocked.finding(subject, detail).with_fix(fix)
    }

    /// Finds the containers' VLANs that a VLAN interface takes from an uplink. It gets their frames before the bridge
    /// does (`__netif_receive_skb_core` in net/core/dev.c).
    fn find_vlans_diverted_by_vlan_links(&self) -> Vec<Finding> {
        // The userspace datapath of Open vSwitch gets a copy of every frame first.
        if self.bridge.link.kind.as_deref() == Some("tun") {
            return Vec::new();
        }

        let mut used_vlans = VlanSet::default();
        for vlans in self.attachments.values().filter_map(|(_, port)| port.vlans.as_ref()) {
            used_vlans.insert_all(&vlans.all_vlans());
        }

        let mut findings = Vec::new();
        for uplink in &self.uplinks {
            for taker in self.host.vlan_links_on_parent(&uplink.name) {
                let Some((vlan, protocol)) = taker.vlan else {
                    continue;
                };
                // The frames then enter the bridge through that interface.
                let is_port = !taker.peer_in_other_netns
                    && self
                        .uplinks
                        .iter()
                        .any(|port| port.name == taker.name && port.carries_vlan(Some(vlan)));
                if port_carries_vlan_tagged(uplink, vlan)
                    && !is_port
                    && protocol == self.bridge.link.vlan_protocol
                    && used_vlans.contains(vlan)
                {
                    findings.push(self.build_diverted_vlan_finding(vlan, uplink, taker));
                }
            }
        }
        findings
    }

    /// Finds the host's VLAN interfaces on the bridge whose VLAN the bridge itself lacks, or whose gateway can be
    /// behind no port.
    fn find_cut_off_host_vlan_interfaces(
        &self,
        own_vlans: &PortVlans,
        records: &[AttachmentRecord],
    ) -> Vec<Finding> {
        let bridge = &self.bridge.link;
        let mut findings = Vec::new();
        for interface in self.host.vlan_links_on_parent(&bridge.name) {
            let Some((vlan, protocol)) = interface.vlan else {
                continue;
            };
            if !bridge.vlan_filtering
                || !interface.up
                || protocol != bridge.vlan_protocol
                || links::has_owner_mark(interface)
            {
                continue;
            }

            // A stopped router has no port, but is still meant to be here.
            let is_carried = self.bridge.ports.iter().any(|port| port.carries_vlan(Some(vlan)))
                || records.iter().any(|record| record.access_vlan() == Some(vlan));
            let is_member = own_vlans.contains(vlan);
            if is_member && (is_carried || !self.host.links_with_gateway.contains(&interface.index))
            {
                continue;
            }

            let mut fix = ShellCommand::default();
            let uplink = self.guess_uplink_for_missing_vlan().filter(|_| !is_carried);
            if let Some(uplink) = uplink {
                fix = fix.and_then(&self.build_add_vlan_to_uplink_command(uplink, vlan));
            }
            if !is_member {
                fix = fix.and_then(&command!("netpipe vlan add", bridge.name, bridge.name, vlan));
            } else if uplink.is_none() {
                continue;
            }
            let detail = format!(
                "the host's interface `{}` gets no traffic: VLAN filtering on `{}` drops VLAN {vlan}",
                escape_and_truncate(&interface.name),
                bridge.name
            );
            findings.push(self.finding(vlan, detail, fix.to_string()));
        }
        findings
    }

    fn build_diverted_vlan_finding(
        &self,
        vlan: VlanId,
        uplink: &BridgePortForwardingSnapshot,
        taker: &Link,
    ) -> Finding {
        let bridge = &self.bridge.link.name;
        let place = if taker.peer_in_other_netns { " in a container" } else { "" };
        let detail = format!(
            "`{}`{place} takes VLAN {vlan} from `{}`, so the containers of `{bridge}` get none of its frames",
            escape_and_truncate(&taker.name),
            escape_and_truncate(&uplink.name)
        );
        let fix = if taker.peer_in_other_netns || links::has_owner_mark(taker) {
            format!(
                "attach its containers to `{bridge}` with --vlan {vlan} instead; see `netpipe list`"
            )
        } else {
            format!(
                "move any addresses to a VLAN interface on `{bridge}`, and then delete it: {}",
                command!("ip link del", taker.name)
            )
        };
        self.finding(vlan, detail, fix)
    }

    /// Finds the VLANs that no uplink carries, although their containers have a gateway outside the host.
    fn find_vlans_missing_on_uplinks(&self) -> Vec<Finding> {
        let Some(uplink) = self.guess_uplink_for_missing_vlan() else {
            return Vec::new();
        };

        let mut clients_by_gateway = BTreeMap::<(VlanId, IpAddr), Vec<&AttachmentRecord>>::new();
        for &(record, port) in self.attachments.values() {
            let Some(vlan) = port.vlans.as_ref().and_then(|vlans| vlans.pvid) else {
                continue;
            };
            if !self.uplinks.iter().any(|port| port.carries_vlan(Some(vlan))) {
                for gateway in list_gateways(record) {
                    clients_by_gateway.entry((vlan, gateway)).or_default().push(record);
                }
            }
        }

        let mut findings = BTreeMap::new();
        for (&(vlan, gateway), clients) in &clients_by_gateway {
            if findings.contains_key(&vlan)
                || self.may_gateway_be_on_host_or_guest(gateway, vlan, clients)
            {
                continue;
            }
            let detail = format!(
                "`{}`, the uplink of `{}`, lacks VLAN {vlan}, so `{}` does not reach its gateway {gateway}",
                escape_and_truncate(&uplink.name),
                self.bridge.link.name,
                clients[0].owner.target
            );
            // A container without a VLAN is meant for the uplink's untagged frames.
            let fix = match (&clients[0].vlan, uplink.vlans.as_ref().and_then(|vlans| vlans.pvid)) {
                (None, Some(native)) => {
                    format!("repeat its `netpipe attach` command with --vlan {native} --exact")
                }
                (None, None) if uplink.link.is_some() => self
                    .build_add_vlan_to_uplink_command(uplink, vlan)
                    .literal("--pvid --untagged")
                    .to_string(),
                _ => self.build_add_vlan_to_uplink_command(uplink, vlan).to_string(),
            };
            findings.insert(vlan, self.finding(vlan, detail, fix));
        }
        findings.into_values().collect()
    }

    /// Returns the uplink to which a further VLAN most likely belongs. A tunnel for one VLAN takes no other.
    fn guess_uplink_for_missing_vlan(&self) -> Option<&'a BridgePortForwardingSnapshot> {
        let has_tags = |port: &BridgePortForwardingSnapshot| {
            port.vlans.as_ref().is_some_and(|vlans| !vlans.tagged.is_empty())
        };
        let takes_more_vlans = |port: &&BridgePortForwardingSnapshot| {
            has_tags(port) || !self.is_tunnel(port) || port.carries_vlan(Some(VlanId::DEFAULT))
        };
        let candidates = self.uplinks.iter().copied().filter(takes_more_vlans);
        candidates.min_by_key(|port| (!has_tags(port), self.is_tunnel(port)))
    }

    /// A tunnel of Open vSwitch has no link.
    fn is_tunnel(&self, uplink: &BridgePortForwardingSnapshot) -> bool {
        let link = self.host.by_name.get(uplink.name.as_str());
        link.is_none_or(|link| links::has_owner_mark(link))
    }

    fn build_add_vlan_to_uplink_command(
        &self,
        uplink: &BridgePortForwardingSnapshot,
        vlan: VlanId,
    ) -> ShellCommand {
        let is_ovs = uplink.link.is_none();
        if !is_ovs || self.is_tunnel(uplink) {
            // Only the first link of a mesh has the tunnel's name.
            let tunnels = self.ctx.registry().and_then(|registry| registry.tunnels());
            let tunnel = tunnels.into_iter().flatten().find(|tunnel| tunnel.has_link(&uplink.name));
            let port = tunnel.map_or(uplink.name.clone(), |tunnel| tunnel.name.to_string());
            return command!("netpipe vlan add", self.bridge.link.name, port, vlan);
        }

        let is_access_port = uplink.vlans.as_ref().is_some_and(|vlans| vlans.tagged.is_empty());
        let addition = command!("ovs-vsctl add port", uplink.name, "trunks", vlan);
        if is_access_port {
            return command!(..addition, "-- set port", uplink.name, "vlan_mode=native-untagged");
        }
        addition
    }

    /// Returns whether the host, or one of its guests in `vlan`, has the address `gateway` or may have it.
    fn may_gateway_be_on_host_or_guest(
        &self,
        gateway: IpAddr,
        vlan: VlanId,
        clients: &[&AttachmentRecord],
    ) -> bool {
        let client_ports = clients.iter().filter_map(|record| record.host_ifname.as_ref());
        let client_ports = BTreeSet::from_iter(client_ports.map(IfName::as_str));
        let may_lead_to_gateway = |port: &&BridgePortForwardingSnapshot| {
            port.vlans.is_some()
                && port.carries_vlan(Some(vlan))
                && !client_ports.contains(port.name.as_str())
        };
        let ports = Vec::from_iter(self.bridge.ports.iter().filter(may_lead_to_gateway));

        // A stopped router has no port, but is still meant to be here.
        let is_recorded = self.recorded_addresses.contains(&(clients[0].access_vlan(), gateway));
        if is_recorded || self.host.addresses.contains(&gateway) {
            return true;
        }

        may_bridge_guest_own_gateway_ip(self.ctx, self.bridge, &ports, Some(vlan), gateway)
    }
}

fn port_carries_vlan_tagged(port: &BridgePortForwardingSnapshot, vlan: VlanId) -> bool {
    port.vlans.as_ref().is_none_or(|vlans| vlans.tagged.contains(vlan))
}
