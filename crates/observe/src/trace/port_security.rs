//! Finds the packets and answers that port security drops.

use std::net::IpAddr;

use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::{Blockage, PathWalker};
use netpipe_plan::port_security::SecuredPort;
use netpipe_sys::link::Link;

impl PathWalker<'_> {
    /// Checks the port by which the packets leave their source.
    pub(super) fn check_source_port_security(&self, egress: &EgressRoute) -> Option<Blockage> {
        self.check_port_security(self.from, &egress.link, egress.source?)
    }

    /// Checks the port by which the answers leave the destination.
    pub(super) fn check_reply_port_security(&self, egress: &EgressRoute) -> Option<Blockage> {
        let to = self.to?;
        let back = to
            .look_up_route(egress.source?, Some(self.from), self.wiring)
            .ok()?;
        self.check_port_security(to, &back.link, self.address)
    }

    /// Looks for a secured neighbour that has taken the destination's address by itself, so that no record has it.
    pub(super) fn check_unrecorded_address_owner(&self, egress: &EgressRoute) -> Option<Blockage> {
        if self.to.is_some() || self.far.is_some() || egress.gateway.is_some() {
            return None;
        }
        let ours = self.wiring.find_segment(&egress.link)?;
        let mut secured = self
            .wiring
            .records
            .iter()
            .filter(|it| it.has_port_security());
        secured.find_map(|record| {
            let end = TraceEndpointNetns::open_target(self.ctx, &record.owner.target).ok()?;
            let link = end.link_by_address(self.address)?;
            self.wiring
                .find_segment(link)
                .filter(|theirs| ours.can_reach(theirs))?;
            self.check_port_security(&end, link, self.address)
        })
    }

    fn check_port_security(
        &self,
        end: &TraceEndpointNetns,
        link: &Link,
        source: IpAddr,
    ) -> Option<Blockage> {
        let host_end = self.wiring.find_host_veth_end(link)?;
        let (record, port) = self
            .wiring
            .attachments_of(end)
            .filter_map(|record| Some((record, SecuredPort::from_record(record)?)))
            .find(|(_, port)| port.name.as_str() == host_end.name)?;

        let (refused, remedy) = match link.mac.filter(|mac| *mac != record.mac) {
            Some(mac) => (format!("the MAC {mac}"), format!("--mac {mac} --exact")),
            None if port.allows_source(source) => return None,
            None => (format!("the address {source}"), "that address".into()),
        };
        let name = &end.name;
        let why = format!(
            "port security drops what `{name}` sends from {refused}, which netpipe has not given to its `{}`",
            link.name
        );
        let hint = format!("if `{name}` may use it, repeat its `attach` command with {remedy}");
        Some(Blockage {
            is_certain: true,
            ..Blockage::new(&self.ctx.host, why, hint)
        })
    }
}
