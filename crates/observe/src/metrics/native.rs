//! `netpipe_…`: attachments, addresses, leases, tunnels, the agent's work and the store.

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
    let parts = [
        append_attachment_and_tenant_metrics(ctx, stats, text),
        append_address_pool_metrics(ctx, text),
        append_tunnel_up_metric(ctx, text),
        super::fabric::probe_hosts_and_append_metrics(ctx, text),
        super::services::append_backend_and_drain_metrics(ctx, text),
    ];
    for error in parts.into_iter().filter_map(Result::err) {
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
    let all = list::read_attachment_link_states(ctx, ctx.registry()?.attachments()?.records)?;
    let mut states: BTreeMap<&str, u32> = [("active", 0)].into();
    for one in &all {
        *states.entry(one.record.state_label()).or_default() += 1;
    }
    let name = "netpipe_attachments";
    let help = "Recorded attachments of this host by state.";
    text.write_header(MetricKind::Gauge, name, help);
    for (state, count) in states {
        text.write_sample(name, &MetricLabels::from_pairs(&[("state", state)]), count);
    }
    let all: Vec<_> = all
        .iter()
        .map(|one| (attachment_labels(&one.record), one))
        .collect();
    let name = "netpipe_attachment_up";
    let help = "Whether the link of an attachment is in the kernel, up and has carrier.";
    text.write_metric_family(MetricKind::Gauge, name, help, &all, |one| {
        Some(u8::from(one.kernel == list::KernelLinkState::Up))
    });
    append_dhcp_lease_metrics(&all, text);
    tenants::append_metrics(ctx, stats, &all, text)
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
    all: &[(MetricLabels, &list::ListedAttachment)],
    text: &mut MetricsTextBuilder,
) {
    let name = "netpipe_lease_expires_seconds";
    let help = "When a DHCP lease ends unless it is renewed, in seconds since 1970.";
    text.write_header(MetricKind::Gauge, name, help);
    for (labels, one) in all {
        let leases = one.record.leasing.leases.iter();
        for lease in leases.filter(|lease| lease.seconds != INFINITE_LEASE_SECS) {
            let labels = labels.with_label("address", &lease.address.to_string());
            text.write_sample(name, &labels, lease.obtained + u64::from(lease.seconds));
        }
    }
}

fn append_address_pool_metrics(ctx: &Context, text: &mut MetricsTextBuilder) -> Result<()> {
    let mut all = Vec::new();
    let networks = network::list(ctx)?;
    // The copy has only this host's addresses.
    if ctx.records.is_offline()
        && !ctx
            .records
            .config()
            .cache
            .as_ref()
            .is_some_and(|cache| cache.has_initial_list())
    {
        return Ok(());
    }
    let taken: Vec<Vec<IpAddr>> = ctx.records.with_allocated_addresses(|all| {
        let taken = networks
            .iter()
            .map(|(name, _)| all.used_addresses(name).collect());
        taken.collect()
    })?;
    for ((name, spec), mut taken) in networks.into_iter().zip(taken) {
        taken.extend(ip_and_mac_in_use::list_host_and_gateway_ips(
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
                let room = (
                    count_free_addresses(&spec, &[], is_v4),
                    count_free_addresses(&spec, &taken, is_v4),
                );
                all.push((labels, room));
            }
        }
    }
    let name = "netpipe_network_addresses";
    let help = "Addresses that a network has for containers.";
    text.write_metric_family(MetricKind::Gauge, name, help, &all, |(size, _)| Some(*size));
    let name = "netpipe_network_addresses_free";
    let help = "Those that nobody has yet.";
    text.write_metric_family(MetricKind::Gauge, name, help, &all, |(_, free)| Some(*free));
    Ok(())
}

/// The number of free addresses of one family in a network. It is a float because IPv6 counts
/// overflow an integer.
fn count_free_addresses(spec: &NetworkSpec, taken: &[IpAddr], is_v4: bool) -> f64 {
    let given = allocatable_ranges(spec, is_v4);
    let excluded = spec.exclude.iter();
    let excluded = excluded.filter(|range| range.first.is_ipv4() == is_v4);
    let excluded = merge_overlapping_ranges(excluded.map(address_range_to_numeric));
    let size = |(first, last): NumericIpRange| {
        if first <= last {
            (last - first) as f64 + 1.0
        } else {
            0.0
        }
    };
    let all: f64 = given.iter().copied().map(size).sum();
    let common = |one: &NumericIpRange, other: &NumericIpRange| {
        size((one.0.max(other.0), one.1.min(other.1)))
    };
    let lost = given
        .iter()
        .flat_map(|one| excluded.iter().map(move |other| common(one, other)));
    let is_in =
        |all: &[NumericIpRange], ip: u128| all.iter().any(|one| (one.0..=one.1).contains(&ip));
    let used = taken.iter().chain(&spec.gateways);
    let used = used.filter(|ip| ip.is_ipv4() == is_v4);
    let mut used: Vec<u128> = used.map(|ip| ip_to_u128(*ip)).collect();
    used.sort_unstable();
    used.dedup();
    used.retain(|ip| is_in(&given, *ip) && !is_in(&excluded, *ip));
    (all - lost.sum::<f64>() - used.len() as f64).max(0.0)
}

/// The first and last address of a range, as numbers.
type NumericIpRange = (u128, u128);

/// The disjoint ranges from which a network allocates addresses.
fn allocatable_ranges(spec: &NetworkSpec, is_v4: bool) -> Vec<NumericIpRange> {
    let subnets = spec.subnets.iter();
    let subnets = subnets.filter(|subnet| subnet.is_ipv4() == is_v4);
    merge_overlapping_ranges(subnets.flat_map(|subnet| {
        let first = ip_to_u128(subnet.network());
        let last = ip_to_u128(subnet.broadcast());
        // Exclude IPv4's network and broadcast addresses.
        let whole = if is_v4 && subnet.prefix() < 31 {
            (first + 1, last - 1)
        } else {
            (first, last)
        };
        let ranges = spec.ranges.iter();
        let ranges = ranges.filter(|range| subnet.contains(range.first));
        let own: Vec<NumericIpRange> = ranges
            .map(address_range_to_numeric)
            .map(|(first, last)| (first.max(whole.0), last.min(whole.1)))
            .collect();
        if own.is_empty() { vec![whole] } else { own }
    }))
}

fn merge_overlapping_ranges(spans: impl Iterator<Item = NumericIpRange>) -> Vec<NumericIpRange> {
    let mut all: Vec<NumericIpRange> = spans.collect();
    all.sort_unstable();
    all.dedup_by(|next, before| {
        let meets = next.0 <= before.1;
        if meets {
            before.1 = before.1.max(next.1);
        }
        meets
    });
    all
}

fn ip_to_u128(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}

fn address_range_to_numeric(range: &AddressRange) -> NumericIpRange {
    (ip_to_u128(range.first), ip_to_u128(range.last))
}

fn append_tunnel_up_metric(ctx: &Context, text: &mut MetricsTextBuilder) -> Result<()> {
    let name = "netpipe_tunnel_up";
    let help = "Whether a recorded tunnel is in the kernel and up.";
    text.write_header(MetricKind::Gauge, name, help);
    for record in ctx.registry()?.tunnels()?.iter().filter(|it| !it.ovs) {
        let mut up = true;
        for own in record.per_link_records() {
            let link = links::find(&mut ctx.open_host_netlink()?, &own.name)?;
            up &= link.is_some_and(|link| link.up && link.alias == Some(own.owner_mark()));
        }
        text.write_sample(
            name,
            &MetricLabels::from_pairs(&[("tunnel", record.name.as_str())]),
            u8::from(up),
        );
    }
    Ok(())
}

type TrafficMetricDef = (&'static str, &'static str, fn(&OneWayTrafficStats) -> u64);

const TRAFFIC_METRICS: [TrafficMetricDef; 4] = [
    ("bytes", "Bytes", |traffic| traffic.bytes),
    ("packets", "Packets", |traffic| traffic.packets),
    (
        "dropped",
        "Packets that were dropped, of those",
        |traffic| traffic.dropped,
    ),
    ("errors", "Errors in what", |traffic| traffic.errors),
];

fn append_container_traffic_metrics(stats: &StatsReport, text: &mut MetricsTextBuilder) {
    let all = stats.containers.iter().flat_map(|container| {
        let own = container.interfaces.iter();
        own.map(|one: &InterfaceStats| {
            let part = |value: &Option<String>| value.clone().unwrap_or_default();
            let labels = MetricLabels::from_pairs(&[
                ("target", &container.target),
                ("ifname", &one.ifname),
                ("link", &part(&one.link)),
                ("vlan", &part(&one.vlan)),
                ("network", &part(&one.network)),
                ("tenant", &part(&one.tenant)),
            ]);
            (labels, one)
        })
    });
    let all: Vec<_> = all.collect();
    for (unit, what, count) in TRAFFIC_METRICS {
        let name = format!("netpipe_interface_received_{unit}_total");
        let help = format!("{what} that a container's interface received.");
        text.write_metric_family(MetricKind::Counter, &name, &help, &all, |one| {
            Some(count(&one.received))
        });
        let name = format!("netpipe_interface_sent_{unit}_total");
        let help = format!("{what} that a container's interface sent.");
        text.write_metric_family(MetricKind::Counter, &name, &help, &all, |one| {
            Some(count(&one.sent))
        });
    }
}

fn append_container_cpu_and_memory(stats: &StatsReport, text: &mut MetricsTextBuilder) {
    let all = stats.containers.iter().filter_map(|one| {
        let labels = MetricLabels::from_pairs(&[("target", &one.target), ("image", &one.image)]);
        Some((labels, one.usage?))
    });
    let all: Vec<_> = all.collect();
    let name = "netpipe_container_cpu_seconds_total";
    let help = "Processor time of a container.";
    text.write_metric_family(MetricKind::Counter, name, help, &all, |used| {
        Some(used.cpu_seconds)
    });
    let name = "netpipe_container_memory_bytes";
    let help = "Memory of a container, without what the kernel can drop at once.";
    text.write_metric_family(MetricKind::Gauge, name, help, &all, |used| {
        Some(used.memory_bytes)
    });
}

/// The agent's event counts since its start, if it is running.
fn append_agent_metrics(ctx: &Context, text: &mut MetricsTextBuilder) {
    let status = agent::query_status(&ctx.state_dir).ok();
    let name = "netpipe_agent_up";
    text.write_gauge(name, "Whether the agent runs.", u8::from(status.is_some()));
    let Some(status) = status else { return };
    let help = "Things that differ from their records, and that the agent cannot repair.";
    text.write_gauge("netpipe_agent_problems", help, status.problems.len());
    let help = "Pauses of the agent's repairs that are in force.";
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
    text.write_gauge(
        name,
        "Whether the store with the records answers.",
        u8::from(is_up),
    );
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
