//! NICs that move into targets: checks before the move, their saved host state, and their return.

use std::time::{Duration, Instant};

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::first_failed_step_error;
use netpipe_context::{Context, links};
use netpipe_exec::{Executor, FailedSteps, fault_injection};
use netpipe_host::bridge::port;
use netpipe_plan::{PhysicalNicStep, Step, teardown};
use netpipe_registry::link_ends::OriginalNicState;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{IfName, LinkKind, Sysctl};
use netpipe_sys::link::{self, Link};
use netpipe_sys::link_monitor::LinkMonitor;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::raw_ip_config::{self, RawAddress, RawRoute};
use netpipe_sys::sysctl;
use netpipe_sys::wiphy::Nl80211Socket;

/// How long the kernel may take to return a NIC from a dead namespace. Its worker runs after one or
/// more RCU grace periods (`cleanup_net`).
const NIC_RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// The protocols of routes that the kernel learns again by itself: redirects and router
/// advertisements (RTPROT_* in linux/rtnetlink.h).
const LEARNED_ROUTE_PROTOCOLS: [u8; 2] = [1, 9];

/// Checks that a NIC may leave the host for the attachment `own`, and returns its state there.
/// A NIC that carries the host's default route may leave only with `take_default_route`.
pub fn validate_and_snapshot_nic(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    nic: &Link,
    own: &AttachmentId,
    take_default_route: bool,
) -> Result<OriginalNicState> {
    let name: IfName = nic.name.parse()?;
    let Some(mac) = nic.mac else {
        return Err(Error::usage(format!("`{name}` has no Ethernet address"))
            .with_hint("only Ethernet and similar interfaces can be moved"));
    };
    check_nic_unused_by_other_links(ctx, netlink, nic, own)?;
    let cannot = || format!("cannot read what `{name}` has");
    let all = raw_ip_config::list_routes_of_all_links(netlink).or_fail_with(cannot)?;
    if !take_default_route {
        check_no_default_route(nic, &all)?;
    }
    let held = raw_ip_config::list_addresses_of_all_links(netlink)
        .or_fail_with(cannot)?
        .into_iter();
    let own = held.filter(|(link, _)| *link == nic.index);
    let own = own.map(|(_, address)| address);
    let own = own.filter(|address| !address.is_ipv6_link_local() && !address.passing);
    let addresses: Vec<_> = own.collect();
    let (routes, beside) = select_routes_to_restore(ctx, nic, &all, &addresses);
    let radio = match nic.kind {
        None => find_movable_wiphy(ctx, netlink, nic)?,
        Some(_) => None,
    };
    Ok(OriginalNicState {
        alias: nic.alias.clone().unwrap_or_default(),
        kind: nic.kind.clone(),
        mac,
        mtu: nic.mtu,
        up: nic.up,
        addresses,
        routes,
        beside,
        settings: read_non_default_sysctls(&name),
        radio,
    })
}

/// Refuses a NIC that may carry the host's default route.
fn check_no_default_route(nic: &Link, all: &[(u32, RawRoute)]) -> Result<()> {
    let name = &nic.name;
    let is_default = |route: &RawRoute| route.is_default() && route.is_unicast();
    let of = |link: u32| {
        let mut found = all.iter().filter(move |(index, _)| *index == link);
        found.find(|(_, route)| is_default(route))
    };
    if let Some((_, default)) = of(nic.index) {
        return Err(Error::conflict(format!(
            "the host's default route leaves by `{name}`: {default}"
        ))
        .with_hint(
            "the host may lose its connection; pass --take-default-route to move it anyway",
        ));
    }
    let Some((_, default)) = of(0) else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "the host's default route has a next-hop object: {default}"
    ))
    .with_hint(format!(
        "if that does not leave by `{name}`, pass --take-default-route; see `ip nexthop`"
    )))
}

/// The routes to restore when a NIC returns: the unique ones, and those that share destination and
/// metric with another. Warns about multipath routes, which are not restored.
fn select_routes_to_restore(
    ctx: &Context,
    nic: &Link,
    all: &[(u32, RawRoute)],
    addresses: &[RawAddress],
) -> (Vec<RawRoute>, Vec<RawRoute>) {
    let comes_back = |(link, route): &&(u32, RawRoute)| {
        let made = |address: &RawAddress| address.implies_prefix_route(route.destination);
        let by_kernel = route.is_proto_kernel() && addresses.iter().any(made);
        *link == nic.index
            && !route.is_kernel_local_or_multicast()
            && !by_kernel
            && !LEARNED_ROUTE_PROTOCOLS.contains(&route.protocol)
    };
    let own = all.iter().filter(comes_back);
    let own = own.map(|(_, route)| route.clone());
    let (shared, own): (Vec<_>, Vec<_>) = own.partition(|route| route.shared);
    for route in shared {
        ctx.warn(format!(
            "the route `{route} dev {}` has several next hops or a next-hop object: it does not \
             come back by itself",
            nic.name
        ));
    }
    let place = |route: &RawRoute| (route.destination, route.metric, route.table);
    let alone = |route: &RawRoute| {
        let same = all.iter().filter(|(_, other)| place(other) == place(route));
        same.count() == 1
    };
    own.into_iter().partition(alone)
}

/// Refuses a NIC that other links or attachments depend on.
fn check_nic_unused_by_other_links(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    nic: &Link,
    own: &AttachmentId,
) -> Result<()> {
    let name = &nic.name;
    if nic.is_bridge() {
        return Err(
            Error::usage(format!("`{name}` is a bridge, not a network interface"))
                .with_hint(format!("plug the target into it: `bridge:{name}`")),
        );
    }
    let links = links::list(netlink)?;
    if let Some(master) = nic.master {
        let master = links.iter().find(|link| link.index == master);
        let of = master.map_or("another link", |master| master.name.as_str());
        return Err(
            Error::conflict(format!("`{name}` is a port of `{of}`")).with_hint(format!(
                "take it out first: {}",
                port::format_port_removal_command(ctx, name)
            )),
        );
    }
    // Check attachments first: detaching them also removes the links that netpipe created on it.
    check_no_other_attachments(ctx, name, own)?;
    // The ends of a veth pair refer to each other, but that is no dependency.
    let pair = |link: &Link| nic.peer == Some(link.index) && !nic.peer_elsewhere;
    let on_it: Vec<_> = links
        .iter()
        .filter(|link| link.is_port_or_upper_of(nic.index) && !pair(link))
        .map(|link| format!("`{}`", link.name))
        .collect();
    if !on_it.is_empty() {
        return Err(Error::conflict(format!(
            "`{name}` carries {}, which would be cut off",
            on_it.join(", ")
        ))
        .with_hint("delete what is on it first, or move that instead"));
    }
    Ok(())
}

/// Refuses a NIC that other attachments use.
fn check_no_other_attachments(ctx: &Context, name: &str, own: &AttachmentId) -> Result<()> {
    let name: IfName = name.parse()?;
    let registry = ctx.registry()?;
    let mut users = registry.attachment_ids_on_link(&name)?;
    users.retain(|user| user != own);
    match users.first() {
        None => Ok(()),
        Some(AttachmentId { target, ifname, .. }) => Err(Error::conflict(format!(
            "`{name}` is used by `{ifname}` of `{target}`"
        ))
        .with_hint(format!("detach it first: netpipe detach {target} {ifname}"))),
    }
}

/// The radio of a wireless NIC. Its other interfaces move with it, so it is refused if one is up.
fn find_movable_wiphy(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    nic: &Link,
) -> Result<Option<u32>> {
    let cannot = || "cannot list the wireless devices".to_owned();
    let Some(mut radios) = Nl80211Socket::open().or_fail_with(cannot)? else {
        return Ok(None);
    };
    let all = radios.list_interfaces().or_fail_with(cannot)?;
    let Some(own) = all.iter().find(|one| one.index == nic.index) else {
        return Ok(None);
    };
    let mut others = Vec::new();
    for one in &all {
        if one.radio != own.radio || one.index == nic.index {
            continue;
        }
        others.extend(link::get_by_index(netlink, one.index).or_fail_with(cannot)?);
    }
    if let Some(busy) = others.iter().find(|link| link.up) {
        return Err(Error::conflict(format!(
            "`{}` is on the same wireless device as `{}`, and would be cut off",
            busy.name, nic.name
        ))
        .with_hint(format!(
            "a wireless device moves with all its interfaces; to allow that: ip link set {} down",
            busy.name
        )));
    }
    if !others.is_empty() {
        let names: Vec<_> = others.iter().map(|link| link.name.as_str()).collect();
        ctx.warn(format!(
            "a wireless device moves with all its interfaces: {} goes along with `{}`",
            names.join(", "),
            nic.name
        ));
    }
    Ok(Some(own.radio))
}

/// A NIC's sysctls that differ from the defaults. The kernel resets them when it moves.
fn read_non_default_sysctls(name: &IfName) -> Vec<Sysctl> {
    let mut own = Vec::new();
    for family in ["ipv4", "ipv6"] {
        let directory = format!("/proc/sys/net/{family}/conf/{name}");
        let Ok(entries) = std::fs::read_dir(directory) else {
            continue;
        };
        for entry in entries.flatten() {
            let Ok(setting) = entry.file_name().into_string() else {
                continue;
            };
            // Settings that only the kernel sets, or that follow the NIC's own MTU.
            if ["mc_forwarding", "mtu"].contains(&setting.as_str()) {
                continue;
            }
            let key = |of: &str| format!("net/{family}/conf/{of}/{setting}");
            let now = sysctl::get(&key(name.as_str()));
            if let Some(now) = now.filter(|now| sysctl::get(&key("default")).as_ref() != Some(now))
            {
                own.push(Sysctl::new(key(name.as_str()), now));
            }
        }
    }
    own.sort_by(|one, other| one.key.cmp(&other.key));
    own
}

/// Finds a NIC on the host, by its mark or by its original name and MAC.
fn find_nic_on_host(
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<Option<Link>> {
    let mark = record.owner_mark();
    let all = links::list(netlink)?;
    let mac = record.home.as_ref().map(|home| home.mac);
    let is_marked = |link: &&Link| link.alias.as_ref() == Some(&mark);
    let as_it_was = |link: &&Link| {
        link.name == record.link.as_str() && link.mac == mac && !links::has_owner_mark(link)
    };
    let found = all.iter().find(is_marked);
    Ok(found.or_else(|| all.iter().find(as_it_was)).cloned())
}

/// Waits for the kernel to return a NIC from a dead namespace, and returns whether it is on the
/// host. A virtual one never returns.
fn wait_for_nic_return(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<bool> {
    let cannot = || format!("cannot wait for `{}`", record.link);
    let end = Instant::now() + NIC_RETURN_TIMEOUT;
    let events = LinkMonitor::subscribe().or_fail_with(cannot)?;
    let is_virtual = record.home.as_ref().is_none_or(|home| home.kind.is_some());
    loop {
        if find_nic_on_host(netlink, record)?.is_some() {
            return Ok(true);
        }
        if is_virtual || Instant::now() >= end {
            return Ok(false);
        }
        ctx.interrupt.fail_if_interrupted()?;
        events
            .wait_for_change(&ctx.interrupt, Some(end))
            .or_fail_with(cannot)?;
    }
}

/// Explains why a NIC has not returned to the host.
fn missing_nic_message(record: &AttachmentRecord) -> String {
    let name = &record.link;
    match record.home.as_ref().and_then(|home| home.kind.as_ref()) {
        Some(kind) => format!(
            "`{name}` is virtual (a {kind}), so the kernel has destroyed it with the namespace \
             it was in"
        ),
        None => format!(
            "`{name}` has not returned to the host: its namespace still exists, or the device was \
             unplugged"
        ),
    }
}

/// Fails if a NIC whose target is gone has not returned, but still may.
pub fn wait_for_nic_return_or_fail(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let may_come = record.home.as_ref().is_some_and(|home| home.kind.is_none());
    if record.kind != LinkKind::Phys || !may_come {
        return Ok(());
    }
    if wait_for_nic_return(ctx, &mut ctx.open_host_netlink()?, record)? {
        Ok(())
    } else {
        Err(
            Error::failed(missing_nic_message(record)).with_hint(format!(
                "if it was removed permanently: netpipe detach {} {}",
                record.owner.target, record.owner.ifname
            )),
        )
    }
}

/// Restores the saved state of a NIC that the kernel returns to the host.
pub fn restore_nic_on_host(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    wait_for_nic_return(ctx, host, record)?;
    let steps = teardown::detach_link_steps(record)?;
    Ok(Executor::new(host, None, &ctx.interrupt).run_steps_best_effort(&steps))
}

/// Selects the failed steps of a NIC's return that must be retried. Once the NIC is on the host, a
/// missing part, such as a route whose gateway moved away, does not keep its record alive.
pub fn filter_failures_to_retry(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
    failed: FailedSteps,
) -> Result<FailedSteps> {
    if record.kind != LinkKind::Phys {
        return Ok(failed);
    }
    let is_home =
        find_nic_on_host(host, record)?.is_some_and(|link| link.name == record.link.as_str());
    if !is_home && failed.is_empty() {
        ctx.warn(missing_nic_message(record));
    }
    let mut kept = FailedSteps::new();
    for (step, why) in failed {
        let going = matches!(&step, Step::Phys(nic) if matches!(**nic, PhysicalNicStep::GoHome(_)));
        if is_home && going && !fault_injection::is_injected_error(&why) {
            let hints = why.hints().join("; ");
            ctx.warn(format!(
                "`{}` is back on the host, but {why} {hints}",
                record.link
            ));
        } else {
            kept.push((step, why));
        }
    }
    Ok(kept)
}

/// Restores the NIC of a stopped container on the host. Returns whether there was one.
pub fn restore_nic_after_stop(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    if record.kind != LinkKind::Phys {
        return Ok(false);
    }
    let mut host = ctx.open_host_netlink()?;
    let mark = record.owner_mark();
    let is_marked =
        find_nic_on_host(&mut host, record)?.is_some_and(|link| link.alias == Some(mark));
    if !is_marked {
        return Ok(false);
    }
    let steps = teardown::detach_link_steps(record)?;
    let failed = Executor::new(&mut host, None, &ctx.interrupt).run_steps_best_effort(&steps);
    let failed = filter_failures_to_retry(ctx, &mut host, record, failed)?;
    first_failed_step_error(failed).map(|()| true)
}

/// Returns a NIC to the host, from the target or wherever the kernel put it, so that it can be
/// moved in again. Saves its host state in `pending`.
pub fn return_nic_to_host(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    pending: &mut AttachmentRecord,
) -> Result<()> {
    let mark = record.owner_mark();
    let mut links = open_target.inside.links.iter();
    if !links.any(|link| link.alias.as_ref() == Some(&mark)) {
        // The kernel may still be returning it.
        wait_for_nic_return(ctx, &mut open_target.host, record)?;
    }
    let steps = teardown::detach_link_steps(record)?;
    first_failed_step_error(open_target.executor(ctx).run_steps_best_effort(&steps))?;
    let name = &record.link;
    let found = links::find(&mut open_target.host, name)?;
    let Some(nic) = found else {
        return Err(
            Error::not_found(missing_nic_message(record)).with_hint(format!(
                "create `{name}` again, or detach: netpipe detach {}",
                record.owner.target
            )),
        );
    };
    // The original attach already allowed it to take the default route.
    let home = validate_and_snapshot_nic(ctx, &mut open_target.host, &nic, &record.owner, true)?;
    if let Some(before) = &record.home {
        if before.mac == record.mac {
            pending.mac = home.mac;
        }
        if before.mtu == record.mtu {
            pending.mtu = home.mtu;
        }
    }
    pending.home = Some(Box::new(home));
    Ok(())
}
