//! netpipe's own metrics, named `netpipe_…`, as opposed to those that imitate cAdvisor.
//!
//! Metrics matter most while something is broken. A group that cannot be read therefore causes only
//! a warning, and the other groups are still written.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;

use super::address_pools::count_free_addresses;
use super::tenants;
use crate::list;
use crate::stats::{InterfaceStats, OneWayTrafficStats, StatsReport};
use netpipe_base::Result;
use netpipe_context::{Context, agent, links};
use netpipe_host::address::ip_and_mac_in_use;
use netpipe_registry::lease::INFINITE_LEASE_SECS;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkName, NetworkSpec, TenantName};
use netpipe_store::local::STORE_FILE_NAME;
use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};
use netpipe_sys::firewall::IpFamily;
use netpipe_tenants::ipam::network;

/// Appends the `netpipe_…` metrics to `text`, except those of `render_finding_metrics`. `stats` has
/// the containers' usage and traffic, which the caller has already measured.
pub(super) fn append_all_netpipe_metrics(
    ctx: &Context,
    stats: &StatsReport,
    text: &mut MetricsTextBuilder,
) {
    let version_labels = MetricLabels::from_pairs(&[("version", env!("CARGO_PKG_VERSION"))]);
    text.write_labelled_gauge("netpipe_build_info", "The version of netpipe.", &version_labels, 1);

    // These groups can fail. All of them run, and their errors become warnings afterwards.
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
    // The count of `active` attachments is reported even if it is zero.
    let mut counts_by_state: BTreeMap<&str, u32> = [("active", 0)].into();
    for attachment in &attachments {
        *counts_by_state.entry(attachment.record.state_label()).or_default() += 1;
    }

    let name = "netpipe_attachments";
    let help = "Recorded attachments of this host by state.";
    text.write_header(MetricKind::Gauge, name, help);
    for (state, count) in counts_by_state {
        text.write_sample(name, &MetricLabels::from_pairs(&[("state", state)]), count);
    }

    let labelled_attachments: Vec<_> = attachments
        .iter()
        .map(|attachment| (attachment_labels(&attachment.record), attachment))
        .collect();
    let name = "netpipe_attachment_up";
    let help = "Whether the link of an attachment is in the kernel, up and has carrier.";
    text.write_metric_family(MetricKind::Gauge, name, help, &labelled_attachments, |attachment| {
        Some(u8::from(attachment.kernel == list::KernelLinkState::Up))
    });

    append_dhcp_lease_metrics(&labelled_attachments, text);
    tenants::append_metrics(ctx, stats, &labelled_attachments, text)
}

/// Returns the labels that identify an attachment. A label that does not apply has an empty value.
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
        // A lease that never expires gets no sample.
        for lease in leases.filter(|lease| lease.seconds != INFINITE_LEASE_SECS) {
            let labels = labels.with_label("address", &lease.address.to_string());
            text.write_sample(name, &labels, lease.obtained + u64::from(lease.seconds));
        }
    }
}

/// The number of addresses of one family that a network has for containers.
struct AddressPool {
    size: f64,
    free: f64,
}

fn append_address_pool_metrics(ctx: &Context, text: &mut MetricsTextBuilder) -> Result<()> {
    let networks = network::list(ctx)?;
    // Without the other hosts' addresses, the count of free addresses would be too high, so none is
    // reported.
    if !has_ip_allocations_of_all_hosts(ctx) {
        return Ok(());
    }
    let mut used_ips_by_network = ctx.records.read_used_ips_via_callback(|allocations| {
        let mut by_network = BTreeMap::<NetworkName, Vec<IpAddr>>::new();
        for (name, _) in &networks {
            by_network.insert(name.clone(), allocations.used_addresses(name).collect());
        }
        by_network
    })?;

    let mut pools = Vec::new();
    for (name, spec) in &networks {
        let mut used_ips = used_ips_by_network.remove(name).unwrap_or_default();
        // The addresses of the host and of the gateways are not free either, although no container
        // has them.
        used_ips.extend(ip_and_mac_in_use::list_host_and_gateway_ips(
            ctx,
            &mut ctx.open_host_netlink()?,
        )?);
        pools.extend(count_address_pool_usage(name, spec, &used_ips));
    }

    let name = "netpipe_network_addresses";
    let help = "Number of addresses that a network has for containers.";
    text.write_metric_family(MetricKind::Gauge, name, help, &pools, |pool| Some(pool.size));
    let name = "netpipe_network_addresses_free";
    let help = "Number of a network's addresses that are still free.";
    text.write_metric_family(MetricKind::Gauge, name, help, &pools, |pool| Some(pool.free));
    Ok(())
}

/// Returns whether the store is reachable, or a cache has its records. Otherwise only the local copy
/// is available, which has just this host's addresses.
fn has_ip_allocations_of_all_hosts(ctx: &Context) -> bool {
    let cache = ctx.records.config().cache.as_ref();
    !ctx.records.is_offline() || cache.is_some_and(|cache| cache.has_finished_initial_load())
}

fn count_address_pool_usage(
    name: &NetworkName,
    spec: &NetworkSpec,
    used_ips: &[IpAddr],
) -> Vec<(MetricLabels, AddressPool)> {
    let tenant = spec.tenant.as_ref().map_or("", TenantName::as_str);
    let nothing_used = [];

    let mut pools = Vec::new();
    for (family_label, family) in [("ipv4", IpFamily::V4), ("ipv6", IpFamily::V6)] {
        if spec.subnets.iter().any(|subnet| IpFamily::from_ip(subnet.ip()) == family) {
            let labels = MetricLabels::from_pairs(&[
                ("network", name.as_str()),
                ("family", family_label),
                ("tenant", tenant),
            ]);
            let pool = AddressPool {
                size: count_free_addresses(spec, &nothing_used, family),
                free: count_free_addresses(spec, used_ips, family),
            };
            pools.push((labels, pool));
        }
    }
    pools
}

/// Appends whether each recorded tunnel is up. Tunnels in Open vSwitch are left out.
fn append_tunnel_up_metric(ctx: &Context, text: &mut MetricsTextBuilder) -> Result<()> {
    let name = "netpipe_tunnel_up";
    let help = "Whether a recorded tunnel is in the kernel and up.";
    text.write_header(MetricKind::Gauge, name, help);

    for record in ctx.registry()?.tunnels()?.iter().filter(|record| !record.ovs) {
        // A tunnel can consist of several links, and is up only if all of them are.
        let mut down_count = 0;
        for link_record in record.split_into_record_per_link() {
            let link = links::find(&mut ctx.open_host_netlink()?, &link_record.name)?;
            // The alias shows that the link is netpipe's own, and not another link with the same
            // name.
            let is_link_up =
                link.is_some_and(|link| link.up && link.alias == Some(link_record.owner_mark()));
            if !is_link_up {
                down_count += 1;
            }
        }
        text.write_sample(
            name,
            &MetricLabels::from_pairs(&[("tunnel", record.name.as_str())]),
            u8::from(down_count == 0),
        );
    }
    Ok(())
}

/// A metric's unit, the start of its help text, and a function that extracts its value. The help
/// text continues with "that a container's interface received" or "sent".
type TrafficMetricDef = (&'static str, &'static str, fn(&OneWayTrafficStats) -> u64);

const TRAFFIC_METRICS: [TrafficMetricDef; 4] = [
    ("bytes", "Bytes", |traffic| traffic.bytes),
    ("packets", "Packets", |traffic| traffic.packets),
    ("dropped", "Dropped packets among those", |traffic| traffic.dropped),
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

    for (unit, subject, read_counter) in TRAFFIC_METRICS {
        let name = format!("netpipe_interface_received_{unit}_total");
        let help = format!("{subject} that a container's interface received.");
        text.write_metric_family(MetricKind::Counter, &name, &help, &interfaces, |interface| {
            Some(read_counter(&interface.received))
        });
        let name = format!("netpipe_interface_sent_{unit}_total");
        let help = format!("{subject} that a container's interface sent.");
        text.write_metric_family(MetricKind::Counter, &name, &help, &interfaces, |interface| {
            Some(read_counter(&interface.sent))
        });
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

fn append_agent_metrics(ctx: &Context, text: &mut MetricsTextBuilder) {
    let status = agent::query_status(&ctx.state_dir).ok();
    let name = "netpipe_agent_up";
    text.write_gauge(name, "Whether the agent is running.", u8::from(status.is_some()));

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
    // `STORE_FILE_NAME` exists on a host that keeps the store in its own state directory.
    if let Ok(file) = fs::metadata(ctx.state_dir.join(STORE_FILE_NAME)) {
        let name = "netpipe_store_bytes";
        text.write_gauge(name, "Size of this host's own store.", file.len());
    }
}
