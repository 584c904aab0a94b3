//! `netpipe_…`: attachments, addresses, leases, tunnels, the agent's work and the store.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;

use super::tenants;
use crate::list;
use crate::stats::{Interface, Stats, Traffic};
use netpipe_base::Result;
use netpipe_context::{Context, agent, links};
use netpipe_host::address::occupied;
use netpipe_registry::lease::FOREVER;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AddressRange, NetworkSpec, TenantName};
use netpipe_store::local::FILE_NAME;
use netpipe_store::prometheus::{Kind, Labels, Text};
use netpipe_tenants::ipam::network;

pub(super) fn write(ctx: &Context, stats: &Stats, text: &mut Text) {
    let version = Labels::of(&[("version", env!("CARGO_PKG_VERSION"))]);
    text.labelled_gauge("netpipe_build_info", "The version of netpipe.", &version, 1);
    let parts = [
        attachments(ctx, stats, text),
        networks(ctx, text),
        tunnels(ctx, text),
        super::fabric::write(ctx, text),
        super::services::write(ctx, text),
    ];
    for error in parts.into_iter().filter_map(Result::err) {
        ctx.warn(error.to_string());
    }
    interfaces(stats, text);
    containers(stats, text);
    events(ctx, text);
    store(ctx, text);
}

fn attachments(ctx: &Context, stats: &Stats, text: &mut Text) -> Result<()> {
    let all = list::compared(ctx, ctx.registry()?.attachments()?.records)?;
    let mut states: BTreeMap<&str, u32> = [("active", 0)].into();
    for one in &all {
        *states.entry(one.record.state_word()).or_default() += 1;
    }
    let name = "netpipe_attachments";
    let help = "Recorded attachments of this host by state.";
    text.metric(Kind::Gauge, name, help);
    for (state, count) in states {
        text.sample(name, &Labels::of(&[("state", state)]), count);
    }
    let all: Vec<_> = all.iter().map(|one| (labels(&one.record), one)).collect();
    let name = "netpipe_attachment_up";
    let help = "Whether the link of an attachment is in the kernel, up and has carrier.";
    text.each(Kind::Gauge, name, help, &all, |one| {
        Some(u8::from(one.kernel == list::Kernel::Up))
    });
    leases(&all, text);
    tenants::write(ctx, stats, &all, text)
}

fn labels(record: &AttachmentRecord) -> Labels {
    let vlan = record.vlan.as_ref().map(ToString::to_string);
    let network = record.network.as_ref().map(ToString::to_string);
    let tenant = record.tenant.as_ref().map(ToString::to_string);
    Labels::of(&[
        ("target", &record.owner.target.to_string()),
        ("ifname", record.owner.ifname.as_str()),
        ("link", &list::link_of(record)),
        ("vlan", &vlan.unwrap_or_default()),
        ("network", &network.unwrap_or_default()),
        ("tenant", &tenant.unwrap_or_default()),
    ])
}

fn leases(all: &[(Labels, &list::Listed)], text: &mut Text) {
    let name = "netpipe_lease_expires_seconds";
    let help = "When a DHCP lease ends unless it is renewed, in seconds since 1970.";
    text.metric(Kind::Gauge, name, help);
    for (labels, one) in all {
        let leases = one.record.leasing.leases.iter();
        for lease in leases.filter(|lease| lease.seconds != FOREVER) {
            let labels = labels.with("address", &lease.address.to_string());
            text.sample(name, &labels, lease.obtained + u64::from(lease.seconds));
        }
    }
}

fn networks(ctx: &Context, text: &mut Text) -> Result<()> {
    let mut all = Vec::new();
    let networks = network::list(ctx)?;
    // The copy has only this host's addresses.
    if ctx.records.is_offline()
        && !ctx
            .records
            .config()
            .cache
            .as_ref()
            .is_some_and(|cache| cache.is_listed())
    {
        return Ok(());
    }
    let taken: Vec<Vec<IpAddr>> = ctx.records.addresses(|all| {
        let taken = networks.iter().map(|(name, _)| all.taken(name).collect());
        taken.collect()
    })?;
    for ((name, spec), mut taken) in networks.into_iter().zip(taken) {
        taken.extend(occupied::of_host(ctx, &mut ctx.host_netlink()?)?);
        for (family, is_v4) in [("ipv4", true), ("ipv6", false)] {
            if spec.subnets.iter().any(|subnet| subnet.is_ipv4() == is_v4) {
                let tenant = spec.tenant.as_ref().map_or("", TenantName::as_str);
                let labels = Labels::of(&[
                    ("network", name.as_str()),
                    ("family", family),
                    ("tenant", tenant),
                ]);
                let room = (room(&spec, &[], is_v4), room(&spec, &taken, is_v4));
                all.push((labels, room));
            }
        }
    }
    let name = "netpipe_network_addresses";
    let help = "Addresses that a network has for containers.";
    text.each(Kind::Gauge, name, help, &all, |(size, _)| Some(*size));
    let name = "netpipe_network_addresses_free";
    let help = "Those that nobody has yet.";
    text.each(Kind::Gauge, name, help, &all, |(_, free)| Some(*free));
    Ok(())
}

/// The number of free addresses of one family in a network. It is a float because IPv6 counts
/// overflow an integer.
fn room(spec: &NetworkSpec, taken: &[IpAddr], is_v4: bool) -> f64 {
    let given = given(spec, is_v4);
    let excluded = spec.exclude.iter();
    let excluded = excluded.filter(|range| range.first.is_ipv4() == is_v4);
    let excluded = merged(excluded.map(span));
    let size = |(first, last): Span| match first <= last {
        true => (last - first) as f64 + 1.0,
        false => 0.0,
    };
    let all: f64 = given.iter().copied().map(size).sum();
    let common = |one: &Span, other: &Span| size((one.0.max(other.0), one.1.min(other.1)));
    let lost = given
        .iter()
        .flat_map(|one| excluded.iter().map(move |other| common(one, other)));
    let is_in = |all: &[Span], ip: u128| all.iter().any(|one| (one.0..=one.1).contains(&ip));
    let used = taken.iter().chain(&spec.gateways);
    let used = used.filter(|ip| ip.is_ipv4() == is_v4);
    let mut used: Vec<u128> = used.map(|ip| number(*ip)).collect();
    used.sort_unstable();
    used.dedup();
    used.retain(|ip| is_in(&given, *ip) && !is_in(&excluded, *ip));
    (all - lost.sum::<f64>() - used.len() as f64).max(0.0)
}

/// The first and last address of a range, as numbers.
type Span = (u128, u128);

/// The disjoint ranges from which a network allocates addresses.
fn given(spec: &NetworkSpec, is_v4: bool) -> Vec<Span> {
    let subnets = spec.subnets.iter();
    let subnets = subnets.filter(|subnet| subnet.is_ipv4() == is_v4);
    merged(subnets.flat_map(|subnet| {
        let (first, last) = (number(subnet.network()), number(subnet.broadcast()));
        // Exclude IPv4's network and broadcast addresses.
        let whole = match is_v4 && subnet.prefix() < 31 {
            true => (first + 1, last - 1),
            false => (first, last),
        };
        let ranges = spec.ranges.iter();
        let ranges = ranges.filter(|range| subnet.contains(range.first));
        let own: Vec<Span> = ranges
            .map(span)
            .map(|(first, last)| (first.max(whole.0), last.min(whole.1)))
            .collect();
        if own.is_empty() { vec![whole] } else { own }
    }))
}

fn merged(spans: impl Iterator<Item = Span>) -> Vec<Span> {
    let mut all: Vec<Span> = spans.collect();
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

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}

fn span(range: &AddressRange) -> Span {
    (number(range.first), number(range.last))
}

fn tunnels(ctx: &Context, text: &mut Text) -> Result<()> {
    let name = "netpipe_tunnel_up";
    let help = "Whether a recorded tunnel is in the kernel and up.";
    text.metric(Kind::Gauge, name, help);
    for record in ctx.registry()?.tunnels()?.iter().filter(|it| !it.ovs) {
        let mut up = true;
        for own in record.links() {
            let link = links::find(&mut ctx.host_netlink()?, &own.name)?;
            up &= link.is_some_and(|link| link.up && link.alias == Some(own.mark()));
        }
        text.sample(
            name,
            &Labels::of(&[("tunnel", record.name.as_str())]),
            u8::from(up),
        );
    }
    Ok(())
}

type Count = (&'static str, &'static str, fn(&Traffic) -> u64);

const COUNTS: [Count; 4] = [
    ("bytes", "Bytes", |traffic| traffic.bytes),
    ("packets", "Packets", |traffic| traffic.packets),
    (
        "dropped",
        "Packets that were dropped, of those",
        |traffic| traffic.dropped,
    ),
    ("errors", "Errors in what", |traffic| traffic.errors),
];

fn interfaces(stats: &Stats, text: &mut Text) {
    let all = stats.containers.iter().flat_map(|container| {
        let own = container.interfaces.iter();
        own.map(|one: &Interface| {
            let part = |value: &Option<String>| value.clone().unwrap_or_default();
            let labels = Labels::of(&[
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
    for (unit, what, count) in COUNTS {
        let name = format!("netpipe_interface_received_{unit}_total");
        let help = format!("{what} that a container's interface received.");
        text.each(Kind::Counter, &name, &help, &all, |one| {
            Some(count(&one.received))
        });
        let name = format!("netpipe_interface_sent_{unit}_total");
        let help = format!("{what} that a container's interface sent.");
        text.each(Kind::Counter, &name, &help, &all, |one| {
            Some(count(&one.sent))
        });
    }
}

fn containers(stats: &Stats, text: &mut Text) {
    let all = stats.containers.iter().filter_map(|one| {
        let labels = Labels::of(&[("target", &one.target), ("image", &one.image)]);
        Some((labels, one.usage?))
    });
    let all: Vec<_> = all.collect();
    let name = "netpipe_container_cpu_seconds_total";
    let help = "Processor time of a container.";
    text.each(Kind::Counter, name, help, &all, |used| {
        Some(used.cpu_seconds)
    });
    let name = "netpipe_container_memory_bytes";
    let help = "Memory of a container, without what the kernel can drop at once.";
    text.each(Kind::Gauge, name, help, &all, |used| {
        Some(used.memory_bytes)
    });
}

/// The agent's event counts since its start, if it is running.
fn events(ctx: &Context, text: &mut Text) {
    let status = agent::status(&ctx.state_dir).ok();
    let name = "netpipe_agent_up";
    text.gauge(name, "Whether the agent runs.", u8::from(status.is_some()));
    let Some(status) = status else { return };
    let help = "Things that differ from their records, and that the agent cannot repair.";
    text.gauge("netpipe_agent_problems", help, status.problems.len());
    let help = "Pauses of the agent's repairs that are in force.";
    text.gauge("netpipe_agent_pauses", help, status.paused.len());
    let name = "netpipe_agent_events_total";
    let help = "Events of the agent: links repaired, failures and more.";
    text.metric(Kind::Counter, name, help);
    for (event, count) in &status.events {
        text.sample(name, &Labels::of(&[("event", event)]), count);
    }
}

fn store(ctx: &Context, text: &mut Text) {
    let is_up = ctx.registry().is_ok() && !ctx.records.is_offline();
    let name = "netpipe_store_up";
    text.gauge(
        name,
        "Whether the store with the records answers.",
        u8::from(is_up),
    );
    if let Ok(file) = fs::metadata(ctx.state_dir.join(FILE_NAME)) {
        let name = "netpipe_store_bytes";
        text.gauge(name, "Size of this host's own store.", file.len());
    }
}

#[cfg(test)]
mod tests {
    use super::room;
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
        assert_eq!(room(&spec, &[], true).to_string(), "253");
        assert_eq!(room(&spec, &taken[..1], true).to_string(), "252");
        spec.ranges = vec![range("10.0.0.10-10.0.0.19")];
        spec.exclude = vec![range("10.0.0.12")];
        assert_eq!(room(&spec, &taken, true).to_string(), "9");
        // Overlapping ranges count an address once; a subnet without a range counts in full.
        spec.ranges.push(range("10.0.0.15-10.0.0.24"));
        spec.subnets.push("10.0.1.0/24".parse().unwrap());
        assert_eq!(room(&spec, &taken, true).to_string(), "268");
        spec = NetworkSpec {
            subnets: vec!["fd00::/64".parse().unwrap()],
            ..NetworkSpec::default()
        };
        assert!(room(&spec, &[], false) > 1e19);
        assert_eq!(room(&spec, &[], true).to_string(), "0");
    }
}
