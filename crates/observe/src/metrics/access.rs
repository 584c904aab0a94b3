//! `netpipe_access_…`. The labels name no client or port, because a scan would add a series for each.

use std::collections::{BTreeMap, BTreeSet};

use crate::list::Listed;
use crate::served::Served;
use netpipe_context::Context;
use netpipe_spec::TenantName;
use netpipe_store::prometheus::{Kind, Labels, Text};
use netpipe_tenants::access;
use netpipe_tenants::access::wanted::Direction;

/// Writes nothing on a host without lists.
pub(super) fn write(
    ctx: &Context,
    served: &Served,
    attachments: &[(Labels, &Listed)],
    text: &mut Text,
) {
    let of_list = |tenant: &TenantName, list: Direction| {
        Labels::of(&[("tenant", tenant.as_str()), ("list", list.word())])
    };
    let mut containers: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (_, Listed { record, .. }) in attachments {
        let network = record.network.as_ref().and_then(|name| served.named(name));
        let Some((tenant, network)) = record.tenant.as_ref().zip(network) else {
            continue;
        };
        let inbound = record.inbound_list(&network.spec).map(|list| list.watch);
        let outbound = record.outbound_list(&network.spec).map(|list| list.watch);
        for (list, watch) in [(Direction::In, inbound), (Direction::Out, outbound)] {
            if let Some(watch) = watch {
                let targets = containers.entry((tenant, list, watch)).or_default();
                targets.insert(&record.owner.target);
            }
        }
    }
    let counts = containers.iter().map(|(&(tenant, list, watch), targets)| {
        let mode = if watch { "watch" } else { "enforce" };
        (of_list(tenant, list).with("mode", mode), targets.len())
    });
    let counts = Vec::from_iter(counts);
    if counts.is_empty() {
        return;
    }
    let help = "Containers of this host that have an access list, their own or their network's.";
    let name = "netpipe_access_containers";
    text.each(Kind::Gauge, name, help, &counts, |count| Some(*count));
    let (mut packets, mut watched) = (Vec::new(), Vec::new());
    for tenant in BTreeSet::from_iter(containers.keys().map(|(tenant, ..)| *tenant)) {
        if let Ok(Some(denied)) = access::denied(ctx, tenant) {
            packets.push((of_list(tenant, Direction::In), denied.inbound));
            packets.push((of_list(tenant, Direction::Out), denied.outbound));
            watched.push((Labels::of(&[("tenant", tenant.as_str())]), denied.watched));
        }
    }
    let help = "Packets that access lists have denied on this host.";
    let name = "netpipe_access_denied_packets_total";
    text.each(Kind::Counter, name, help, &packets, |count| Some(*count));
    let help = "Packets that no entry allows, and that have passed because of `watch`.";
    let name = "netpipe_access_watched_packets_total";
    text.each(Kind::Counter, name, help, &watched, |count| Some(*count));
}
