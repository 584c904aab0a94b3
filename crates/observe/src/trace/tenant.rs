//! Traces the path through a tenant's router: to its networks, and out by both translations.

use std::net::{IpAddr, SocketAddr};

use super::end::{End, Leaving};
use super::walls::has;
use super::{Stop, Walk};
use crate::fabric as hosts;
use crate::served::Network;
use netpipe_base::Result;
use netpipe_context::uplink_range;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, TenantName};
use netpipe_sys::firewall::{Flow, Service};
use netpipe_sys::forwarding;
use netpipe_sys::reach::{self, Connection};

/// A container's attachment to a tenant.
#[derive(Clone, Copy)]
pub(super) struct TenantAttachment<'a> {
    pub record: &'a AttachmentRecord,
    pub network: &'a Network,
    pub tenant: &'a TenantName,
}

/// A step of the path, or what stops it.
pub(super) type Passed<T = ()> = std::result::Result<T, Stop>;

impl<'a> Walk<'a> {
    pub(super) fn member(&self, record: &'a AttachmentRecord) -> Option<TenantAttachment<'a>> {
        Some(TenantAttachment {
            record,
            network: self.wiring.network_of(record)?,
            tenant: record.tenant.as_ref()?,
        })
    }

    /// The source's attachment, if its packets go to a tenant's router.
    pub(super) fn to_router(&self, leaving: &Leaving) -> Option<TenantAttachment<'a>> {
        let own = self.member(self.wiring.record_on(self.from, &leaving.link)?)?;
        let (spec, next) = (&own.network.spec, leaving.gateway.unwrap_or(self.address));
        (spec.is_routed() || spec.gateways.contains(&next)).then_some(own)
    }

    /// Follows the path from the source into its router, and keeps that for its counters.
    pub(super) fn enters(
        &mut self,
        leaving: &Leaving,
        own: TenantAttachment<'a>,
    ) -> Result<Option<Stop>> {
        self.is_proxied = own.network.spec.is_routed();
        if !self.is_proxied
            && let Err(stop) = self.onto_bridge(leaving)
        {
            return Ok(Some(stop));
        }
        self.router = End::router(self.ctx, own.record)?;
        Ok(self.door(own).err())
    }

    /// Follows the path from the source to wherever its router sends the packets.
    pub(super) fn in_tenant(
        &mut self,
        leaving: &Leaving,
        own: TenantAttachment<'a>,
    ) -> Result<Option<Stop>> {
        if let Some(stop) = self.enters(leaving, own)? {
            return Ok(Some(stop));
        }
        let (wiring, ip) = (self.wiring, self.address);
        let Some(network) = wiring.served.with(own.tenant, ip) else {
            return self.outside(own);
        };
        if network.spec.gateways.contains(&ip) {
            self.passes(&own.router(), "", ip.to_string());
            return Ok(None);
        }
        if let Err(stop) = self.inside(own, network) {
            return Ok(Some(stop));
        }
        self.arrive();
        let stop = self.way_back(leaving);
        Ok(stop.or_else(|| self.filter_inside(leaving, Service::Ping)))
    }

    /// The router's link to an attachment: its port, or the leg into its VLAN.
    pub(super) fn door(&self, member: TenantAttachment<'_>) -> Passed<IfName> {
        let port = member.record.router_port.clone();
        let name = port.unwrap_or_else(|| names::leg(&member.network.name));
        self.in_router(member, name.as_str()).map(|()| name)
    }

    /// Checks that a link of the router is there and works.
    fn in_router(&self, member: TenantAttachment<'_>, name: &str) -> Passed {
        let Some(router) = &self.router else {
            let why = format!("the router of tenant `{}` is missing", member.tenant);
            return Err(Stop::broken(&self.ctx.host, why));
        };
        let state = match router.link_named(name) {
            None => "is missing",
            Some(link) if !link.up => "is down",
            Some(link) if !link.carrier => "has no carrier: its other end is down",
            Some(_) => return Ok(()),
        };
        Err(Stop::broken(&router.name, format!("`{name}` {state}")))
    }

    /// Checks that the router sends packets for an address by this link.
    pub(super) fn routes(&self, ip: IpAddr, link: &str) -> Passed {
        let Some(router) = &self.router else {
            return Ok(());
        };
        let way = router.leave(ip, None, self.wiring);
        if way.is_ok_and(|way| way.link.name == link) {
            return Ok(());
        }
        let why = format!("its route to {ip} by `{link}` is missing");
        Err(Stop::broken(&router.name, why))
    }

    /// The router's bridge for a network, if it has one.
    fn bridge_or(&self, network: &Network, link: IfName) -> IfName {
        let is_there = |name: &IfName| {
            self.router
                .as_ref()
                .is_some_and(|it| it.link_named(name.as_str()).is_some())
        };
        Some(names::bridge(&network.name))
            .filter(is_there)
            .unwrap_or(link)
    }

    /// The fault of the fabric's tunnel to the destination's host, if packets have to pass that.
    pub(super) fn between_hosts(&self) -> Result<Option<Stop>> {
        let far = self.far.filter(|far| far.tenant.is_some());
        let Some((far, overlay)) = far.zip(self.ctx.overlay()) else {
            return Ok(None);
        };
        let is_its = |host: &hosts::Host| host.name == far.owner.host;
        let all = hosts::probed(self.ctx, true, is_its)?;
        let fault = all
            .into_iter()
            .find(is_its)
            .and_then(|host| hosts::fault(&overlay, &host));
        let place = format!("fabric to {}", far.owner.host);
        Ok(fault.map(|it| Stop::new(place, &it.detail, it.remedy()).apart()))
    }

    /// Explains the silence of another host's container, once the tunnel to that host has proved to work.
    pub(super) fn silent_elsewhere(&self) -> Option<Stop> {
        self.ctx.overlay()?;
        let far = &self.far.filter(|far| far.tenant.is_some())?.owner;
        let (host, target) = (&far.host, &far.target);
        let why = format!("the tunnel works, but `{target}` does not answer: it may have stopped");
        Some(Stop::new(host, why, format!("on {host}: netpipe check {target}")).apart())
    }

    /// Follows the path from the router into one of its networks.
    fn inside(&mut self, own: TenantAttachment<'a>, network: &'a Network) -> Passed {
        let (ip, wiring, name) = (self.address, self.wiring, &network.name);
        let detail = match own.network.name == *name {
            true => format!("routed within {name}"),
            false => format!("routed from {} to {name}", own.network.name),
        };
        let holder = self
            .to
            .and_then(|to| wiring.records_of(to).find(|it| has(it, ip)));
        let Some((to, holder)) = self.to.zip(holder.and_then(|it| self.member(it))) else {
            if let Some((far, overlay)) = self.far.zip(self.ctx.overlay()) {
                let link = names::overlay();
                self.in_router(own, link.as_str())?;
                self.routes(ip, link.as_str())?;
                let detail = format!("{detail}, over {} to {}", overlay.transport, far.owner.host);
                self.passes(&own.router(), link.as_str(), detail);
                return Ok(());
            }
            if !network.spec.is_routed() || network.spec.layer2 {
                // Machines behind the trunk have no record.
                self.passes(
                    &own.router(),
                    self.bridge_or(network, names::leg(name)).as_str(),
                    detail,
                );
                return Ok(());
            }
            let why = match self.far {
                Some(far) => format!(
                    "{ip} is on host `{}`, to which it has no link",
                    far.owner.host
                ),
                None => format!("no running container of network `{name}` has {ip}"),
            };
            let hint = format!("netpipe list --tenant {}", own.tenant);
            return Err(Stop::new(own.router(), why, hint).apart());
        };
        let inner = to.interface(ip)?;
        let door = self.door(holder)?;
        self.routes(ip, self.bridge_or(network, door.clone()).as_str())?;
        self.passes(&own.router(), door.as_str(), detail);
        match wiring.port(inner).filter(|_| !network.spec.is_routed()) {
            Some(port) => self.port_stop(&port?).map_or(Ok(()), Err),
            None => Ok(()),
        }
    }

    /// Follows the path out of the router. Gives the host's end, and the source that the host sees.
    pub(super) fn leaves(&mut self, own: TenantAttachment<'_>) -> Passed<(IfName, IpAddr)> {
        let (network, ip) = (own.network, self.address);
        let (Some(uplink), Some(number)) = (network.uplink(), network.router) else {
            let why = format!(
                "network `{}` is internal: it has no outbound access",
                network.name
            );
            let hint = format!(
                "nothing is broken; for outbound access, also attach {} to a network without \
                 --internal",
                self.from.name
            );
            return Err(self.bars(own.router(), why, hint));
        };
        self.uplink(own, &uplink)?;
        self.routes(ip, names::UPLINK)?;
        let source = uplink_range::current(self.ctx).address(number, ip.is_ipv6());
        let detail = format!("routed from {}, NAT to {source}", network.name);
        self.passes(&own.router(), names::UPLINK, detail);
        Ok((uplink, source))
    }

    /// Checks both ends of the router's uplink.
    pub(super) fn uplink(&self, member: TenantAttachment<'_>, name: &IfName) -> Passed {
        let state = match self.wiring.host.link_named(name.as_str()) {
            None => "missing",
            Some(link) if !link.up => "down",
            Some(_) => return self.in_router(member, names::UPLINK),
        };
        let why = format!(
            "`{name}`, the uplink of tenant `{}`, is {state}",
            member.tenant
        );
        Err(Stop::broken(&self.ctx.host, why))
    }

    /// Follows the path to an address that is not the tenant's.
    fn outside(&mut self, own: TenantAttachment<'a>) -> Result<Option<Stop>> {
        let (ip, wiring, here) = (self.address, self.wiring, self.ctx.host.as_str());
        let is_link_local = match ip {
            IpAddr::V4(v4) => v4.is_link_local(),
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        };
        let is_hosts = wiring.host.link_with(ip).is_some();
        if is_link_local && !is_hosts {
            let why = format!("{ip} is link-local, and tenants are blocked from such addresses");
            let hint =
                "nothing is broken: for example, only the host may use a cloud's metadata service";
            return Ok(Some(self.bars(own.router(), why, hint.into())));
        }
        let (uplink, source) = match self.leaves(own) {
            Ok(left) => left,
            Err(stop) => return Ok(Some(stop)),
        };
        if is_hosts {
            let why = format!("{ip} is this host, and tenants are blocked from its own services");
            let hint = format!(
                "nothing is broken; for host.docker.internal: netpipe attach host net:{} --in 'PORT from NAME'",
                own.network.name
            );
            return Ok(Some(self.bars(here.to_owned(), why, hint)));
        }
        if forwarding::missing(ip.is_ipv6(), uplink.as_str()).is_some() {
            return Ok(Some(Stop::broken(
                here,
                "this host does not forward packets",
            )));
        }
        if let Some(outbound) = self.exit_of(own.tenant)? {
            return self.by_exit(&outbound);
        }
        let on = match wiring.host.leave(ip, self.to, wiring) {
            Ok(on) => on,
            Err(stop) => return Ok(Some(stop.apart())),
        };
        let exit = on.link.name.clone();
        self.passes(
            here,
            &exit,
            format!("routed from {uplink} to {exit}{}", on.nat()),
        );
        if let Some(stop) = self.last_port(&on) {
            return Ok(Some(stop));
        }
        self.exit = self.to.is_none().then_some(on);
        self.filter(Flow::routed(uplink.as_str(), source, &exit, ip))
    }

    /// A stop that is meant.
    fn bars(&mut self, at: String, why: String, hint: String) -> Stop {
        self.is_barred = true;
        Stop::new(at, why, hint).apart()
    }

    /// Tries a way that is meant to be closed. No counter would say more than the reason does.
    pub(super) fn barred(&self, stop: Stop, port: Option<u16>) -> Result<Option<Stop>> {
        let ip = self.address;
        let passes = self.from.netns.run(|| match port {
            Some(port) => reach::connect(SocketAddr::new(ip, port)) == Connection::Accepted,
            None => reach::echoes(ip, 8),
        })?;
        let proof = match port {
            Some(_) => "the connection was not accepted".to_owned(),
            None => format!(
                "{} packets from {} were not answered",
                reach::SENT,
                self.from.name
            ),
        };
        Ok((!passes).then(|| stop.proven(proof)))
    }
}

impl TenantAttachment<'_> {
    /// The router's name among the hops.
    pub fn router(&self) -> String {
        format!("router of {}", self.tenant)
    }
}

impl Leaving {
    /// The end of a hop's text, where the host masquerades what leaves this way.
    pub fn nat(&self) -> String {
        let to = self.source.map(|source| format!(", NAT to {source}"));
        to.unwrap_or_default()
    }
}
