//! The `netpipe_…` metrics: attachments, addresses, leases, tunnels, the agent and the store.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;

use super::tenants;
use crate::list;
use crate::stats::{InterfaceStats, OneWayTrafficStats, StatsReport};
use netpipe_base::Result;
use netpipe_context::{Context, agent, links};
use netpipe_host::address::ip_and_mac_in_use;
use netpipe_registry::lease::INFINITE_LEASE_SECS;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AddressRange, NetworkSpec, TenantName};
use netpipe_store::local::STORE_FILE_NAME;
use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};
use netpipe_tenants::ipam::network;

pub(super) fn append_all_netpipe_metrics(
    ctx: &Context,
    stats: &StatsReport,
    text: &mut MetricsTextBuilder,
) {
    let version = MetricLabels::from_pairs(&[("version", env!("CARGO_PKG_VERSION"))]);
    text.write_labelled_gauge("netpipe_build_info", "The version of netpipe.", &version, 1);

    let results = [
        append_attachment_and_tenant_metrics(ctx, stats, text),
        append_address_pool_metrics(ctx, text),
        append_tunnel_up_metric(ctx, text),
        super::fabric::probe_hosts_and_append_metrics(ctx, text),
        super::services::append_backend_and_drain_metrics(ctx, text),
    ];
    for error in results.into_iter().filter_map(Result::err) {
        ctx.warn(error.to_string());
    }

    append_container_traffic_metrics(stats, text);
    append_container_cpu_and_memory(stats, text);
    append_agent_metrics(ctx, text);
    append_store_metrics(ctx, text);
}

fn append_attachment_and_tenant_metrics(
    ctx: &Context,
    stats: &StatsReport,
    text: &mut MetricsTextBuilder,
) -> Result<()> {
    let attachments =
        list::read_attachment_link_states(ctx, ctx.registry()?.attachments()?.records)?;
    let mut counts_by_state: BTreeMap<&str, u32> = [("active", 0)].into();
    for attachment in &attachments {
        *counts_by_state
            .entry(attachment.record.state_label())
            .or_default() += 1;
    }

    let name = "netpipe_attachments";
    let help = "Recorded attachments of this host by state.";
    text.write_header(MetricKind::Gauge, name, help);
    for (state, count) in counts_by_state {
        text.write_sample(name, &MetricLabels::from_pairs(&[("state", state)]), count);
    }

    let labelled: Vec<_> = attachments
        .iter()
        .map(|attachment| (attachment_labels(&attachment.record), attachment))
        .collect();
    let name = "netpipe_attachment_up";
    let help = "Whether the link of an attachment is in the kernel, up and has carrier.";
    text.write_metric_family(MetricKind::Gauge, name, help, &labelled, |attachment| {
        Some(u8::from(attachment.kernel == list::KernelLinkState::Up))
    });

    append_dhcp_lease_metrics(&labelled, text);
    tenants::append_metrics(ctx, stats, &labelled, text)
}

fn attachment_labels(record: &AttachmentRecord) -> MetricLabels {
    let vlan = record.vlan.as_ref().map(ToString::to_string);
    let network = record.network.as_ref().map(ToString::to_string);
    let tenant = record.tenant.as_ref().map(ToString::to_string);
    MetricLabels::from_pairs(&[
        ("target", &record.owner.target.to_string()),
        ("ifname", record.owner.ifname.as_str()),
        ("link", &list::attach_point_name(record)),
        ("vlan", &vlan.unwrap_or_default()),
        ("network", &network.unwrap_or_default()),
        ("tenant", &tenant.unwrap_or_default()),
    ])
}

fn append_dhcp_lease_metrics(
    attachments: &[(MetricLabels, &list::ListedAttachment)],
    text: &mut MetricsTextBuilder,
) {
    let name = "netpipe_lease_expires_seconds";
    let help = "Expiry time of a DHCP lease, in seconds since the Unix epoch.";
    text.write_header(MetricKind::Gauge, name, help);
    for (labels, attachment) in attachments {
        let leases = attachment.record.leasing.leases.iter();
        for lease in leases.filter(|lease| lease.seconds != INFINITE_LEASE_SECS) {
            let labels = labels.with_label("address", &lease.address.to_string());
            text.write_sample(name, &labels, lease.obtained + u64::from(lease.seconds));
        }
    }
}

/// Appends the total and the free number of addresses of each network, by address family.
fn append_address_pool_metrics(ctx: &Context, text: &mut MetricsTextBuilder) -> Result<()> {
    let mut pools = Vec::new();
    let networks = network::list(ctx)?;
    // Skip these metrics while the store is unreachable and no cache has its records: the local
    // copy of the records has only this host's addresses.
    let cache = ctx.records.config().cache.as_ref();
    if ctx.records.is_offline() && !cache.is_some_and(|cache| cache.has_initial_list()) {
        return Ok(());
    }

    let used_ips: Vec<Vec<IpAddr>> = ctx.records.with_allocated_addresses(|allocations| {
        networks
            .iter()
            .map(|(name, _)| allocations.used_addresses(name).collect())
            .collect()
    })?;

    for ((name, spec), mut used_ips) in networks.into_iter().zip(used_ips) {
        used_ips.extend(ip_and_mac_in_use::list_host_and_gateway_ips(
            ctx,
            &mut ctx.open_host_netlink()?,
        )?);
        for (family, is_v4) in [("ipv4", true), ("ipv6", false)] {
            if spec.subnets.iter().any(|subnet| subnet.is_ipv4() == is_v4) {
                let tenant = spec.tenant.as_ref().map_or("", TenantName::as_str);
                let labels = MetricLabels::from_pairs(&[
                    ("network", name.as_str()),
                    ("family", family),
                    ("tenant", tenant),
                ]);
                let counts = (
                    count_free_addresses(&spec, &[], is_v4),
                    count_free_addresses(&spec, &used_ips, is_v4),
                );
                pools.push((labels, counts));
            }
        }
    }

    let name = "netpipe_network_addresses";
    let help = "Number of addresses that a network has for containers.";
    text.write_metric_family(MetricKind::Gauge, name, help, &pools, |(size, _)| {
        Some(*size)
    });
    let name = "netpipe_network_addresses_free";
    let help = "Number of a network's addresses that are still free.";
    text.write_metric_family(MetricKind::Gauge, name, help, &pools, |(_, free)| {
        Some(*free)
    });
    Ok(())
}

/// Counts the addresses of one family that a network can still allocate: those in its allocatable
/// ranges that are not excluded, not a gateway and not in `used_ips`. The result is a float,
/// because the count for IPv6 can overflow an integer.
fn count_free_addresses(spec: &NetworkSpec, used_ips: &[IpAddr], is_v4: bool) -> f64 {
    let allocatable = allocatable_ranges(spec, is_v4);
    let excluded = merge_overlapping_ranges(
        spec.exclude
            .iter()
            .filter(|range| range.first.is_ipv4() == is_v4)
            .map(address_range_to_numeric),
    );

    // Start at 0.0: the sum of no floats is -0.0, which would be printed as "-0".
    let total = allocatable
        .iter()
        .fold(0.0, |sum, range| sum + range.size());
    let mut excluded_count = 0.0;
    for range in &allocatable {
        for exclusion in &excluded {
            excluded_count += range.intersect(exclusion).size();
        }
    }

    // Count each used address once, and only if it could be allocated.
    let contains = |ranges: &[NumericIpRange], ip: u128| {
        ranges
            .iter()
            .any(|range| (range.first..=range.last).contains(&ip))
    };
    let mut used: Vec<u128> = used_ips
        .iter()
        .chain(&spec.gateways)
        .filter(|ip| ip.is_ipv4() == is_v4)
        .map(|ip| ip_to_u128(*ip))
        .collect();
    used.sort_unstable();
    used.dedup();
    used.retain(|ip| contains(&allocatable, *ip) && !contains(&excluded, *ip));

    (total - excluded_count - used.len() as f64).max(0.0)
}

/// The first and last address of a range, as numbers. The range is empty if `first > last`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct NumericIpRange {
    first: u128,
    last: u128,
}

impl NumericIpRange {
    fn size(&self) -> f64 {
        if self.first <= self.last {
            (self.last - self.first) as f64 + 1.0
        } else {
            0.0
        }
    }

    fn intersect(&self, other: &Self) -> Self {
        Self {
            first: self.first.max(other.first),
            last: self.last.min(other.last),
        }
    }
}

/// Returns the disjoint ranges from which a network allocates addresses: each subnet's configured
/// ranges, or the whole subnet if it has none.
fn allocatable_ranges(spec: &NetworkSpec, is_v4: bool) -> Vec<NumericIpRange> {
    let subnets = spec
        .subnets
        .iter()
        .filter(|subnet| subnet.is_ipv4() == is_v4);
    merge_overlapping_ranges(subnets.flat_map(|subnet| {
        let first = ip_to_u128(subnet.network());
        let last = ip_to_u128(subnet.broadcast());
        // Exclude IPv4's network and broadcast addresses, which a /31 or /32 does not have.
        let usable = if is_v4 && subnet.prefix() < 31 {
            NumericIpRange {
                first: first + 1,
                last: last - 1,
            }
        } else {
            NumericIpRange { first, last }
        };

        let ranges: Vec<NumericIpRange> = spec
            .ranges
            .iter()
            .filter(|range| subnet.contains(range.first))
            .map(address_range_to_numeric)
            .map(|range| range.intersect(&usable))
            .collect();
        if ranges.is_empty() {
            vec![usable]
        } else {
            ranges
        }
    }))
}

fn merge_overlapping_ranges(spans: impl Iterator<Item = NumericIpRange>) -> Vec<NumericIpRange> {
    let mut ranges: Vec<NumericIpRange> = spans.collect();
    ranges.sort_unstable();

    let mut merged: Vec<NumericIpRange> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(previous) if range.first <= previous.last => {
                previous.last = previous.last.max(range.last);
            }
            _ => merged.push(range),
        }
    }
    merged
}

fn ip_to_u128(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}

fn address_range_to_numeric(range: &AddressRange) -> NumericIpRange {
    NumericIpRange {
        first: ip_to_u128(range.first),
        last: ip_to_u128(range.last),
    }
}

fn append_tunnel_up_metric(ctx: &Context, text: &mut MetricsTextBuilder) -> Result<()> {
    let name = "netpipe_tunnel_up";
    let help = "Whether a recorded tunnel is in the kernel and up.";
    text.write_header(MetricKind::Gauge, name, help);

    for record in ctx
        .registry()?
        .tunnels()?
        .iter()
        .filter(|record| !record.ovs)
    {
        // A tunnel can consist of several links, and is up only if all of them are.
        let mut up = true;
        for link_record in record.per_link_records() {
            let link = links::find(&mut ctx.open_host_netlink()?, &link_record.name)?;
            let is_link_up =
                link.is_some_and(|link| link.up && link.alias == Some(link_record.owner_mark()));
            if !is_link_up {
                up = false;
            }
        }
        text.write_sample(
            name,
            &MetricLabels::from_pairs(&[("tunnel", record.name.as_str())]),
            u8::from(up),
        );
    }
    Ok(())
}

/// A metric's unit, the start of its help text, and a function that extracts its value.
type TrafficMetricDef = (&'static str, &'static str, fn(&OneWayTrafficStats) -> u64);

const TRAFFIC_METRICS: [TrafficMetricDef; 4] = [
    ("bytes", "Bytes", |traffic| traffic.bytes),
    ("packets", "Packets", |traffic| traffic.packets),
    ("dropped", "Dropped packets among those", |traffic| {
        traffic.dropped
    }),
    ("errors", "Errors in the packets", |traffic| traffic.errors),
];

fn append_container_traffic_metrics(stats: &StatsReport, text: &mut MetricsTextBuilder) {
    let or_empty = |value: &Option<String>| value.clone().unwrap_or_default();
    let mut interfaces: Vec<(MetricLabels, &InterfaceStats)> = Vec::new();
    for container in &stats.containers {
        for interface in &container.interfaces {
            let labels = MetricLabels::from_pairs(&[
                ("target", &container.target),
                ("ifname", &interface.ifname),
                ("link", &or_empty(&interface.link)),
                ("vlan", &or_empty(&interface.vlan)),
                ("network", &or_empty(&interface.network)),
                ("tenant", &or_empty(&interface.tenant)),
            ]);
            interfaces.push((labels, interface));
        }
    }

    for (unit, subject, count) in TRAFFIC_METRICS {
        let name = format!("netpipe_interface_received_{unit}_total");
        let help = format!("{subject} that a container's interface received.");
        text.write_metric_family(
            MetricKind::Counter,
            &name,
            &help,
            &interfaces,
            |interface| Some(count(&interface.received)),
        );
        let name = format!("netpipe_interface_sent_{unit}_total");
        let help = format!("{subject} that a container's interface sent.");
        text.write_metric_family(
            MetricKind::Counter,
            &name,
            &help,
            &interfaces,
            |interface| Some(count(&interface.sent)),
        );
    }
}

fn append_container_cpu_and_memory(stats: &StatsReport, text: &mut MetricsTextBuilder) {
    let containers = stats.containers.iter().filter_map(|container| {
        let labels =
            MetricLabels::from_pairs(&[("target", &container.target), ("image", &container.image)]);
        Some((labels, container.usage?))
    });
    let containers: Vec<_> = containers.collect();

    let name = "netpipe_container_cpu_seconds_total";
    let help = "Processor time of a container.";
    text.write_metric_family(MetricKind::Counter, name, help, &containers, |usage| {
        Some(usage.cpu_seconds)
    });
    let name = "netpipe_container_memory_bytes";
    let help = "Memory usage of a container, without reclaimable cache.";
    text.write_metric_family(MetricKind::Gauge, name, help, &containers, |usage| {
        Some(usage.memory_bytes)
    });
}

/// Appends whether the agent is running and, if so, its problems, pauses and event counts.
fn append_agent_metrics(ctx: &Context, text: &mut MetricsTextBuilder) {
    let status = agent::query_status(&ctx.state_dir).ok();
    let name = "netpipe_agent_up";
    text.write_gauge(
        name,
        "Whether the agent is running.",
        u8::from(status.is_some()),
    );

    let Some(status) = status else { return };
    let help = "Number of objects that differ from their records and that the agent cannot repair.";
    text.write_gauge("netpipe_agent_problems", help, status.problems.len());
    let help = "Number of active pauses of the agent's repairs.";
    text.write_gauge("netpipe_agent_pauses", help, status.paused.len());

    let name = "netpipe_agent_events_total";
    let help = "Events of the agent: links repaired, failures and more.";
    text.write_header(MetricKind::Counter, name, help);
    for (event, count) in &status.events {
        text.write_sample(name, &MetricLabels::from_pairs(&[("event", event)]), count);
    }
}

fn append_store_metrics(ctx: &Context, text: &mut MetricsTextBuilder) {
    let is_up = ctx.registry().is_ok() && !ctx.records.is_offline();
    let name = "netpipe_store_up";
    text.write_gauge(name, "Whether the store is reachable.", u8::from(is_up));
    if let Ok(file) = fs::metadata(ctx.state_dir.join(STORE_FILE_NAME)) {
        let name = "netpipe_store_bytes";
        text.write_gauge(name, "Size of this host's own store.", file.len());
    }
}

#[cfg(test)]
mod tests {
    use super::count_free_addresses;
    use netpipe_spec::NetworkSpec;

    #[test]
    fn what_is_left_is_counted() {
        let range = |text: &str| text.parse().unwrap();
        let mut spec = NetworkSpec {
            subnets: vec!["10.0.0.0/24".parse().unwrap()],
            gateways: vec!["10.0.0.1".parse().unwrap()],
            ..NetworkSpec::default()
        };
        let taken = ["10.0.0.5".parse().unwrap(), "10.0.0.1".parse().unwrap()];

        assert_eq!(count_free_addresses(&spec, &[], true).to_string(), "253");
        assert_eq!(
            count_free_addresses(&spec, &taken[..1], true).to_string(),
            "252"
        );

        spec.ranges = vec![range("10.0.0.10-10.0.0.19")];
        spec.exclude = vec![range("10.0.0.12")];
        assert_eq!(count_free_addresses(&spec, &taken, true).to_string(), "9");

        // Overlapping ranges count an address once; a subnet without a range counts in full.
        spec.ranges.push(range("10.0.0.15-10.0.0.24"));
        spec.subnets.push("10.0.1.0/24".parse().unwrap());
        assert_eq!(count_free_addresses(&spec, &taken, true).to_string(), "268");

        spec = NetworkSpec {
            subnets: vec!["fd00::/64".parse().unwrap()],
            ..NetworkSpec::default()
        };
        assert!(count_free_addresses(&spec, &[], false) > 1e19);
        assert_eq!(count_free_addresses(&spec, &[], true).to_string(), "0");
    }
}
