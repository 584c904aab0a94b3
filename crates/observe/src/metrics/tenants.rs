//! `netpipe_tenant_…` and published ports.

use std::collections::{BTreeSet, HashMap};

use super::access;
use crate::connections::Counts;
use crate::list::Listed;
use crate::served::Served;
use crate::stats::{Interface, Stats, Traffic};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::{Target, TenantName};
use netpipe_store::prometheus::{Kind, Labels, Text};
use netpipe_sys::conntrack;
use netpipe_tenants::lookup::{self, needs_router, open_router};
use netpipe_tenants::rate;

struct Tenant<'a> {
    networks: usize,
    containers: usize,
    /// None if the host needs none.
    has_router: Option<bool>,
    /// The host's end of the way out.
    uplink: Option<&'a Interface>,
    counts: Option<Counts>,
    max_connections: u32,
    /// The connections that the host has dropped for their rate.
    too_fast: u64,
}

/// Writes nothing on a host without tenants and ports.
pub(super) fn write(
    ctx: &Context,
    stats: &Stats,
    attachments: &[(Labels, &Listed)],
    text: &mut Text,
) -> Result<()> {
    ports(attachments, text);
    let served = Served::read(ctx)?;
    access::write(ctx, &served, attachments, text);
    let all = read(ctx, &served, stats, attachments)?;
    if all.is_empty() {
        return Ok(());
    }
    let mut gauge = |name: &str, help: &str, value: fn(&Tenant<'_>) -> usize| {
        text.each(Kind::Gauge, name, help, &all, |one| Some(value(one)));
    };
    let help = "Networks of a tenant.";
    gauge("netpipe_tenant_networks", help, |one| one.networks);
    let help = "Containers of this host in a tenant's networks.";
    gauge("netpipe_tenant_containers", help, |one| one.containers);
    let help = "Whether a tenant's router is on this host.";
    let name = "netpipe_tenant_router_up";
    text.each(Kind::Gauge, name, help, &all, |one| {
        one.has_router.map(u8::from)
    });
    let name = "netpipe_tenant_dropped_packets_total";
    let help = "Packets that the rules in a tenant's router have dropped.";
    text.each(Kind::Counter, name, help, &all, |one| {
        Some(one.counts.as_ref()?.dropped)
    });
    connections(&all, text);
    type Way = fn(&Interface) -> Traffic;
    // The host's end receives what the tenant sends.
    let ways: [(_, _, Way); 2] = [
        ("received", "from", |end| end.sent),
        ("sent", "to", |end| end.received),
    ];
    for (verb, direction, traffic) in ways {
        for (unit, is_bytes) in [("bytes", true), ("packets", false)] {
            let name = format!("netpipe_tenant_{verb}_{unit}_total");
            let help = format!("The {unit} that a tenant {verb} {direction} external networks.");
            text.each(Kind::Counter, &name, &help, &all, |one| {
                let all = traffic(one.uplink?);
                Some(if is_bytes { all.bytes } else { all.packets })
            });
        }
    }
    Ok(())
}

fn connections(all: &[(Labels, Tenant<'_>)], text: &mut Text) {
    let name = "netpipe_tenant_tracked_connections";
    let help =
        "Connections that a tenant's router tracks, also closed ones and those within the tenant.";
    text.each(Kind::Gauge, name, help, all, |one| {
        Some(one.counts.as_ref()?.usage?.entries)
    });
    let name = "netpipe_tenant_max_connections";
    let help = "The limit on a tenant's open connections from this host to external networks.";
    text.each(Kind::Gauge, name, help, all, |one| {
        Some(one.max_connections)
    });
    let name = "netpipe_tenant_refused_connections_total";
    let help = "Attempts to connect that this limit has dropped.";
    text.each(Kind::Counter, name, help, all, |one| {
        Some(one.counts.as_ref()?.refused + one.too_fast)
    });
    if let Some(usage) = conntrack::usage() {
        let help = "Connections that the host tracks.";
        text.gauge("netpipe_conntrack_entries", help, usage.entries);
        let help =
            "The size of the host's conntrack table; when it is full, new connections are dropped.";
        text.gauge("netpipe_conntrack_entries_limit", help, usage.size);
    }
}

fn read<'a>(
    ctx: &Context,
    served: &Served,
    stats: &'a Stats,
    attachments: &[(Labels, &Listed)],
) -> Result<Vec<(Labels, Tenant<'a>)>> {
    let (limits, too_fast) = (lookup::networks(ctx)?, rate::refused().unwrap_or_default());
    let mut targets: HashMap<&TenantName, BTreeSet<&Target>> = HashMap::new();
    for (_, Listed { record, .. }) in attachments {
        if let Some(tenant) = &record.tenant {
            targets
                .entry(tenant)
                .or_default()
                .insert(&record.owner.target);
        }
    }
    let all = served.tenants().into_iter().map(|name| {
        let router = open_router(ctx, name).ok().flatten();
        let is_due = router.is_some() || needs_router(ctx, name).unwrap_or(true);
        let has_router = is_due.then_some(router.is_some());
        let uplink = served.uplink(name).and_then(|uplink| {
            let mut all = stats.host.as_ref()?.interfaces.iter();
            all.find(|one| one.ifname == uplink.as_str())
        });
        let tenant = Tenant {
            too_fast: served
                .uplink(name)
                .and_then(|it| too_fast.get(it.as_str()).copied())
                .unwrap_or(0),
            networks: served.of(name).len(),
            containers: targets.get(name).map_or(0, BTreeSet::len),
            has_router,
            uplink,
            counts: router.as_ref().and_then(Counts::of),
            max_connections: limits.max_connections(name),
        };
        (Labels::of(&[("tenant", name.as_str())]), tenant)
    });
    Ok(all.collect())
}

fn ports(attachments: &[(Labels, &Listed)], text: &mut Text) {
    let all = attachments.iter().flat_map(|(labels, one)| {
        one.record.publish.iter().map(move |port| {
            let address = port.address.map(|ip| ip.to_string());
            let mut labels = labels.with("address", &address.unwrap_or_default());
            labels.add("host_port", &port.host.to_string());
            labels.add("port", &port.port.to_string());
            labels.add("protocol", port.protocol.word());
            (labels, port.count)
        })
    });
    let all: Vec<_> = all.collect();
    if !all.is_empty() {
        let help = "Ports of the host that lead to a container: 1, or the length of a range.";
        let name = "netpipe_published_ports";
        text.each(Kind::Gauge, name, help, &all, |count| Some(*count));
    }
}
