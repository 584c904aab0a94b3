//! The part of `netpipe trace` that detects packets and replies which port security drops.
//!
//! An address that someone adds inside a secured container looks right there, so the checks compare
//! what the container would send with netpipe's record of its interface.

use std::net::IpAddr;

use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::{Blockage, PathWalker};
use netpipe_plan::port_security::SecuredPort;
use netpipe_sys::link::Link;

impl PathWalker<'_> {
    pub(super) fn check_source_port_security(&self, egress: &EgressRoute) -> Option<Blockage> {
        self.check_port_security(self.from, &egress.link, egress.source?)
    }

    pub(super) fn check_reply_port_security(&self, egress: &EgressRoute) -> Option<Blockage> {
        let to = self.to?;
        let return_route = to.look_up_route(egress.source?, Some(self.from), self.topology).ok()?;
        self.check_port_security(to, &return_route.link, self.address)
    }

    /// Detects a container on the source's bridge or VLAN that has configured the destination
    /// address by itself, while port security is enabled on its link. Port security drops that
    /// container's replies, because the address is not in its attachment's record.
    pub(super) fn diagnose_unrecorded_ip_on_secured_port(
        &self,
        egress: &EgressRoute,
    ) -> Option<Blockage> {
        if self.to.is_some() || self.remote_attachment.is_some() || egress.gateway.is_some() {
            return None;
        }

        let source_segment = self.topology.find_segment(&egress.link)?;
        let mut secured = self.topology.records.iter().filter(|record| record.is_port_secured());
        secured.find_map(|record| {
            let end = TraceEndpointNetns::open_target(self.ctx, &record.owner.target).ok()?;
            let link = end.link_by_address(self.address)?;
            self.topology.find_segment(link).filter(|segment| source_segment.can_reach(segment))?;
            self.check_port_security(&end, link, self.address)
        })
    }

    /// Returns a blockage if port security drops what `end` sends on `link` from the address
    /// `source`.
    fn check_port_security(
        &self,
        end: &TraceEndpointNetns,
        link: &Link,
        source: IpAddr,
    ) -> Option<Blockage> {
        let host_end = self.topology.find_host_veth_end(link)?;
        let (record, port) = self
            .topology
            .attachments_of(end)
            .filter_map(|record| Some((record, SecuredPort::from_record(record)?)))
            .find(|(_, port)| port.name.as_str() == host_end.name)?;

        let (rejected_source, remedy) = match link.mac.filter(|mac| *mac != record.mac) {
            Some(mac) => (format!("the MAC {mac}"), format!("--mac {mac} --exact")),
            None if port.allows_source(source) => return None,
            None => (format!("the address {source}"), "that address".into()),
        };

        let name = &end.name;
        let reason = format!(
            "port security drops what `{name}` sends from {rejected_source}, which netpipe has \
             not given to its `{}`",
            link.name
        );
        let hint = format!("if `{name}` may use it, repeat its `attach` command with {remedy}");
        Some(Blockage { is_certain: true, ..Blockage::new(&self.ctx.host, reason, hint) })
    }
}
