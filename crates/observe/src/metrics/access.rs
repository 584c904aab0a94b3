//! The `netpipe_access_…` metrics, which count the containers that have firewall rules (access
//! lists), and the packets that those rules have denied.
//!
//! A list either enforces its entries, or has `watch` and merely logs what it would deny. The
//! counters are kept for each tenant. Their labels name no client or port, because a port scan
//! would add a time series for each port. `netpipe denied` shows those details.

use std::collections::{BTreeMap, BTreeSet};

use crate::list::ListedAttachment;
use crate::managed_network::ObservedManagedNetworks;
use netpipe_context::Context;
use netpipe_spec::TenantName;
use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};
use netpipe_tenants::access;
use netpipe_tenants::access::desired::AccessDirection;

/// Appends the access list metrics. Appends nothing if no container of this host has an access
/// list.
pub(super) fn append_access_list_metrics(
    ctx: &Context,
    managed_networks: &ObservedManagedNetworks,
    attachments: &[(MetricLabels, &ListedAttachment)],
    text: &mut MetricsTextBuilder,
) {
    let mut containers: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (_, ListedAttachment { record, .. }) in attachments {
        let network = record.network.as_ref().and_then(|name| managed_networks.find_by_name(name));
        let Some((tenant, network)) = record.tenant.as_ref().zip(network) else {
            continue;
        };
        let inbound = record.effective_inbound_list(&network.spec).map(|list| list.watch);
        let outbound = record.effective_outbound_list(&network.spec).map(|list| list.watch);
        for (list, watch) in [(AccessDirection::In, inbound), (AccessDirection::Out, outbound)] {
            if let Some(watch) = watch {
                let targets = containers.entry((tenant, list, watch)).or_default();
                targets.insert(&record.owner.target);
            }
        }
    }

    let mut counts = Vec::new();
    for (&(tenant, list, watch), targets) in &containers {
        let mode = if watch { "watch" } else { "enforce" };
        let labels = build_access_list_metric_labels(tenant, list).with_label("mode", mode);
        counts.push((labels, targets.len()));
    }
    if counts.is_empty() {
        return;
    }

    let help = "Containers of this host that have an access list, their own or their network's.";
    let name = "netpipe_access_containers";
    text.write_metric_family(MetricKind::Gauge, name, help, &counts, |count| Some(*count));

    let tenants = containers.keys().map(|(tenant, ..)| *tenant).collect();
    append_deny_counters(ctx, tenants, text);
}

fn build_access_list_metric_labels(tenant: &TenantName, list: AccessDirection) -> MetricLabels {
    MetricLabels::from_pairs(&[("tenant", tenant.as_str()), ("list", list.as_str())])
}

/// Appends the numbers of packets that the tenants' access lists have denied, or would have denied
/// without `watch`.
fn append_deny_counters(
    ctx: &Context,
    tenants: BTreeSet<&TenantName>,
    text: &mut MetricsTextBuilder,
) {
    let mut packets = Vec::new();
    let mut watched = Vec::new();
    for tenant in tenants {
        if let Ok(Some(denied)) = access::read_deny_counters(ctx, tenant) {
            packets.push((
                build_access_list_metric_labels(tenant, AccessDirection::In),
                denied.inbound,
            ));
            packets.push((
                build_access_list_metric_labels(tenant, AccessDirection::Out),
                denied.outbound,
            ));
            watched
                .push((MetricLabels::from_pairs(&[("tenant", tenant.as_str())]), denied.watched));
        }
    }

    let help = "Packets that access lists have denied on this host.";
    let name = "netpipe_access_denied_packets_total";
    text.write_metric_family(MetricKind::Counter, name, help, &packets, |count| Some(*count));
    let help = "Packets that no entry allows, and that have passed because of `watch`.";
    let name = "netpipe_access_watched_packets_total";
    text.write_metric_family(MetricKind::Counter, name, help, &watched, |count| Some(*count));
}
