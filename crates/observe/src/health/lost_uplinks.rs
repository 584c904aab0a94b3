//! The check of `netpipe status` for containers whose gateway is outside the host, while the NIC that leads there has no
//! carrier or has left its bridge.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::gateways::{
    fill_in_gateways_from_docker_network, list_gateways, may_bridge_guest_own_gateway_ip,
};
use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, ResultExt as _, command, escape_and_truncate};
use netpipe_context::{Context, links};
use netpipe_host::loop_detection::{BridgeForwardingSnapshot, BridgePortForwardingSnapshot};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind, VlanId};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::route_get;
use netpipe_sys::{raw_ip_config, tunnel};

pub fn find_lost_uplinks(ctx: &Context) -> Result<Vec<Finding>> {
    let mut records_by_link = BTreeMap::<IfName, Vec<AttachmentRecord>>::new();
    let docker_networks = ctx.registry()?.docker_networks()?;
    for mut record in ctx.registry()?.attachments()?.records {
        if record.is_docker_endpoint() {
            fill_in_gateways_from_docker_network(&mut record, &docker_networks);
        }
        if is_on_bridge(&record) || record.nic.is_some() {
            records_by_link.entry(record.link.clone()).or_default().push(record);
        }
    }
    records_by_link
        .retain(|_, records| records.iter().any(|record| !list_gateways(record).is_empty()));
    if records_by_link.is_empty() {
        return Ok(Vec::new());
    }

    let netlink = &mut ctx.open_host_netlink()?;
    let host_links = links::list(netlink)?;
    let routes = raw_ip_config::list_routes_of_all_links(netlink)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    let host = HostView {
        links: host_links.iter().map(|link| (link.name.as_str(), link)).collect(),
        addresses: links::list_addresses(netlink)?,
        gateways: routes.iter().filter_map(|(link, route)| Some((*link, route.gateway?))).collect(),
        underlays: map_tunnels_to_underlay_ifindex(netlink)?,
    };
    let bridge_names =
        records_by_link.iter().filter(|(_, records)| records.iter().any(is_on_bridge));
    let bridges = BridgeForwardingSnapshot::read_all(
        ctx,
        &host_links,
        &bridge_names.map(|(name, _)| name).collect(),
    );

    // The comparison with the records reports a missing bridge or parent.
    let mut findings = Vec::new();
    for (name, records) in &records_by_link {
        if let Some(bridge) = bridges.get(name) {
            findings.extend(host.find_bridge_uplink_fault(ctx, bridge, records));
        } else if let Some(parent) = host.links.get(name.as_str()) {
            findings.extend(host.find_dead_parent_nic_fault(parent, records));
        }
    }
    Ok(findings)
}

fn map_tunnels_to_underlay_ifindex(netlink: &mut NetlinkSocket) -> Result<BTreeMap<String, u32>> {
    let mut underlays = BTreeMap::new();
    for tunnel in tunnel::list(netlink).or_fail_with(|| "cannot list tunnels".into())? {
        if let Some(remote) = tunnel.encap.remote
            && let Ok(route) = route_get::lookup_route_to_ip(netlink, remote, None)
        {
            underlays.insert(tunnel.link.name, route.link);
        }
    }
    Ok(underlays)
}

fn is_on_bridge(record: &AttachmentRecord) -> bool {
    matches!(record.kind, LinkKind::Bridge | LinkKind::Ovs)
}

struct HostView<'a> {
    links: BTreeMap<&'a str, &'a Link>,
    addresses: Vec<InterfaceAddress>,
    /// The gateways of the host's own routes, each with the index of its link.
    gateways: BTreeSet<(u32, IpAddr)>,
    /// For each tunnel with one remote, the index of the link by which its packets leave.
    underlays: BTreeMap<String, u32>,
}

impl HostView<'_> {
    fn find_dead_parent_nic_fault(
        &self,
        parent: &Link,
        records: &[AttachmentRecord],
    ) -> Option<Finding> {
        if !self.is_dead(parent) {
            return None;
        }

        let on_parent = records.iter().filter(|record| record.nic.is_some());
        let (client, gateway) =
            *self.pair_clients_with_external_gateways(on_parent, records).first()?;
        let (cause, fix) = self.describe_dead_link(parent);
        Some(build_gateway_unreachable_finding(&parent.name, &cause, client, gateway).with_fix(fix))
    }

    fn find_bridge_uplink_fault(
        &self,
        ctx: &Context,
        bridge: &BridgeForwardingSnapshot,
        records: &[AttachmentRecord],
    ) -> Option<Finding> {
        let ports = BTreeMap::from_iter(bridge.ports.iter().map(|port| (port.name.as_str(), port)));
        let find_port =
            |record: &AttachmentRecord| ports.get(record.host_ifname.as_ref()?.as_str()).copied();
        let attached =
            BTreeSet::from_iter(records.iter().filter_map(find_port).map(|port| &port.name));
        let (uplinks, guests): (Vec<_>, Vec<_>) = bridge.ports.iter().partition(|port| {
            !attached.contains(&port.name) && self.may_bridge_port_lead_off_host(port)
        });
        let rides_on_bridge = |port: &BridgePortForwardingSnapshot| {
            self.underlays.get(&port.name) == Some(&bridge.link.index)
        };
        let uplinks = Vec::from_iter(uplinks.into_iter().filter(|port| !rides_on_bridge(port)));

        let mut clients_by_gateway =
            BTreeMap::<(Option<VlanId>, IpAddr), Vec<&AttachmentRecord>>::new();
        for (client, gateway) in self.pair_clients_with_external_gateways(records.iter(), records) {
            if let Some(port) = find_port(client) {
                let vlan = port.vlans.as_ref().and_then(|vlans| vlans.pvid);
                clients_by_gateway.entry((vlan, gateway)).or_default().push(client);
            }
        }

        for (&(vlan, gateway), clients) in &clients_by_gateway {
            let explanation = if uplinks.is_empty() {
                self.explain_missing_uplink(bridge, gateway)
            } else {
                self.explain_dead_uplinks(bridge, &uplinks, vlan)
            };
            let Some((cause, fix)) = explanation else {
                continue;
            };

            let client_ports = BTreeSet::from_iter(
                clients.iter().filter_map(|client| find_port(client)).map(|port| &port.name),
            );
            let mut candidates = guests.clone();
            candidates.retain(|port| port.carries_vlan(vlan) && !client_ports.contains(&port.name));
            if !may_bridge_guest_own_gateway_ip(ctx, bridge, &candidates, vlan, gateway) {
                return Some(
                    build_gateway_unreachable_finding(
                        &bridge.link.name,
                        &cause,
                        clients[0],
                        gateway,
                    )
                    .with_fix(fix),
                );
            }
        }
        None
    }

    /// Pairs each of `clients` with those of its gateways that neither the host nor one of `neighbours` has.
    fn pair_clients_with_external_gateways<'r>(
        &self,
        clients: impl Iterator<Item = &'r AttachmentRecord>,
        neighbours: &[AttachmentRecord],
    ) -> Vec<(&'r AttachmentRecord, IpAddr)> {
        let host_addresses =
            BTreeSet::from_iter(self.addresses.iter().map(|address| address.ip.ip()));
        let mut recorded = BTreeSet::new();
        for record in neighbours {
            let addresses = record.static_and_leased_addresses().into_iter();
            recorded.extend(addresses.map(|ip| (record.access_vlan(), ip.ip())));
        }

        // A tenant's gateway is its router, on each host.
        let mut pairs = Vec::new();
        for client in clients.filter(|client| client.tenant.is_none()) {
            let mut gateways = list_gateways(client);
            gateways.retain(|ip| {
                !host_addresses.contains(ip) && !recorded.contains(&(client.access_vlan(), *ip))
            });
            pairs.extend(gateways.into_iter().map(|gateway| (client, gateway)));
        }
        pairs
    }

    /// A tap leads to a virtual machine, or is an internal port of Open vSwitch.
    fn may_bridge_port_lead_off_host(&self, port: &BridgePortForwardingSnapshot) -> bool {
        let kind = self.links.get(port.name.as_str()).and_then(|link| link.kind.as_deref());
        !port.is_container && !matches!(kind, Some("tun" | "openvswitch" | "dummy"))
    }

    /// Returns the cause and the remedy, if `vlan` has uplinks and all are dead. A port of Open vSwitch that has no link,
    /// such as a tunnel, counts as alive.
    fn explain_dead_uplinks(
        &self,
        bridge: &BridgeForwardingSnapshot,
        uplinks: &[&BridgePortForwardingSnapshot],
        vlan: Option<VlanId>,
    ) -> Option<(String, String)> {
        let mut dead_links = Vec::new();
        for port in uplinks.iter().filter(|port| port.carries_vlan(vlan)) {
            dead_links.push(*self.links.get(port.name.as_str()).filter(|link| self.is_dead(link))?);
        }
        let (cause, fix) = self.describe_dead_link(dead_links.first()?);
        Some((format!("`{}` has no working uplink: {cause}", bridge.link.name), fix))
    }

    /// Returns the cause and the remedy, unless the bridge may be meant to stay on the host. It is not if the host itself
    /// routes through `gateway` there, or if the bridge is an administrator's and a connected NIC lies unused.
    fn explain_missing_uplink(
        &self,
        bridge: &BridgeForwardingSnapshot,
        gateway: IpAddr,
    ) -> Option<(String, String)> {
        let name = &bridge.link.name;
        let is_used_by_host = self.gateways.contains(&(bridge.link.index, gateway));
        let is_foreign_linux_bridge =
            bridge.link.is_bridge() && !links::has_owner_mark(&bridge.link);
        if !is_used_by_host && !is_foreign_linux_bridge {
            return None;
        }

        // A bridge often has the MAC of its NIC.
        let mut nics = self.list_unused_nics();
        nics.sort_by_key(|nic| nic.mac != bridge.link.mac);
        let Some(nic) = nics.first() else {
            let fix = format!("add the NIC that leads to {gateway} as a port; see `ip link`");
            return is_used_by_host.then(|| (format!("`{name}` has no uplink"), fix));
        };

        let nic_names =
            Vec::from_iter(nics.iter().map(|nic| format!("`{}`", escape_and_truncate(&nic.name))));
        let addition = if bridge.link.is_bridge() {
            command!("ip link set", nic.name, "master", name)
        } else {
            command!("ovs-vsctl add-port", name, nic.name)
        };
        Some((
            format!("`{name}` has no uplink (in no bridge: {})", nic_names.join(", ")),
            format!("add the NIC that leads to {gateway}, as in: {addition}"),
        ))
    }

    /// Lists the connected NICs that have no master, no address and no link on top.
    fn list_unused_nics(&self) -> Vec<&Link> {
        let mut used = BTreeSet::new();
        used.extend(
            self.addresses.iter().filter(|address| !address.link_scope).map(|address| address.link),
        );
        used.extend(
            self.links
                .values()
                .filter(|link| !link.peer_in_other_netns)
                .filter_map(|link| link.peer),
        );

        let is_nic = |link: &Link| match link.kind.as_deref() {
            None => !link.is_loopback(),
            // The NIC of a host that is itself a container is a veth.
            Some("veth") => !link.name.starts_with("veth"),
            Some(kind) => matches!(kind, "bond" | "team" | "vlan"),
        };
        let is_unused = |link: &Link| {
            link.master.is_none() && !used.contains(&link.index) && !links::has_owner_mark(link)
        };
        self.links
            .values()
            .copied()
            .filter(|link| link.carrier && is_nic(link) && is_unused(link))
            .collect()
    }

    /// The comparison with the records reports netpipe's own links that are down. A bond without link monitoring keeps its
    /// carrier, whatever its members have.
    fn is_dead(&self, link: &Link) -> bool {
        if !link.up {
            return !links::has_owner_mark(link);
        }
        let is_live_member = |member: &&Link| member.master == Some(link.index) && member.carrier;
        !link.carrier
            || (link.kind.as_deref() == Some("bond") && !self.links.values().any(is_live_member))
    }

    /// Returns the cause and the remedy. For a VLAN interface, those are about the NIC below it.
    fn describe_dead_link(&self, link: &Link) -> (String, String) {
        let is_dead_lower = |lower: &&&Link| {
            link.vlan.is_some()
                && link.is_port_or_upper_of(lower.index)
                && !lower.is_bridge()
                && self.is_dead(lower)
        };
        let link = self.links.values().find(is_dead_lower).copied().unwrap_or(link);

        let name = escape_and_truncate(&link.name);
        if !link.up {
            return (format!("`{name}` is down"), command!("ip link set", link.name, "up").into());
        }
        let fix = format!("check the cable of `{name}`, and its port on the switch");
        (format!("`{name}` has no carrier"), fix)
    }
}

fn build_gateway_unreachable_finding(
    subject: &str,
    cause: &str,
    client: &AttachmentRecord,
    gateway: IpAddr,
) -> Finding {
    let detail =
        format!("{cause}, so `{}` does not reach its gateway {gateway}", client.owner.target);
    FindingCode::UplinkLost.finding(subject, detail)
}
