//! Asks a shared store at once who has the addresses that a dry run is about to check one by one. The
//! snapshot keeps the answers. A failure is left to those checks.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::attachment_plan::TargetChangePlan;
use super::snapshot::HostRecordsSnapshot;
use netpipe_base::Result;
use netpipe_registry::segment::Segment;
use netpipe_spec::NetworkName;

/// The addresses that one link will get.
struct PlannedAddresses<'a> {
    segment: Segment,
    network: Option<&'a NetworkName>,
    ips: Vec<IpAddr>,
    /// Whether netpipe chooses a further address, for which it reads the segment's spaces.
    has_auto: bool,
}

pub(super) fn prefetch_owners_of_link_addresses(host_records: &HostRecordsSnapshot<'_>) {
    let topology = host_records.topology;
    let of_link = |name, ips| PlannedAddresses {
        segment: Segment::new(name, None),
        network: None,
        ips,
        has_auto: false,
    };

    let mut planned = Vec::new();
    for item in &topology.bridges {
        if host_records.is_bridge_to_be_created(&item.name) {
            let ips = item.addresses.iter().map(ipnetwork::IpNetwork::ip);
            planned.push(of_link(&item.name, ips.collect()));
        }
    }
    for item in &topology.tunnels {
        let ips = item.spec.addresses.iter().map(|address| address.ip.ip());
        planned.push(of_link(&item.spec.name, ips.collect()));
    }
    let _ = prefetch_address_owners(host_records, &planned);
}

pub(super) fn prefetch_owners_of_attachment_addresses(
    host_records: &HostRecordsSnapshot<'_>,
    plans: &[TargetChangePlan],
) {
    let mut planned = Vec::new();
    for task in plans.iter().flat_map(|plan| &plan.tasks) {
        let request = &task.request;
        let ips = request.static_addresses().map(|address| address.ip.ip());
        planned.push(PlannedAddresses {
            segment: Segment::new(&request.link.name, request.vlan),
            network: request.network.as_ref(),
            ips: ips.collect(),
            has_auto: request.wants_auto_address(),
        });
    }
    let _ = prefetch_address_owners(host_records, &planned);
}

fn prefetch_address_owners(
    host_records: &HostRecordsSnapshot<'_>,
    planned: &[PlannedAddresses<'_>],
) -> Result<()> {
    let ctx = host_records.ctx;
    if !ctx.records.is_shared() {
        return Ok(());
    }
    let registry = ctx.registry()?;
    let networks = host_records.networks_after_apply();

    let spaces_of = |link: &PlannedAddresses<'_>| {
        let mut spaces = registry.segment_address_spaces(&link.segment, &networks);
        spaces.extend(link.network.cloned());
        spaces
    };
    let link_spaces = Vec::from_iter(planned.iter().map(spaces_of));
    let mut searched_spaces = BTreeSet::new();
    let mut lookups = Vec::new();
    for (link, spaces) in planned.iter().zip(&link_spaces) {
        if link.has_auto {
            searched_spaces.extend(spaces);
        }
        for ip in &link.ips {
            lookups.extend(spaces.iter().map(|space| (space, *ip)));
        }
    }

    registry.prefetch_small_address_spaces(&searched_spaces)?;
    registry.read_ip_owners_with_address_space(lookups.into_iter()).map(drop)
}
