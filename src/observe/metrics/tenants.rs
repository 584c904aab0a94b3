//! `netpipe_tenant_…` and published ports.

use std::collections::{BTreeSet, HashMap};

use crate::error::Result;
use crate::observe::list::Listed;
use crate::observe::served::Served;
use crate::observe::stats::{Interface, Stats, Traffic};
use crate::ops::Context;
use crate::ops::router::lookup::{needs_router, open_router};
use crate::spec::{Target, TenantName};
use crate::sys::firewall;
use netpipe_store::prometheus::{Kind, Labels, Text};

struct Tenant<'a> {
    networks: usize,
    containers: usize,
    /// None if the host needs none.
    has_router: Option<bool>,
    /// The host's end of the way out.
    uplink: Option<&'a Interface>,
    dropped: Option<u64>,
}

/// Writes nothing on a host without tenants and ports.
pub(super) fn write(
    ctx: &Context,
    stats: &Stats,
    attachments: &[(Labels, &Listed)],
    text: &mut Text,
) -> Result<()> {
    ports(attachments, text);
    let all = read(ctx, stats, attachments)?;
    if all.is_empty() {
        return Ok(());
    }
    let mut gauge = |name: &str, help: &str, value: fn(&Tenant<'_>) -> usize| {
        text.each((Kind::Gauge, name, help), &all, |one| Some(value(one)));
    };
    let help = "Networks of a tenant.";
    gauge("netpipe_tenant_networks", help, |one| one.networks);
    let help = "Containers of this host in a tenant's networks.";
    gauge("netpipe_tenant_containers", help, |one| one.containers);
    let help = "Whether a tenant's router is on this host.";
    text.each(
        (Kind::Gauge, "netpipe_tenant_router_up", help),
        &all,
        |one| one.has_router.map(u8::from),
    );
    let name = "netpipe_tenant_dropped_packets_total";
    let help = "Packets that the rules in a tenant's router have dropped.";
    text.each((Kind::Counter, name, help), &all, |one| one.dropped);
    type Way = fn(&Interface) -> Traffic;
    // The host's end receives what the tenant sends.
    let ways: [(_, _, Way); 2] = [
        ("received", "from", |end| end.sent),
        ("sent", "to", |end| end.received),
    ];
    for (verb, direction, traffic) in ways {
        for (unit, is_bytes) in [("bytes", true), ("packets", false)] {
            let name = format!("netpipe_tenant_{verb}_{unit}_total");
            let help = format!("The {unit} that a tenant {verb} {direction} the outside.");
            text.each((Kind::Counter, &name, &help), &all, |one| {
                let all = traffic(one.uplink?);
                Some(if is_bytes { all.bytes } else { all.packets })
            });
        }
    }
    Ok(())
}

fn read<'a>(
    ctx: &Context,
    stats: &'a Stats,
    attachments: &[(Labels, &Listed)],
) -> Result<Vec<(Labels, Tenant<'a>)>> {
    let served = Served::read(ctx)?;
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
        let rules = router.and_then(|router| router.run(firewall::stopping).ok()?.ok());
        let uplink = served.uplink(name).and_then(|uplink| {
            let mut all = stats.host.as_ref()?.interfaces.iter();
            all.find(|one| one.ifname == uplink.as_str())
        });
        let tenant = Tenant {
            networks: served.of(name).len(),
            containers: targets.get(name).map_or(0, BTreeSet::len),
            has_router,
            uplink,
            dropped: rules.map(|rules| rules.iter().map(|rule| rule.packets).sum()),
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
        let metric = (Kind::Gauge, "netpipe_published_ports", help);
        text.each(metric, &all, |count| Some(*count));
    }
}
