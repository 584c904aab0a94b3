//! Finds the packets and answers that port security drops.

use std::net::IpAddr;

use super::end::{End, Leaving};
use super::{Stop, Walk};
use netpipe_plan::port_security::SecuredPort;
use netpipe_sys::link::Link;

impl Walk<'_> {
    /// Checks the port by which the packets leave their source.
    pub(super) fn check_source_port(&self, leaving: &Leaving) -> Option<Stop> {
        self.check_port(self.from, &leaving.link, leaving.source?)
    }

    /// Checks the port by which the answers leave the destination.
    pub(super) fn check_answering_port(&self, leaving: &Leaving) -> Option<Stop> {
        let to = self.to?;
        let back = to
            .leave(leaving.source?, Some(self.from), self.wiring)
            .ok()?;
        self.check_port(to, &back.link, self.address)
    }

    /// Looks for a secured neighbour that has taken the destination's address by itself, so that no record has it.
    pub(super) fn find_secured_holder(&self, leaving: &Leaving) -> Option<Stop> {
        if self.to.is_some() || self.far.is_some() || leaving.gateway.is_some() {
            return None;
        }
        let ours = self.wiring.segment(&leaving.link)?;
        let mut secured = self
            .wiring
            .records
            .iter()
            .filter(|it| it.has_port_security());
        secured.find_map(|record| {
            let end = End::of_target(self.ctx, &record.owner.target).ok()?;
            let link = end.link_with(self.address)?;
            self.wiring
                .segment(link)
                .filter(|theirs| ours.reaches(theirs))?;
            self.check_port(&end, link, self.address)
        })
    }

    fn check_port(&self, end: &End, link: &Link, source: IpAddr) -> Option<Stop> {
        let host_end = self.wiring.host_end(link)?;
        let (record, port) = self
            .wiring
            .records_of(end)
            .filter_map(|record| Some((record, SecuredPort::of(record)?)))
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
        Some(Stop {
            is_certain: true,
            ..Stop::new(&self.ctx.host, why, hint)
        })
    }
}
