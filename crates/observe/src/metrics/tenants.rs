//! The `netpipe_tenant_…` metrics, and the metric of published ports.
//!
//! The uplink's counters give a tenant's external traffic. The router supplies the counts of
//! tracked connections and dropped packets, so a tenant without a router on this host has no
//! samples for those.

use std::collections::{BTreeSet, HashMap};

use super::access;
use crate::conntrack_usage::RouterConntrackCounters;
use crate::list::ListedAttachment;
use crate::managed_network::ObservedManagedNetworks;
use crate::stats::{InterfaceStats, OneWayTrafficStats, StatsReport};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::{Target, TenantName};
use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};
use netpipe_sys::conntrack;
use netpipe_tenants::connection_rate_limit;
use netpipe_tenants::lookup::{self, host_needs_tenant_router, open_router_netns};

struct TenantMetrics<'a> {
    networks: usize,
    containers: usize,
    /// Whether the tenant's router exists on this host. `None` if the host needs no router for the
    /// tenant.
    has_router: Option<bool>,
    /// The statistics of the host's end of the tenant's uplink.
    uplink: Option<&'a InterfaceStats>,
    router_counters: Option<RouterConntrackCounters>,
    max_connections: u32,
    max_bytes_per_second: Option<u64>,
    /// The number of connections that the host has recently dropped because the tenant opened them
    /// too fast.
    rate_limited: u64,
}

/// Appends the metrics of published ports, access lists and tenants. Appends nothing on a host
/// without tenants and ports.
pub(super) fn append_metrics(
    ctx: &Context,
    stats: &StatsReport,
    attachments: &[(MetricLabels, &ListedAttachment)],
    text: &mut MetricsTextBuilder,
) -> Result<()> {
    append_published_ports_gauge(attachments, text);
    let managed_networks = ObservedManagedNetworks::read(ctx)?;
    access::append_access_list_metrics(ctx, &managed_networks, attachments, text);
    let tenants = collect_tenant_metrics(ctx, &managed_networks, stats, attachments)?;
    if tenants.is_empty() {
        return Ok(());
    }

    let mut gauge = |name: &str, help: &str, value: fn(&TenantMetrics<'_>) -> usize| {
        text.write_metric_family(MetricKind::Gauge, name, help, &tenants, |tenant| {
            Some(value(tenant))
        });
    };
    let help = "Networks of a tenant.";
    gauge("netpipe_tenant_networks", help, |tenant| tenant.networks);
    let help = "Containers of this host in a tenant's networks.";
    gauge("netpipe_tenant_containers", help, |tenant| tenant.containers);

    let help = "Whether a tenant's router is on this host.";
    let name = "netpipe_tenant_router_up";
    text.write_metric_family(MetricKind::Gauge, name, help, &tenants, |tenant| {
        tenant.has_router.map(u8::from)
    });
    let name = "netpipe_tenant_dropped_packets_total";
    let help = "Packets that the rules in a tenant's router have dropped.";
    text.write_metric_family(MetricKind::Counter, name, help, &tenants, |tenant| {
        Some(tenant.router_counters.as_ref()?.dropped)
    });
    append_conntrack_metrics(&tenants, text);
    append_external_traffic_metrics(&tenants, text);
    Ok(())
}

fn append_external_traffic_metrics(
    tenants: &[(MetricLabels, TenantMetrics<'_>)],
    text: &mut MetricsTextBuilder,
) {
    type TrafficDirectionGetter = fn(&InterfaceStats) -> OneWayTrafficStats;

    // The uplink's host end receives what the tenant sends, so swap the directions.
    let directions: [(_, _, TrafficDirectionGetter); 2] =
        [("received", "from", |end| end.sent), ("sent", "to", |end| end.received)];
    for (verb, direction, traffic) in directions {
        for (unit, is_bytes) in [("bytes", true), ("packets", false)] {
            let name = format!("netpipe_tenant_{verb}_{unit}_total");
            let help = format!("The {unit} that a tenant {verb} {direction} external networks.");
            text.write_metric_family(MetricKind::Counter, &name, &help, tenants, |tenant| {
                let totals = traffic(tenant.uplink?);
                Some(if is_bytes { totals.bytes } else { totals.packets })
            });
        }
    }

    let name = "netpipe_tenant_max_bytes_per_second";
    let help = "The limit on a tenant's traffic with external networks, in each direction.";
    text.write_metric_family(MetricKind::Gauge, name, help, tenants, |tenant| {
        tenant.max_bytes_per_second
    });
}

fn append_conntrack_metrics(
    tenants: &[(MetricLabels, TenantMetrics<'_>)],
    text: &mut MetricsTextBuilder,
) {
    let name = "netpipe_tenant_tracked_connections";
    let help =
        "Connections that a tenant's router tracks, also closed ones and those within the tenant.";
    text.write_metric_family(MetricKind::Gauge, name, help, tenants, |tenant| {
        Some(tenant.router_counters.as_ref()?.usage?.entries)
    });
    let name = "netpipe_tenant_max_connections";
    let help = "The limit on a tenant's open connections from this host to external networks.";
    text.write_metric_family(MetricKind::Gauge, name, help, tenants, |tenant| {
        Some(tenant.max_connections)
    });
    let name = "netpipe_tenant_refused_connections_total";
    let help = "Attempts to connect that this limit has dropped.";
    text.write_metric_family(MetricKind::Counter, name, help, tenants, |tenant| {
        Some(tenant.router_counters.as_ref()?.refused + tenant.rate_limited)
    });

    if let Some(usage) = conntrack::read_table_usage() {
        let help = "Connections that the host tracks.";
        text.write_gauge("netpipe_conntrack_entries", help, usage.entries);
        let help =
            "The size of the host's conntrack table; when it is full, new connections are dropped.";
        text.write_gauge("netpipe_conntrack_entries_limit", help, usage.size);
    }
}

fn collect_tenant_metrics<'a>(
    ctx: &Context,
    managed_networks: &ObservedManagedNetworks,
    stats: &'a StatsReport,
    attachments: &[(MetricLabels, &ListedAttachment)],
) -> Result<Vec<(MetricLabels, TenantMetrics<'a>)>> {
    let limits = lookup::read_managed_networks(ctx)?;
    let drops_by_uplink = connection_rate_limit::read_drops_by_uplink().unwrap_or_default();
    let mut targets_by_tenant: HashMap<&TenantName, BTreeSet<&Target>> = HashMap::new();
    for (_, ListedAttachment { record, .. }) in attachments {
        if let Some(tenant) = &record.tenant {
            targets_by_tenant.entry(tenant).or_default().insert(&record.owner.target);
        }
    }

    let tenants = managed_networks.tenants().into_iter().map(|name| {
        let router = open_router_netns(ctx, name).ok().flatten();
        // A router that is absent because this host does not need it must not look like a failure.
        let needs_router = router.is_some() || host_needs_tenant_router(ctx, name).unwrap_or(true);
        let has_router = needs_router.then_some(router.is_some());

        let uplink_name = managed_networks.tenant_uplink_name(name);
        let uplink_name = uplink_name.as_ref().map(|uplink| uplink.as_str());
        let mut host_interfaces = stats.host.iter().flat_map(|host| &host.interfaces);
        let uplink =
            host_interfaces.find(|interface| Some(interface.ifname.as_str()) == uplink_name);
        let rate_limited = uplink_name.and_then(|uplink| drops_by_uplink.get(uplink).copied());

        let metrics = TenantMetrics {
            rate_limited: rate_limited.unwrap_or(0),
            networks: managed_networks.networks_of_tenant(name).len(),
            containers: targets_by_tenant.get(name).map_or(0, BTreeSet::len),
            has_router,
            uplink,
            router_counters: router.as_ref().and_then(RouterConntrackCounters::read),
            max_connections: limits.max_connections(name),
            max_bytes_per_second: limits.rates.get(name).map(|rate| rate.0),
        };
        (MetricLabels::from_pairs(&[("tenant", name.as_str())]), metrics)
    });
    Ok(tenants.collect())
}

fn append_published_ports_gauge(
    attachments: &[(MetricLabels, &ListedAttachment)],
    text: &mut MetricsTextBuilder,
) {
    let ports = attachments.iter().flat_map(|(labels, attachment)| {
        attachment.record.publish.iter().map(move |port| {
            let address = port.address.map(|ip| ip.to_string());
            let mut labels = labels.with_label("address", &address.unwrap_or_default());
            labels.add("host_port", &port.host_port.to_string());
            labels.add("port", &port.container_port.to_string());
            labels.add("protocol", port.protocol.as_str());
            (labels, port.count)
        })
    });
    let ports: Vec<_> = ports.collect();

    if !ports.is_empty() {
        let help = "Ports of the host that lead to a container: 1, or the length of a range.";
        let name = "netpipe_published_ports";
        text.write_metric_family(MetricKind::Gauge, name, help, &ports, |count| Some(*count));
    }
}
