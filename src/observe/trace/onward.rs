//! Explains why packets that this host has routed out get no answer, by what it gets itself.

use super::end::Leaving;
use super::{Stop, Walk};
use crate::error::Result;
use crate::sys::{conntrack, neighbour, reach};

impl Walk<'_> {
    /// `leaving` is the container's way, and `exit` the host's.
    pub(super) fn onward(&self, leaving: &Leaving, exit: &Leaving) -> Result<Option<Stop>> {
        let (own, to, link) = (&self.ctx.host, self.address, &exit.link);
        if reach::echoes(to, 8) {
            return Ok(self.without_way_back(leaving, exit));
        }
        let next = exit.gateway.unwrap_or(to);
        let ask = |mac| neighbour::probe((link.index, mac), &[next], &self.ctx.interrupt);
        let answers = link.mac.map(ask).transpose()?;
        let why = match answers.is_some_and(|answers| answers.from.is_empty()) {
            true => format!("nobody on `{}` answers for {next}", link.name),
            false => format!(
                "packets leave by `{}`, and {to} does not answer this host either",
                link.name
            ),
        };
        Ok(Some(
            Stop::new(own, why, format!("netpipe trace host {to}")).apart(),
        ))
    }

    /// Detects a source address that the other side cannot answer to.
    fn without_way_back(&self, leaving: &Leaving, exit: &Leaving) -> Option<Stop> {
        let (to, source, link) = (self.address, leaving.source?, &exit.link.name);
        if conntrack::is_translated(source, to, reach::echo_id()).ok()? {
            return None;
        }
        let record = self.wiring.record_on(self.from, &leaving.link);
        if record.is_some_and(|record| self.wiring.network_of(record).is_some()) {
            // netpipe has its own rules for these, which the caller compares with the records.
            return None;
        }
        let held = self
            .from
            .addresses()
            .find(|held| held.ip.ip() == source)?
            .ip;
        let subnet = format!("{}/{}", held.network(), held.prefix());
        let why = format!(
            "{to} answers this host, but not {source}: nothing masquerades {subnet} on `{link}`, and \
             the other side may have no route back"
        );
        let (via, program) = (
            exit.source?,
            if to.is_ipv4() {
                "iptables"
            } else {
                "ip6tables"
            },
        );
        let hint = match self.far {
            Some(far) => format!(
                "on `{}`: netpipe direct-route add {subnet} via {via}",
                far.owner.host
            ),
            None => format!(
                "{program} -t nat -A POSTROUTING -s {subnet} -o {link} -j MASQUERADE # or on {}: \
                 ip route add {subnet} via {via}",
                exit.gateway.unwrap_or(to)
            ),
        };
        Some(Stop::new(&self.ctx.host, why, hint).apart())
    }
}
