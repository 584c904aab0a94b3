//! Builds the `netpipe network add … --nat` command that `netpipe trace` advises for a container on
//! a bridge without outbound access.
//!
//! Such a bridge lacks several things in turn: a default route, a gateway, forwarding, a way through
//! the firewall, and masquerading. One network with `--nat` provides all but the route, and netpipe
//! restores it after a reboot. The command is advised only where it would succeed, and would not
//! take the place of somebody else's router.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::route_lookup::format_persistent_route_shell_comment;
use super::{Blockage, PathWalker};
use netpipe_base::command;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, NetworkSpec, subnets_overlap};
use netpipe_sys::link::Link;

impl PathWalker<'_> {
    pub(super) fn suggest_nat_if_it_helps(&self, blockage: Blockage) -> Blockage {
        let is_outside = self.to.is_none() && self.remote_attachment.is_none();
        if !blockage.may_need_nat || !is_outside || self.from.is_host {
            return blockage;
        }
        match self.format_nat_commands() {
            Some(hint) => Blockage { hint, ..blockage },
            None => blockage,
        }
    }

    fn format_nat_commands(&self) -> Option<String> {
        let topology = self.topology;
        let from = self.from;
        let egress = from.look_up_route(self.address, None, topology).ok();
        let source = from.global_addresses().find(|address| {
            address.ip.is_ipv4() == self.address.is_ipv4()
                && egress.as_ref().is_none_or(|egress| egress.link.index == address.link)
        })?;
        let link = from.link_by_index(source.link)?;
        let record = topology.attachment_of_link(from, link)?;
        let port = topology.find_bridge_port(link)?.ok()?;

        // A network on a shared store would change other hosts too.
        let is_plain_bridge = record.kind == LinkKind::Bridge && port.segment.vlans.is_none();
        if !is_plain_bridge
            || !self.is_destination_via_other_default_link(&port.bridge)
            || self.ctx.records.is_store_assumed_to_have_all_hosts()
        {
            return None;
        }

        // A registered network keeps its settings, but cannot get a bridge under its containers.
        let name = record.network.as_ref()?;
        let registered = self.ctx.registry().ok()?.network(name).ok()?;
        let exact_option = registered.is_some().then_some("--exact");
        let mut spec = match registered {
            Some(spec) if spec.is_managed() || spec.bridge.is_none() => return None,
            Some(spec) => spec,
            None => self.infer_network_spec_from_attachments(record, &port.bridge)?,
        };
        if !self.is_private_network_local_to_bridge(record, &port.bridge, &spec) {
            return None;
        }
        spec.nat = true;

        let used_gateway = egress.as_ref().and_then(|egress| egress.gateway);
        for subnet in spec.subnets.clone() {
            let registered_gateway = spec.gateways.iter().find(|ip| subnet.contains(**ip));
            let is_registered = registered_gateway.is_some();
            let preferred =
                registered_gateway.copied().or(used_gateway.filter(|ip| subnet.contains(*ip)));
            let gateway =
                self.choose_host_gateway_ip_for_nat(record, &port.bridge, subnet, preferred)?;
            if !is_registered {
                spec.gateways.push(gateway);
            }
        }
        let gateway = *spec.gateways.iter().find(|ip| source.ip.contains(**ip))?;
        let command = spec.validated().ok()?.format_add_command(name).words(exact_option);

        match used_gateway {
            Some(used) => (used == gateway).then(|| command.into()),
            None => Some(format!(
                "{command} && {} {}",
                command!("netpipe route", from.name, "replace default via", gateway),
                format_persistent_route_shell_comment("default", &gateway.to_string())
            )),
        }
    }

    /// Returns whether the host sends to the destination on a link with a default route, which is
    /// not `bridge`. Otherwise the destination is not outside, or the bridge is in the LAN.
    fn is_destination_via_other_default_link(&self, bridge: &Link) -> bool {
        let host = &self.topology.host;
        let Ok(outgoing) = host.look_up_route(self.address, None, self.topology) else {
            return false;
        };
        let mut routes = host.netns_state.routes.iter();
        outgoing.link.index != bridge.index
            && routes.any(|route| route.is_default() && route.link == outgoing.link.index)
    }

    /// Returns whether the network is exactly the containers on `bridge`, with known addresses, in
    /// private subnets that no other link of the host has. A container without a recorded address
    /// may be a router that has given itself the gateway's, and a public subnet is meant to be routed.
    fn is_private_network_local_to_bridge(
        &self,
        record: &AttachmentRecord,
        bridge: &Link,
        spec: &NetworkSpec,
    ) -> bool {
        let is_member_or_unrelated = |other: &AttachmentRecord| {
            let is_in_network = other.network == record.network;
            if other.link == record.link {
                is_in_network && !other.addresses.is_empty()
            } else {
                !is_in_network
            }
        };
        let is_own_subnet = |subnet: &IpNetwork| {
            let mut host_addresses = self.topology.host.global_addresses();
            is_private(subnet.ip())
                && !host_addresses.any(|address| {
                    address.link != bridge.index && subnets_overlap(address.ip, *subnet)
                })
        };

        self.topology.records.iter().all(is_member_or_unrelated)
            && spec.subnets.iter().all(is_own_subnet)
    }

    fn list_attachments_in_same_network<'r>(
        &'r self,
        record: &'r AttachmentRecord,
    ) -> impl Iterator<Item = &'r AttachmentRecord> {
        let records = self.topology.records.iter();
        records.filter(|member| member.network == record.network)
    }

    /// Describes an unregistered network by the subnets that its containers use.
    fn infer_network_spec_from_attachments(
        &self,
        record: &AttachmentRecord,
        bridge: &Link,
    ) -> Option<NetworkSpec> {
        let subnets: BTreeSet<_> = self
            .list_attachments_in_same_network(record)
            .flat_map(|member| &member.addresses)
            .filter_map(|address| IpNetwork::new(address.network(), address.prefix()).ok())
            .collect();
        Some(NetworkSpec {
            bridge: Some(bridge.name.parse().ok()?),
            subnets: subnets.into_iter().collect(),
            ..NetworkSpec::default()
        })
    }

    /// Chooses the host's address in `subnet`: the `preferred` one, the one that it has, or the first
    /// free one. Returns `None` if the address may belong to another machine.
    fn choose_host_gateway_ip_for_nat(
        &self,
        record: &AttachmentRecord,
        bridge: &Link,
        subnet: IpNetwork,
        preferred: Option<IpAddr>,
    ) -> Option<IpAddr> {
        let host_state = &self.topology.host.netns_state;
        let own_address = host_state
            .addresses_on_link(bridge.index)
            .map(|address| address.ip.ip())
            .find(|ip| subnet.contains(*ip) && preferred.is_none_or(|preferred| preferred == *ip));
        if own_address.is_some() {
            return own_address;
        }
        if self.bridge_has_non_container_port(bridge) {
            return None;
        }

        let registry = self.ctx.registry().ok()?;
        let used = registry.used_addresses(record.network.as_ref()).ok()?;
        let is_free = |ip: &IpAddr| used.iter().all(|(_, used_ip, _)| used_ip != ip);
        match preferred {
            Some(ip) => Some(ip).filter(is_free),
            // The subnet's first address is that of the subnet itself.
            None => subnet.iter().skip(1).find(is_free),
        }
    }

    /// Returns whether the bridge has a NIC, a tunnel or another port with unknown machines behind it.
    fn bridge_has_non_container_port(&self, bridge: &Link) -> bool {
        self.topology.host_links().any(|link| {
            link.master == Some(bridge.index)
                && self.topology.find_record_by_host_ifname(&link.name).is_none()
        })
    }
}

fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private(),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}
