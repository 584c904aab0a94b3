//! Traces a connection to a port of this host that leads to a container.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::end::End;
use super::measured::Counted;
use super::tenant::Passed;
use super::wiring::Wiring;
use super::{Stop, Walk};
use netpipe_base::Result;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Protocol, Publish};
use netpipe_sys::reach::{self, Connection};
use netpipe_tenants::host_member::gateway;

/// A port of the host, and where it leads.
pub(super) struct Published<'a> {
    pub record: &'a AttachmentRecord,
    outer: SocketAddr,
    pub inner: SocketAddr,
}

fn has_port(one: &Publish, port: u16) -> bool {
    one.protocol == Protocol::Tcp && one.host_ports().contains(&port)
}

/// The container's own address and port, if it publishes this port at this address of its host.
pub(super) fn behind(record: &AttachmentRecord, outer: SocketAddr) -> Option<SocketAddr> {
    let own = Vec::from_iter(record.own_addresses().iter().map(|held| held.ip()));
    translated(&record.publish, &own, outer)
}

/// The same for a container with these ports and addresses.
pub(super) fn translated(
    ports: &[Publish],
    own: &[IpAddr],
    outer: SocketAddr,
) -> Option<SocketAddr> {
    let (ip, port) = (outer.ip(), outer.port());
    let one = ports.iter().find(|one| {
        let is_at = one.address.is_none_or(|at| at == ip || at.is_unspecified());
        has_port(one, port) && is_at && one.serves(ip.is_ipv6())
    })?;
    let own = own.iter().find(|held| held.is_ipv4() == ip.is_ipv4())?;
    Some(SocketAddr::new(*own, one.port + (port - one.host)))
}

impl Wiring<'_> {
    /// Whether an end's connections to this address get to the published ports of this host.
    pub fn is_hosts(&self, from: &End, ip: IpAddr) -> bool {
        let tenant = self.tenant_towards(from, ip);
        let is_nearer = !from.is_host && from.link_with(ip).is_some()
            || tenant.is_some_and(|tenant| self.served.with(tenant, ip).is_some());
        !is_nearer && ip != Ipv6Addr::LOCALHOST && self.host.link_with(ip).is_some()
    }

    /// What an end's connections to this address and port lead to, if that is a published port.
    pub fn published(&self, from: &End, outer: SocketAddr) -> Option<Published<'_>> {
        if !self.is_hosts(from, outer.ip()) {
            return None;
        }
        self.records.iter().find_map(|record| {
            Some(Published {
                record,
                outer,
                inner: behind(record, outer)?,
            })
        })
    }

    /// The host's address in an end's tenant, if `outer` is one of its open ports at `host-gateway` or at a gateway.
    pub fn find_host_behind(&self, from: &End, outer: SocketAddr) -> Result<Option<IpAddr>> {
        let is_routed = !from.is_host && from.leave(outer.ip(), None, self).is_ok();
        let tenant = self.tenant_towards(from, outer.ip()).filter(|_| is_routed);
        let mut members = self.records.iter().filter(|it| it.is_host());
        let member = members.find(|it| it.tenant.as_ref() == tenant);
        member.map_or(Ok(None), |it| {
            gateway::find_destination(self.ctx, it, outer)
        })
    }

    /// The address that `host` means with this port: the usual one, unless the port is only at others.
    pub fn host_at(&self, from: &End, usual: IpAddr, port: u16) -> IpAddr {
        let ports = self.records.iter().flat_map(|record| &record.publish);
        let named = ports.filter_map(|one| one.address.filter(|_| has_port(one, port)));
        let others = self.host.addresses().map(|held| held.ip.ip());
        let mut all = [usual].into_iter().chain(named).chain(others);
        let found = all.find(|ip| self.published(from, SocketAddr::new(*ip, port)).is_some());
        found.unwrap_or(usual)
    }
}

impl<'a> Walk<'a> {
    /// Gives the source address, and what stops the connection. `denial` is that of an access list.
    pub(super) fn published(
        &mut self,
        port: &Published<'a>,
        denial: Option<Stop>,
    ) -> Result<(Option<IpAddr>, Option<Stop>)> {
        let from = self.from;
        let leaving = match from.leave(self.address, None, self.wiring) {
            Ok(leaving) => leaving,
            Err(stop) => return Ok((None, Some(self.unrouted(stop)))),
        };
        let mut expected = None;
        if !from.is_host {
            self.departs(&leaving);
            expected = match (from.link_stop(&leaving.link), self.to_router(&leaving)) {
                (Some(stop), _) => Some(stop),
                (None, Some(own)) => self
                    .enters(&leaving, own)?
                    .or_else(|| self.leaves(own).err()),
                (None, None) => self.onto_bridge(&leaving).err(),
            };
        }
        let to = End::of_target(self.ctx, &port.record.owner.target).ok();
        if expected.is_none() {
            self.router = End::router(self.ctx, port.record)?;
            expected = self.behind(port, to.as_ref()).err();
        }
        let stop = self.connects(port, to.as_ref(), expected.or(denial))?;
        Ok((leaving.source, stop))
    }

    /// Follows the path from the host's port to the container.
    fn behind(&mut self, port: &Published<'a>, to: Option<&End>) -> Passed {
        let (record, inner, here) = (port.record, port.inner, self.ctx.host.as_str());
        let (name, outer) = (record.owner.target.to_string(), port.outer.port());
        let nat = format!("port {outer} is published: NAT to {inner}");
        match self.member(record) {
            None => self.passes(here, record.link.as_str(), nat),
            Some(member) => {
                self.wiring
                    .lacks_router(member.tenant)
                    .map_or(Ok(()), Err)?;
                if let Some(uplink) = member.network.uplink() {
                    self.uplink(member, &uplink)?;
                    let detail = format!("port {outer} is published: NAT to the router");
                    self.passes(here, uplink.as_str(), detail);
                }
                if to.is_some() {
                    let door = self.door(member)?;
                    self.routes(inner.ip(), door.as_str())?;
                    self.passes(&member.router(), door.as_str(), format!("NAT to {inner}"));
                }
            }
        }
        let to = to.ok_or_else(|| {
            let why = format!("port {outer} leads to `{name}`, which does not run");
            let hint = format!("start it, or free the port: netpipe detach {name}");
            Stop::new(here, why, hint).apart()
        })?;
        let link = to.interface(inner.ip())?;
        self.passes(&name, &link.name, inner.to_string());
        Ok(())
    }

    /// Connects to the host's port. If that fails, a connection from the container's gateway tells on
    /// which side the cause is.
    fn connects(
        &self,
        port: &Published<'_>,
        to: Option<&End>,
        expected: Option<Stop>,
    ) -> Result<Option<Stop>> {
        let (from, outer, inner) = (self.from, port.outer, port.inner);
        let connect = || from.netns.run(|| reach::connect(outer));
        let before = Counted::now(self)?;
        if connect()? == Connection::Accepted {
            return Ok(None);
        }
        let proof = "the connection was not accepted";
        let (None, Some(to)) = (&expected, to) else {
            return Ok(expected.map(|stop| stop.proven(proof)));
        };
        let gateway = self.router.as_ref().unwrap_or(&self.wiring.host);
        let (name, number) = (&to.name, inner.port());
        let why = match gateway.netns.run(|| reach::connect(inner))? {
            Connection::Refused => format!("nothing listens on port {number} of {}", inner.ip()),
            Connection::Silence => {
                format!("connections to port {number} get no answer, also from its gateway")
            }
            Connection::Accepted => {
                let counted = before.explains(self, reach::ASKED, &|| connect().map(drop))?;
                let why = format!(
                    "`{name}` listens on port {number}, but connections to {outer} do not get there"
                );
                let own = self.wiring.records_of(from).chain([port.record]);
                let lost = || {
                    let hint = "look for a rule that drops them: nft list ruleset; netpipe doctor";
                    let lost = || Stop::new(&self.ctx.host, why, hint).apart();
                    self.wiring.drift(own).unwrap_or_else(lost).proven(proof)
                };
                return Ok(Some(counted.unwrap_or_else(lost)));
            }
        };
        let hint = format!("see what listens there: {}", to.within("ss -ltn"));
        Ok(Some(Stop::new(name, why, hint).proven(proof).apart()))
    }
}
