//! Reserves addresses for a container whose link is created by its engine, or is created later.
//!
//! It is not enough that the network's own records show an address as free: other networks on the
//! same segment record theirs separately, and an unknown machine may be using it. So a request
//! checks all address spaces of the segment, and *reclaims* an address whose owner is gone. It then
//! writes the reservation, and finally probes the segment.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::network::{self, ip_with_prefix_len_of_its_subnet};
use crate::services::allocate::retry_after_reclaiming_addresses;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::address_probes::ProbeSegment;
use netpipe_context::{Context, links};
use netpipe_host::address::probe_segment::{find_segment_to_probe, require_probe_for_auto_address};
use netpipe_host::address::{
    self, AddressConflictQuery, AddressRequesterKind, ip_and_mac_in_use, neighbour_probe,
};
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::pool::AddressPool;
use netpipe_registry::segment::Segment;
use netpipe_spec::{IfName, NetworkName, NetworkSpec};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

pub struct ContainerAddressRequest<'a> {
    ctx: &'a Context,
    name: &'a NetworkName,
    /// The network's spec, limited to the ranges from which addresses may be chosen.
    spec: &'a NetworkSpec,
    /// The text that identifies the container in its reservations.
    note: &'a str,
    networks: Vec<(NetworkName, NetworkSpec)>,
    /// The address spaces on the network's segment, in which an address must also be free.
    spaces: Vec<NetworkName>,
    /// The host's link on the network's segment, or `None` if the host has no link there.
    host_link: Option<Link>,
    /// The VLANs in which an address must be free, although the host has no link there.
    vlan_segments: Vec<Segment>,
}

impl<'a> ContainerAddressRequest<'a> {
    pub fn new(
        ctx: &'a Context,
        name: &'a NetworkName,
        spec: &'a NetworkSpec,
        note: &'a str,
    ) -> Result<Self> {
        Self::new_address_request_on_link(ctx, name, spec, note, None)
    }

    /// Creates a request for a container whose engine network is on the host's `link`. With `None`,
    /// the link is derived from `spec`.
    pub fn new_address_request_on_link(
        ctx: &'a Context,
        name: &'a NetworkName,
        spec: &'a NetworkSpec,
        note: &'a str,
        link: Option<&IfName>,
    ) -> Result<Self> {
        network::cache_link_altnames(ctx, name, Some(spec))?;
        let host_link = find_host_link_on_segment(&mut ctx.open_host_netlink()?, spec, link)?;
        let networks = ctx.registry()?.list_decodable_networks()?;

        // An address must be free on the segment that the network's record names, and on the
        // segment of the host's link, which may be another one.
        let network_segment = Segment::layer2_segment_of_network(name, Some(spec));
        let mut spaces = address::list_segment_address_spaces(
            ctx,
            &networks,
            network_segment.as_ref(),
            Some(name),
        )?;
        if let Some(link) = &host_link {
            // Cache the link's alternative names, under which networks may refer to it.
            ctx.records.link_names.insert_link_altnames_into_cache(link);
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

        let vlan_segments = Vec::from_iter(
            network_segment.filter(|segment| segment.vlan.is_some() && host_link.is_none()),
        );
        Ok(Self { ctx, name, spec, note, networks, spaces, host_link, vlan_segments })
    }

    /// Also probes in these VLANs, any of which the container may be about to join.
    #[must_use]
    pub fn with_extra_vlans_to_probe(mut self, segments: Vec<Segment>) -> Self {
        for segment in segments {
            if !self.vlan_segments.contains(&segment) {
                self.vlan_segments.push(segment);
            }
        }
        self
    }

    /// Describes the check of `ips` against the address spaces of the segment. The query names no
    /// link to probe.
    fn build_conflict_query<'w>(&'w self, ips: &'w [IpAddr]) -> AddressConflictQuery<'w> {
        AddressConflictQuery {
            networks: &self.networks,
            segment_link: self.host_link.as_ref(),
            ..AddressConflictQuery::new(
                AddressRequesterKind::Container(self.note),
                ips,
                &self.spaces,
            )
        }
    }

    /// Reserves all of `ips` or none of them, and returns them with their subnet's prefix length.
    pub fn reserve_addresses(&self, ips: &[IpAddr]) -> Result<Vec<IpNetwork>> {
        let Self { ctx, name, .. } = *self;
        let addresses: Vec<_> = ips
            .iter()
            .map(|ip| ip_with_prefix_len_of_its_subnet(self.spec, name, *ip))
            .collect::<Result<_>>()?;
        let mut host = ctx.open_host_netlink()?;
        address::reclaim_stale_ips_and_queue_probes(
            ctx,
            &mut host,
            &self.build_conflict_query(ips),
        )?;

        // Reserve before the slow duplicate probe, so that containers that start at the same time
        // choose other addresses.
        let mut reserved = Vec::new();
        let mut reserve_and_probe = || {
            for &ip in ips {
                network::write_address_reservation(ctx, name, ip, Some(self.note))?;
                reserved.push(ip);
            }
            self.probe_for_duplicates(&mut host, &self.build_conflict_query(ips))
        };
        if let Err(error) = reserve_and_probe() {
            self.free_reservations(&reserved)?;
            return Err(error);
        }
        Ok(addresses)
    }

    fn free_reservations(&self, ips: &[IpAddr]) -> Result<()> {
        for &ip in ips {
            self.ctx
                .registry()?
                .free_unused_reservation_if_note_matches(self.name, ip, self.note)?;
        }
        Ok(())
    }

    /// Fails if the host or another machine now uses `ip`, an address that was kept for a stopped
    /// container.
    pub fn reclaim_and_probe_reserved_ip(&self, ip: IpAddr) -> Result<()> {
        let mut host = self.ctx.open_host_netlink()?;
        let ips = [ip];

        // Skip the search for conflicts in the store, which has already reserved the address for
        // this container.
        let query = AddressConflictQuery { address_spaces: &[], ..self.build_conflict_query(&ips) };
        address::reclaim_stale_ips_and_queue_probes(self.ctx, &mut host, &query)?;
        self.probe_for_duplicates(&mut host, &query)
    }

    /// Fails if another machine on the segment uses one of the addresses in `query`. Does nothing
    /// if no unknown machine can be there.
    fn probe_for_duplicates(
        &self,
        host: &mut NetlinkSocket,
        query: &AddressConflictQuery<'_>,
    ) -> Result<()> {
        let mut probe_segments = Vec::new();
        if let Some(link) = &self.host_link
            && neighbour_probe::may_reach_unrecorded_hosts(self.ctx, host, link)?
        {
            probe_segments.push(ProbeSegment::of_link(link.clone()));
        }
        for segment in &self.vlan_segments {
            if let Some(link) = links::find(host, &segment.link)? {
                probe_segments.extend(find_segment_to_probe(self.ctx, host, &link, segment.vlan)?);
            }
        }
        if probe_segments.is_empty() {
            return Ok(());
        }

        let probe_query = AddressConflictQuery { probe_segments: &probe_segments, ..*query };
        address::reclaim_stale_ips_and_probe_now(self.ctx, host, &probe_query)
    }

    /// Reserves a free address in each subnet, avoiding the addresses in `excluded_ips` and those
    /// taken in `other_spaces`.
    ///
    /// # Errors
    /// Returns a conflict if a subnet is full.
    pub fn reserve_free_addresses(
        &self,
        excluded_ips: &[IpAddr],
        other_spaces: &[NetworkName],
    ) -> Result<Vec<IpNetwork>> {
        let own_segment = Segment::layer2_segment_of_network(self.name, Some(self.spec));
        for segment in own_segment.iter().chain(&self.vlan_segments) {
            let host = &mut self.ctx.open_host_netlink()?;
            require_probe_for_auto_address(self.ctx, host, segment, self.spec)?;
        }

        let mut excluded_ips = excluded_ips.to_vec();
        excluded_ips.extend(self.list_host_and_gateway_ips()?);
        let other_spaces = self.list_other_address_spaces_on_segment(other_spaces);

        let mut lost_races = 0;
        for _ in 0..MAX_CAS_ATTEMPTS {
            let chosen = self.choose_free_addresses(&excluded_ips, &other_spaces, lost_races)?;
            let ips: Vec<_> = chosen.iter().map(IpNetwork::ip).collect();
            match self.reserve_addresses(&ips) {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                result => return result,
            }

            // Count the conflict as a race lost to another process, unless the duplicate address
            // probe found a machine that uses one of the addresses.
            let probed_in_use = self.ctx.probes.addresses_in_use();
            if !ips.iter().any(|ip| probed_in_use.contains(ip)) {
                lost_races += 1;
            }
            excluded_ips.extend(probed_in_use);
        }
        Err(Error::failed("the chosen addresses are all in use")
            .with_hint("try again, or specify an address"))
    }

    /// Returns the host's own addresses, unless the network is routed, and the segment's gateways.
    fn list_host_and_gateway_ips(&self) -> Result<Vec<IpAddr>> {
        let mut ips = Vec::new();
        if !self.spec.is_routed() {
            ips.extend(ip_and_mac_in_use::list_host_and_gateway_ips(
                self.ctx,
                &mut self.ctx.open_host_netlink()?,
            )?);
        }
        // The query serves just to list the segment's gateways here, so it needs no addresses.
        ips.extend(self.build_conflict_query(&[]).segment_gateways().map(|(_, ip)| ip));
        Ok(ips)
    }

    /// Returns `spaces` and the segment's address spaces, without the network's own.
    fn list_other_address_spaces_on_segment(&self, spaces: &[NetworkName]) -> Vec<NetworkName> {
        let mut merged = [spaces, &self.spaces].concat();
        merged.retain(|space| space != self.name);
        merged.sort_unstable();
        merged.dedup();
        merged
    }

    /// Chooses a free address in each subnet. The more races this request has lost, the more
    /// addresses the choice is spread over.
    fn choose_free_addresses(
        &self,
        excluded_ips: &[IpAddr],
        other_spaces: &[NetworkName],
        lost_races: u32,
    ) -> Result<Vec<IpNetwork>> {
        let ctx = self.ctx;
        let pool = AddressPool {
            sibling_spaces: other_spaces,
            // A restored store may have lost the records of containers with low addresses.
            from_top: ctx.records.is_awaiting_hosts_after_restore()?,
            ..AddressPool::new(self.name, self.spec, excluded_ips)
        };
        let services_to_keep = [];
        // If the network is full, remove its unused services to free their addresses, and search
        // again.
        retry_after_reclaiming_addresses(ctx, self.name, &services_to_keep, || {
            pool.choose_one_free_ip_per_subnet(&ctx.registry()?, lost_races)
        })
    }
}

/// Returns the link called `link` or, without one, the network's bridge. If neither is named,
/// returns the host's link in one of the network's subnets. Returns `None` for a bridge VLAN other
/// than the default, because the bridge's own interface normally sends in the default VLAN.
fn find_host_link_on_segment(
    host: &mut NetlinkSocket,
    spec: &NetworkSpec,
    link: Option<&IfName>,
) -> Result<Option<Link>> {
    if let Some(name) = link.or(spec.host_link()) {
        let is_in_vlan = |link: &Link| spec.vlan.is_none() || spec.vlan == link.default_pvid;
        return Ok(links::find(host, name)?.filter(is_in_vlan));
    }
    neighbour_probe::find_link_in_subnets(host, &spec.subnets)
}
