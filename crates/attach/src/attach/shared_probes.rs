//! Predicts which addresses the requests of one command will take, so that the first probe covers
//! them all. A wrong prediction costs only time, because each request still checks its own addresses.

use std::net::IpAddr;

use super::addresses::{find_segment_for_address_probes, pool_spec_for_request};
use super::host_snapshot::HostSnapshot;
use super::record_fields::choose_ipam_network_name;
use crate::link::nic;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::address_probes::{ExpectedAddresses, ProbeSegment};
use netpipe_context::locks::HostLinksByName;
use netpipe_host::address::neighbour_probe::ahead;
use netpipe_host::address::{self, AddressConflictQuery, AddressRequesterKind, ip_and_mac_in_use};
use netpipe_registry::pool::AddressPool;
use netpipe_registry::segment::{NamedNetworkSpecs, Segment};
use netpipe_spec::{AttachRequest, LinkKind, NetworkName, NetworkSpec};
use netpipe_sys::netlink::NetlinkSocket;

/// While this exists, a probe also covers the addresses of the announced requests.
#[must_use]
pub struct SharedAddressProbeGuard(Context);

impl SharedAddressProbeGuard {
    /// Announces requests that are about to run. Sends nothing, because they may all be satisfied
    /// already.
    pub fn expect<'r>(
        ctx: &Context,
        requests: impl IntoIterator<Item = &'r AttachRequest>,
    ) -> Self {
        let requests =
            Vec::from_iter(requests.into_iter().filter(|request| may_need_probe(request)));
        if requests.len() > 1
            && let Err(error) = register_ips_for_shared_probe(ctx, &requests)
        {
            tracing::debug!(%error, "cannot predict the addresses");
        }
        Self(ctx.clone())
    }
}

impl Drop for SharedAddressProbeGuard {
    fn drop(&mut self) {
        self.0.probes.expected.take();
        self.0.probes.early_answers.take();
    }
}

fn may_need_probe(request: &AttachRequest) -> bool {
    let has_address = request.wants_auto_address() || request.static_addresses().next().is_some();
    let is_on_segment = request.peer.is_none() && request.link.kind != Some(LinkKind::Routed);
    has_address && is_on_segment && !request.no_probe
}

fn register_ips_for_shared_probe(ctx: &Context, requests: &[&AttachRequest]) -> Result<()> {
    let netlink = &mut ctx.open_host_netlink()?;
    let mut networks = None;
    for (segment, requests) in group_by_probe_segment(ctx, netlink, requests) {
        let static_addresses = requests.iter().flat_map(|request| request.static_addresses());
        let static_ips = Vec::from_iter(static_addresses.map(|address| address.ip.ip()));
        ctx.probes.expected.borrow_mut().push(ExpectedAddresses {
            segment: segment.clone(),
            candidates: static_ips.clone(),
            count: static_ips.len(),
        });

        if requests.iter().any(|request| request.wants_auto_address()) {
            let networks = match &networks {
                Some(networks) => networks,
                None => {
                    &*networks.insert(HostSnapshot::read(ctx, HostLinksByName::new())?.networks)
                }
            };
            let host_ips = ip_and_mac_in_use::list_host_and_gateway_ips(ctx, netlink)?;
            let used_ips = [host_ips, &static_ips].concat();
            for demand in group_by_pool(&requests, networks) {
                // A full pool is for its requests to report.
                let _ = demand.expect(ctx, &segment, networks, used_ips.clone());
            }
        }
    }
    Ok(())
}

/// Leaves out the requests that need no probe, or whose link cannot be found.
fn group_by_probe_segment<'r>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    requests: &[&'r AttachRequest],
) -> Vec<(ProbeSegment, Vec<&'r AttachRequest>)> {
    let by_link = group_by_key(requests.iter().map(|&request| {
        let link = (&request.link, request.port_vlan(), request.svlan, request.nic_mode());
        (link, request)
    }));

    let mut groups: Vec<(ProbeSegment, Vec<&AttachRequest>)> = Vec::new();
    for (_, requests) in by_link {
        let cached_link = None;
        let Ok(Some(segment)) =
            nic::resolve_request_attach_point(ctx, netlink, requests[0], cached_link).and_then(
                |point| find_segment_for_address_probes(ctx, netlink, requests[0], &point),
            )
        else {
            continue;
        };
        match groups.iter_mut().find(|(other, _)| other.id() == segment.id()) {
            Some((_, others)) => others.extend(requests),
            None => groups.push((segment, requests)),
        }
    }
    groups
}

/// The requests of one segment whose `auto` chooses from the same addresses.
struct PoolDemand<'r> {
    name: NetworkName,
    network: NetworkSpec,
    requests: Vec<&'r AttachRequest>,
}

fn group_by_pool<'r>(
    requests: &[&'r AttachRequest],
    networks: &NamedNetworkSpecs,
) -> Vec<PoolDemand<'r>> {
    let find_pool = |request: &'r AttachRequest| {
        let name = choose_ipam_network_name(request, &request.link.name, networks).ok()??;
        let registered = networks.iter().find(|(other, _)| *other == name);
        let network = pool_spec_for_request(registered.map(|(_, spec)| spec), request).ok()?;
        Some(((name, network), request))
    };
    let auto_requests = requests.iter().copied().filter(|request| request.wants_auto_address());
    let groups = group_by_key(auto_requests.filter_map(find_pool)).into_iter();
    Vec::from_iter(groups.map(|((name, network), requests)| PoolDemand { name, network, requests }))
}

impl PoolDemand<'_> {
    fn expect(
        &self,
        ctx: &Context,
        probe_segment: &ProbeSegment,
        networks: &NamedNetworkSpecs,
        mut used_ips: Vec<IpAddr>,
    ) -> Result<()> {
        let first = self.requests[0];
        let segment = Segment::new(&first.link.name, first.vlan);
        let mut spaces =
            address::list_segment_address_spaces(ctx, networks, Some(&segment), Some(&self.name))?;
        let query = AddressConflictQuery {
            networks,
            ..AddressConflictQuery::new(AddressRequesterKind::Attachment(&[]), &[], &spaces)
        };
        used_ips.extend(query.segment_gateways().map(|(_, ip)| ip));
        used_ips.extend(self.requests.iter().flat_map(|request| request.all_gateways()));
        spaces.retain(|space| *space != self.name);

        let pool = AddressPool {
            sibling_spaces: &spaces,
            from_top: ctx.records.is_awaiting_hosts_after_restore()?,
            ..AddressPool::new(&self.name, &self.network, &used_ips)
        };
        ahead::add_free_pool_ips_to_next_probe(ctx, probe_segment, &pool, self.requests.len())
    }
}

/// Groups values by keys that can only be compared for equality. No group is empty.
fn group_by_key<K: PartialEq, V>(pairs: impl Iterator<Item = (K, V)>) -> Vec<(K, Vec<V>)> {
    let mut groups: Vec<(K, Vec<V>)> = Vec::new();
    for (key, value) in pairs {
        match groups.iter_mut().find(|(other, _)| *other == key) {
            Some((_, values)) => values.push(value),
            None => groups.push((key, vec![value])),
        }
    }
    groups
}
