//! Gives addresses to a container whose engine makes the link itself, or has it made later.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::network::{self, address_with_subnet_prefix};
use crate::services::allocate::retry_after_reclaiming_addresses;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::{Context, links};
use netpipe_host::address::{
    self, AddressConflictQuery, AddressRequesterKind, ip_and_mac_in_use, neighbour_probe,
};
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::pool::AddressPool;
use netpipe_registry::segment::Segment;
use netpipe_spec::{IfName, NetworkName, NetworkSpec};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// One container's request in a network.
pub struct ContainerAddressRequest<'a> {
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

impl<'a> ContainerAddressRequest<'a> {
    pub fn new(
        ctx: &'a Context,
        name: &'a NetworkName,
        spec: &'a NetworkSpec,
        note: &'a str,
    ) -> Result<Self> {
        Self::new_on_link(ctx, name, spec, note, None)
    }

    /// The same with the link that the engine's network is on.
    pub fn new_on_link(
        ctx: &'a Context,
        name: &'a NetworkName,
        spec: &'a NetworkSpec,
        note: &'a str,
        link: Option<&IfName>,
    ) -> Result<Self> {
        network::cache_link_altnames(ctx, name, Some(spec))?;
        let near = find_host_link_on_segment(&mut ctx.open_host_netlink()?, spec, link)?;
        let networks = ctx.registry()?.readable_networks()?;
        let own = Segment::from_network(name, Some(spec));
        let mut spaces =
            address::list_segment_address_spaces(ctx, &networks, own.as_ref(), Some(name))?;
        if let Some(link) = &near {
            ctx.records.link_names.insert_link(link);
            let segment = link.name.parse().ok().map(|name| Segment::new(&name, None));
            spaces.extend(address::list_segment_address_spaces(
                ctx,
                &networks,
                segment.as_ref(),
                None,
            )?);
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

    fn to_address_request<'w>(&'w self, ips: &'w [IpAddr]) -> AddressConflictQuery<'w> {
        AddressConflictQuery {
            networks: &self.networks,
            near: self.near.as_ref(),
            ..AddressConflictQuery::new(
                AddressRequesterKind::Container(self.note),
                ips,
                &self.spaces,
            )
        }
    }

    /// Reserves all of these addresses or none.
    pub fn reserve_addresses(&self, ips: &[IpAddr]) -> Result<Vec<IpNetwork>> {
        let Self { ctx, name, .. } = *self;
        let all = ips
            .iter()
            .map(|ip| address_with_subnet_prefix(self.spec, name, *ip));
        let all: Vec<_> = all.collect::<Result<_>>()?;
        let mut host = ctx.open_host_netlink()?;
        address::reclaim_check_and_queue_probes(ctx, &mut host, &self.to_address_request(ips))?;
        // Reserve before the slow probe, so that containers which start at the same time choose other
        // addresses.
        let mut written = 0;
        let reserved = ips.iter().try_for_each(|ip| {
            network::write_address_reservation(ctx, name, *ip, Some(self.note))
                .map(|()| written += 1)
        });
        if let Err(error) = reserved
            .and_then(|()| self.probe_for_duplicates(&mut host, &self.to_address_request(ips)))
        {
            for ip in &ips[..written] {
                ctx.registry()?
                    .free_reservation_with_note(name, *ip, self.note)?;
            }
            return Err(error);
        }
        Ok(all)
    }

    /// Refuses an address that was kept for a stopped container if the host or another machine has taken it.
    pub fn reclaim_and_probe_reserved_ip(&self, ip: IpAddr) -> Result<()> {
        let mut host = self.ctx.open_host_netlink()?;
        let ips = [ip];
        // The records have granted it already.
        let wanted = AddressConflictQuery {
            spaces: &[],
            ..self.to_address_request(&ips)
        };
        address::reclaim_check_and_queue_probes(self.ctx, &mut host, &wanted)?;
        self.probe_for_duplicates(&mut host, &wanted)
    }

    fn probe_for_duplicates(
        &self,
        host: &mut NetlinkSocket,
        query: &AddressConflictQuery<'_>,
    ) -> Result<()> {
        match &self.near {
            Some(link) if neighbour_probe::may_reach_unrecorded_hosts(self.ctx, host, link)? => {
                let asked_by = std::slice::from_ref(link);
                let wanted = AddressConflictQuery { asked_by, ..*query };
                address::reclaim_probe_and_check_free(self.ctx, host, &wanted)
            }
            _ => Ok(()),
        }
    }

    /// Reserves a free address of each subnet, other than those `used` and those in the address spaces
    /// `beside`.
    ///
    /// # Errors
    /// A conflict if a subnet is full.
    pub fn reserve_free_addresses(
        &self,
        used: &[IpAddr],
        beside: &[NetworkName],
    ) -> Result<Vec<IpNetwork>> {
        let ctx = self.ctx;
        let mut used = used.to_vec();
        if !self.spec.is_routed() {
            used.extend(ip_and_mac_in_use::list_host_and_gateway_ips(
                ctx,
                &mut ctx.open_host_netlink()?,
            )?);
        }
        used.extend(
            self.to_address_request(&[])
                .segment_gateways()
                .map(|(_, ip)| ip),
        );
        let mut beside = [beside, &self.spaces].concat();
        beside.retain(|space| space != self.name);
        beside.sort_unstable();
        beside.dedup();
        let mut lost = 0;
        for _ in 0..MAX_CAS_ATTEMPTS {
            let pool = AddressPool {
                beside: &beside,
                from_top: ctx.records.is_awaiting_hosts_after_restore()?,
                ..AddressPool::new(self.name, self.spec, &used)
            };
            let chosen = retry_after_reclaiming_addresses(ctx, self.name, &[], || {
                pool.find_free_addresses(&ctx.registry()?, lost)
            })?;
            let ips: Vec<_> = chosen.iter().map(IpNetwork::ip).collect();
            match self.reserve_addresses(&ips) {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                done => return done,
            }
            let answered = ctx.probes.addresses_in_use();
            lost += u32::from(!ips.iter().any(|ip| answered.contains(ip)));
            used.extend(answered);
        }
        Err(Error::failed("the chosen addresses are all in use")
            .with_hint("try again, or specify an address"))
    }
}

/// The given link or the network's bridge, or else the host's link in one of its subnets. The host is
/// in no VLAN of a bridge but the default one.
fn find_host_link_on_segment(
    host: &mut NetlinkSocket,
    spec: &NetworkSpec,
    link: Option<&IfName>,
) -> Result<Option<Link>> {
    if let Some(name) = link.or(spec.bridge.as_ref()) {
        let is_there = |link: &Link| spec.vlan.is_none() || spec.vlan == link.default_pvid;
        return Ok(links::find(host, name)?.filter(is_there));
    }
    neighbour_probe::find_link_in_subnets(host, &spec.subnets)
}
