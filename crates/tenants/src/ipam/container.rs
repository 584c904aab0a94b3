//! Gives addresses to a container whose engine makes the link itself, or has it made later.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::network::{self, in_subnet};
use crate::services::admit::choose_or_reclaim;
use netpipe_base::{Error, Kind, Result};
use netpipe_context::{Context, links};
use netpipe_host::address::{self, Taker, Wanted, neighbours, occupied};
use netpipe_registry::TRIES;
use netpipe_registry::pool::Pool;
use netpipe_registry::segment::Segment;
use netpipe_spec::{IfName, NetworkName, NetworkSpec};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// One container's request in a network.
pub struct Request<'a> {
    ctx: &'a Context,
    name: &'a NetworkName,
    /// The network, as far as addresses may be chosen from it.
    spec: &'a NetworkSpec,
    note: &'a str,
    networks: Vec<(NetworkName, NetworkSpec)>,
    spaces: Vec<NetworkName>,
    /// The host's link on the network's segment.
    near: Option<Link>,
}

impl<'a> Request<'a> {
    pub fn new(
        ctx: &'a Context,
        name: &'a NetworkName,
        spec: &'a NetworkSpec,
        note: &'a str,
    ) -> Result<Self> {
        Self::on(ctx, name, spec, note, None)
    }

    /// The same with the link that the engine's network is on.
    pub fn on(
        ctx: &'a Context,
        name: &'a NetworkName,
        spec: &'a NetworkSpec,
        note: &'a str,
        link: Option<&IfName>,
    ) -> Result<Self> {
        network::learn(ctx, name, Some(spec))?;
        let near = near(&mut ctx.host_netlink()?, spec, link)?;
        let networks = ctx.registry()?.readable_networks()?;
        let own = Segment::of_network(name, Some(spec));
        let mut spaces = address::spaces(ctx, &networks, own.as_ref(), Some(name))?;
        if let Some(link) = &near {
            ctx.records.link_names.learn(link);
            let segment = link.name.parse().ok().map(|name| Segment::new(&name, None));
            spaces.extend(address::spaces(ctx, &networks, segment.as_ref(), None)?);
            spaces.sort_unstable();
            spaces.dedup();
        }
        Ok(Self {
            ctx,
            name,
            spec,
            note,
            networks,
            spaces,
            near,
        })
    }

    fn wanted<'w>(&'w self, ips: &'w [IpAddr]) -> Wanted<'w> {
        Wanted {
            networks: &self.networks,
            near: self.near.as_ref(),
            ..Wanted::new(Taker::Container(self.note), ips, &self.spaces)
        }
    }

    /// Reserves all of these addresses or none.
    pub fn take(&self, ips: &[IpAddr]) -> Result<Vec<IpNetwork>> {
        let Self { ctx, name, .. } = *self;
        let all = ips.iter().map(|ip| in_subnet(self.spec, name, *ip));
        let all: Vec<_> = all.collect::<Result<_>>()?;
        let mut host = ctx.host_netlink()?;
        address::admit(ctx, &mut host, &self.wanted(ips))?;
        // Reserve before the slow probe, so that containers which start at the same time choose other
        // addresses.
        let mut written = 0;
        let reserved = ips.iter().try_for_each(|ip| {
            network::write_reservation(ctx, name, *ip, Some(self.note)).map(|()| written += 1)
        });
        if let Err(error) = reserved.and_then(|()| self.probe(&mut host, &self.wanted(ips))) {
            for ip in &ips[..written] {
                ctx.registry()?.free_noted(name, *ip, self.note)?;
            }
            return Err(error);
        }
        Ok(all)
    }

    /// Refuses an address that was kept for a stopped container if the host or another machine has taken it.
    pub fn check_kept(&self, ip: IpAddr) -> Result<()> {
        let (mut host, ips) = (self.ctx.host_netlink()?, [ip]);
        // The records have granted it already.
        let wanted = Wanted {
            spaces: &[],
            ..self.wanted(&ips)
        };
        address::admit(self.ctx, &mut host, &wanted)?;
        self.probe(&mut host, &wanted)
    }

    fn probe(&self, host: &mut NetlinkSocket, wanted: &Wanted<'_>) -> Result<()> {
        match &self.near {
            Some(link) if neighbours::is_open(self.ctx, host, link)? => {
                let asked_by = std::slice::from_ref(link);
                let wanted = Wanted {
                    asked_by,
                    ..*wanted
                };
                address::admit_now(self.ctx, host, &wanted)
            }
            _ => Ok(()),
        }
    }

    /// Reserves a free address of each subnet, other than those `used` and those in the address spaces
    /// `beside`.
    ///
    /// # Errors
    /// A conflict if a subnet is full.
    pub fn choose(&self, used: &[IpAddr], beside: &[NetworkName]) -> Result<Vec<IpNetwork>> {
        let ctx = self.ctx;
        let mut used = used.to_vec();
        if !self.spec.is_routed() {
            used.extend(occupied::of_host(ctx, &mut ctx.host_netlink()?)?);
        }
        used.extend(self.wanted(&[]).gateways().map(|(_, ip)| ip));
        let mut beside = [beside, &self.spaces].concat();
        beside.retain(|space| space != self.name);
        beside.sort_unstable();
        beside.dedup();
        let mut lost = 0;
        for _ in 0..TRIES {
            let pool = Pool {
                beside: &beside,
                from_top: ctx.records.awaits_hosts()?,
                ..Pool::new(self.name, self.spec, &used)
            };
            let chosen =
                choose_or_reclaim(ctx, self.name, &[], || pool.choose(&ctx.registry()?, lost))?;
            let ips: Vec<_> = chosen.iter().map(IpNetwork::ip).collect();
            match self.take(&ips) {
                Err(error) if error.kind() == Kind::Conflict => {}
                done => return done,
            }
            let answered = ctx.probes.taken();
            lost += u32::from(!ips.iter().any(|ip| answered.contains(ip)));
            used.extend(answered);
        }
        Err(Error::failed("the chosen addresses are all in use")
            .hint("try again, or specify an address"))
    }
}

/// The given link or the network's bridge, or else the host's link in one of its subnets. The host is
/// in no VLAN of a bridge but the default one.
fn near(
    host: &mut NetlinkSocket,
    spec: &NetworkSpec,
    link: Option<&IfName>,
) -> Result<Option<Link>> {
    if let Some(name) = link.or(spec.bridge.as_ref()) {
        let is_there = |link: &Link| spec.vlan.is_none() || spec.vlan == link.default_pvid;
        return Ok(links::find(host, name)?.filter(is_there));
    }
    neighbours::near(host, &spec.subnets)
}
