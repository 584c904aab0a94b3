//! Lends one of the host's NICs to a container, and gives it back to the host as it was.
//!
//! The kernel drops a NIC's addresses, routes and sysctls when it changes namespace, so they are
//! saved first. If the container ends, the kernel returns a physical NIC to the host after a short
//! delay, unconfigured, and netpipe finds it there by its owner mark. A *virtual* NIC, which is one
//! with a link `kind`, such as a VLAN, is destroyed with the namespace instead.

use std::time::{Duration, Instant};

use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::fail_with_first_step_error;
use netpipe_context::{Context, links};
use netpipe_exec::{Executor, FailedSteps, fault_injection};
use netpipe_host::bridge::port;
use netpipe_host::nic_users;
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

/// How long the kernel may take to return a NIC from a dead namespace. The kernel's `cleanup_net`
/// worker runs after one or more RCU grace periods.
const NIC_RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// The protocols of routes that the kernel learns again by itself: redirects and router
/// advertisements.
const LEARNED_ROUTE_PROTOCOLS: [u8; 2] = [RTPROT_REDIRECT, RTPROT_RA];

// From linux/rtnetlink.h.
const RTPROT_REDIRECT: u8 = 1;
const RTPROT_RA: u8 = 9;

/// Whether a NIC that carries the host's default route may be moved into a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultRouteNicMovePolicy {
    /// Reject such a NIC, because the host could lose its connection.
    Protect,
    /// Move the NIC anyway, as with `--take-default-route`.
    AllowLoss,
}

/// Checks that a NIC may be moved off the host for the attachment `owner`, and returns its current
/// state on the host.
pub fn validate_and_snapshot_nic(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    nic: &Link,
    owner: &AttachmentId,
    default_route_policy: DefaultRouteNicMovePolicy,
) -> Result<OriginalNicState> {
    let name: IfName = nic.name.parse()?;
    let Some(mac) = nic.mac else {
        return Err(Error::usage(format!("`{name}` has no Ethernet address"))
            .with_hint("only Ethernet and similar interfaces can be moved"));
    };
    let ifname = &owner.ifname;
    if *ifname != name && nic.has_name(ifname.as_str()) {
        return Err(Error::conflict(format!("`{ifname}` is an alternative name of `{name}`"))
            .with_hint("specify another name with --ifname"));
    }
    check_nic_unused_by_other_links(ctx, netlink, nic, owner)?;
    nic_users::reject_userspace_ovs_port(ctx, &name)?;

    let error_message = || format!("cannot read the addresses and routes of `{name}`");
    let all_routes =
        raw_ip_config::list_routes_of_all_links(netlink).or_fail_with(error_message)?;
    if default_route_policy == DefaultRouteNicMovePolicy::Protect {
        reject_nic_with_host_default_route(nic, &all_routes)?;
    }

    // Save the addresses, except those that the kernel generates again by itself.
    let addresses: Vec<_> = raw_ip_config::list_addresses_of_all_links(netlink)
        .or_fail_with(error_message)?
        .into_iter()
        .filter(|(link, _)| *link == nic.index)
        .map(|(_, address)| address)
        .filter(|address| !address.is_ipv6_link_local() && !address.is_privacy_address)
        .collect();
    let routes = select_routes_to_restore(ctx, nic, &all_routes, &addresses);
    let mut neighbours =
        raw_ip_config::list_static_neighbours(netlink).or_fail_with(error_message)?;
    neighbours.retain(|(link, _)| *link == nic.index);
    nic_users::warn_of_ip_rules_naming_departing_nic(ctx, &name)?;

    // A wireless NIC moves together with its radio. A virtual NIC has none.
    let is_virtual = nic.kind.is_some();
    let radio = if is_virtual { None } else { find_movable_wiphy(ctx, netlink, nic)? };

    Ok(OriginalNicState {
        alias: nic.alias.clone().unwrap_or_default(),
        kind: nic.kind.clone(),
        mac,
        mtu: nic.mtu,
        up: nic.up,
        addresses,
        routes: routes.unique,
        tied_routes: routes.tied,
        neighbours: neighbours.into_iter().map(|(_, neighbour)| neighbour).collect(),
        settings: read_non_default_sysctls(&name),
        radio,
    })
}

/// Rejects a NIC that carries the host's default route, or may carry it through a next-hop object.
fn reject_nic_with_host_default_route(nic: &Link, routes: &[(u32, RawRoute)]) -> Result<()> {
    let name = &nic.name;
    let is_default = |route: &RawRoute| route.is_default() && route.is_unicast();
    let default_route_of = |link_index: u32| {
        let mut link_routes = routes.iter().filter(move |(index, _)| *index == link_index);
        link_routes.find(|(_, route)| is_default(route))
    };

    if let Some((_, default_route)) = default_route_of(nic.index) {
        return Err(Error::conflict(format!(
            "the host's default route uses `{name}`: {default_route}"
        ))
        .with_hint(
            "the host may lose its connection; pass --take-default-route to move it anyway",
        ));
    }

    // A route that uses a next-hop object has no link of its own, and is listed with the index 0.
    let Some((_, default_route)) = default_route_of(0) else {
        return Ok(());
    };
    Err(Error::conflict(format!("the host's default route has a next-hop object: {default_route}"))
        .with_hint(format!(
            "if it does not use `{name}`, pass --take-default-route; see `ip nexthop`"
        )))
}

#[derive(Default)]
struct RoutesToRestore {
    unique: Vec<RawRoute>,
    /// The routes that have the same destination, metric and table as another route.
    tied: Vec<RawRoute>,
}

/// Selects the NIC's routes from `all_routes`, in which each route has the index of its link. Warns
/// about multipath routes, which are not restored.
fn select_routes_to_restore(
    ctx: &Context,
    nic: &Link,
    all_routes: &[(u32, RawRoute)],
    addresses: &[RawAddress],
) -> RoutesToRestore {
    let route_key = |route: &RawRoute| (route.destination, route.metric, route.table);

    let mut selected = RoutesToRestore::default();
    for (link_index, route) in all_routes {
        if *link_index != nic.index || is_route_readded_by_kernel(route, addresses) {
            continue;
        }

        let is_multipath = route.shared;
        if is_multipath {
            ctx.warn(format!(
                "the route `{route} dev {}` has several next hops or a next-hop object, and will \
                 not be restored automatically",
                nic.name
            ));
            continue;
        }

        // The count includes the route itself, so 1 means that no other route ties with it.
        let with_same_key =
            all_routes.iter().filter(|(_, other)| route_key(other) == route_key(route));
        if with_same_key.count() == 1 {
            selected.unique.push(route.clone());
        } else {
            selected.tied.push(route.clone());
        }
    }
    selected
}

/// Returns whether the kernel adds the route again by itself, once the NIC has its `addresses`.
fn is_route_readded_by_kernel(route: &RawRoute, addresses: &[RawAddress]) -> bool {
    let implies_route = |address: &RawAddress| address.implies_prefix_route(route.destination);
    let is_connected_route = route.is_proto_kernel() && addresses.iter().any(implies_route);
    route.is_kernel_local_or_multicast()
        || is_connected_route
        || LEARNED_ROUTE_PROTOCOLS.contains(&route.protocol)
}

fn check_nic_unused_by_other_links(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    nic: &Link,
    owner: &AttachmentId,
) -> Result<()> {
    let name = &nic.name;
    if nic.is_bridge() {
        return Err(Error::usage(format!("`{name}` is a bridge, not a network interface"))
            .with_hint(format!("attach the target to the bridge: `bridge:{name}`")));
    }

    let links = links::list(netlink)?;
    if let Some(master) = nic.master {
        let master_link = links.iter().find(|link| link.index == master);
        let master_name = master_link.map_or("another link", |master| master.name.as_str());
        return Err(Error::conflict(format!("`{name}` is a port of `{master_name}`")).with_hint(
            port::build_port_removal_hint(ctx, name, "release it from its master first"),
        ));
    }

    // Check attachments before other links: detaching an attachment also removes the links that
    // netpipe created on the NIC.
    check_no_other_attachments(ctx, name, owner)?;

    // Skip the NIC's veth peer: the ends of a veth pair refer to each other, but neither is stacked
    // on the other.
    let is_veth_peer = |link: &Link| nic.peer == Some(link.index) && !nic.peer_in_other_netns;
    let dependents: Vec<_> = links
        .iter()
        .filter(|link| link.is_port_or_upper_of(nic.index) && !is_veth_peer(link))
        .map(|link| format!("`{}`", link.name))
        .collect();
    if !dependents.is_empty() {
        return Err(Error::conflict(format!(
            "`{name}` carries {}, which would be cut off",
            dependents.join(", ")
        ))
        .with_hint("delete the links on top of it first, or move one of those instead"));
    }
    Ok(())
}

fn check_no_other_attachments(ctx: &Context, name: &str, owner: &AttachmentId) -> Result<()> {
    let name: IfName = name.parse()?;
    let registry = ctx.registry()?;
    let mut users = registry.attachment_ids_on_link(&name)?;
    users.retain(|user| user != owner);
    match users.first() {
        None => Ok(()),
        Some(AttachmentId { target, ifname, .. }) => Err(Error::conflict(format!(
            "`{name}` is used by `{ifname}` of `{target}`"
        ))
        .with_hint(format!("detach it first: {}", command!("netpipe detach", target, ifname)))),
    }
}

/// Returns the radio (wiphy) of a wireless NIC, or `None` for other NICs. The radio's other
/// interfaces move with it, so this fails if one of them is up.
fn find_movable_wiphy(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    nic: &Link,
) -> Result<Option<u32>> {
    let error_message = || "cannot list the wireless devices".to_owned();
    // Without the kernel's wireless API, or if that API does not know the NIC, it is not wireless.
    let Some(mut wireless_socket) = Nl80211Socket::open().or_fail_with(error_message)? else {
        return Ok(None);
    };
    let interfaces = wireless_socket.list_interfaces().or_fail_with(error_message)?;
    let Some(nic_interface) = interfaces.iter().find(|interface| interface.index == nic.index)
    else {
        return Ok(None);
    };

    let mut siblings = Vec::new();
    for interface in &interfaces {
        if interface.radio != nic_interface.radio || interface.index == nic.index {
            continue;
        }
        if let Some(sibling) =
            link::get_by_index(netlink, interface.index).or_fail_with(error_message)?
        {
            siblings.push(sibling);
        }
    }

    if let Some(active) = siblings.iter().find(|link| link.up) {
        return Err(Error::conflict(format!(
            "`{}` is on the same wireless device as `{}`, and would be cut off",
            active.name, nic.name
        ))
        .with_hint(format!(
            "a wireless device moves with all its interfaces; to allow that: {}",
            command!("ip link set", active.name, "down")
        )));
    }

    if !siblings.is_empty() {
        let names: Vec<_> = siblings.iter().map(|link| link.name.as_str()).collect();
        ctx.warn(format!(
            "a wireless device moves with all its interfaces: {} moves together with `{}`",
            names.join(", "),
            nic.name
        ));
    }
    Ok(Some(nic_interface.radio))
}

/// Reads a NIC's sysctls that differ from the defaults. The kernel resets them when the NIC changes
/// namespace.
fn read_non_default_sysctls(name: &IfName) -> Vec<Sysctl> {
    let mut sysctls = Vec::new();
    for family in ["ipv4", "ipv6"] {
        let directory = format!("/proc/sys/net/{family}/conf/{name}");
        let Ok(entries) = std::fs::read_dir(directory) else {
            continue;
        };
        for entry in entries.flatten() {
            let Ok(setting) = entry.file_name().into_string() else {
                continue;
            };
            // Skip the settings that only the kernel sets, or that follow the NIC's MTU.
            if ["mc_forwarding", "mtu"].contains(&setting.as_str()) {
                continue;
            }

            let key = |interface: &str| format!("net/{family}/conf/{interface}/{setting}");
            if let Some(value) = sysctl::get(&key(name.as_str()))
                && sysctl::get(&key("default")).as_ref() != Some(&value)
            {
                sysctls.push(Sysctl::new(key(name.as_str()), value));
            }
        }
    }

    sysctls.sort_by(|a, b| a.key.cmp(&b.key));
    sysctls
}

/// Finds a NIC on the host, by the alias that netpipe gave it or by its original name and MAC.
fn find_nic_on_host(
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<Option<Link>> {
    let mark = record.owner_mark();
    let host_links = links::list(netlink)?;
    let mac = record.original_nic_state.as_ref().map(|original_nic| original_nic.mac);

    // A NIC that the kernel has returned still has netpipe's alias. A NIC that netpipe has already
    // restored has its old name and MAC, and no such alias.
    let is_marked = |link: &&Link| link.alias.as_ref() == Some(&mark);
    let has_original_identity = |link: &&Link| {
        link.name == record.link.as_str() && link.mac == mac && !links::has_owner_mark(link)
    };
    let marked = host_links.iter().find(is_marked);
    Ok(marked.or_else(|| host_links.iter().find(has_original_identity)).cloned())
}

/// Waits for the kernel to return a NIC from a destroyed namespace, and returns whether the NIC is
/// on the host. A virtual NIC never returns.
fn wait_for_nic_return(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<bool> {
    let error_message = || format!("cannot wait for `{}`", record.link);
    let deadline = Instant::now() + NIC_RETURN_TIMEOUT;
    // Subscribe before the first look, so that a NIC that arrives in between still wakes the wait.
    let events = LinkMonitor::subscribe().or_fail_with(error_message)?;

    loop {
        if find_nic_on_host(netlink, record)?.is_some() {
            return Ok(true);
        }
        if !is_nic_that_survives_netns_deletion(record) || Instant::now() >= deadline {
            return Ok(false);
        }
        ctx.interrupt.fail_if_interrupted()?;
        events.wait_for_change(&ctx.interrupt, Some(deadline)).or_fail_with(error_message)?;
    }
}

/// Returns whether the record's NIC is physical, and so survives the end of its namespace.
fn is_nic_that_survives_netns_deletion(record: &AttachmentRecord) -> bool {
    record.original_nic_state.as_ref().is_some_and(|original_nic| original_nic.kind.is_none())
}

fn missing_nic_message(record: &AttachmentRecord) -> String {
    let name = &record.link;
    match record.original_nic_state.as_ref().and_then(|original_nic| original_nic.kind.as_ref()) {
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

/// Waits for a physical NIC to return to the host after its target has ended. Fails if it does not
/// return in time. Does nothing for a virtual NIC or another kind of attachment.
pub fn wait_for_nic_return_or_fail(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    if record.kind != LinkKind::Phys || !is_nic_that_survives_netns_deletion(record) {
        return Ok(());
    }

    if wait_for_nic_return(ctx, &mut ctx.open_host_netlink()?, record)? {
        Ok(())
    } else {
        Err(Error::failed(missing_nic_message(record)).with_hint(format!(
            "if it was removed permanently: {}",
            command!("netpipe detach", record.owner.target, record.owner.ifname)
        )))
    }
}

/// Waits for the kernel to return a NIC to the host, and restores the NIC's saved state.
pub fn restore_nic_on_host(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<FailedSteps> {
    // Run the steps even if the NIC has not come back.
    wait_for_nic_return(ctx, host, record)?;
    let steps = teardown::plan_removing_attachment_link(record)?;
    Ok(Executor::new(host, None, &ctx.interrupt).run_steps_best_effort(&steps))
}

/// Returns the failed steps of a NIC's return that must be retried.
///
/// Once the NIC is back on the host, a setting that cannot be restored, such as a route whose
/// gateway has moved, only causes a warning and is not retried.
pub fn keep_retryable_nic_failures_warn_rest(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
    failed: FailedSteps,
) -> Result<FailedSteps> {
    if record.kind != LinkKind::Phys {
        return Ok(failed);
    }

    // The NIC counts as back once it is on the host under its original name.
    let is_on_host =
        find_nic_on_host(host, record)?.is_some_and(|link| link.name == record.link.as_str());
    // If the NIC is missing and no failed step reports that, warn the user here.
    if !is_on_host && failed.is_empty() {
        ctx.warn(missing_nic_message(record));
    }

    let mut to_retry = FailedSteps::new();
    for (step, error) in failed {
        // A failure that a test has injected stays an error.
        if is_on_host
            && is_return_to_host_step(&step)
            && !fault_injection::is_injected_error(&error)
        {
            let hints = error.hints().join("; ");
            ctx.warn(format!("`{}` is back on the host, but {error} {hints}", record.link));
        } else {
            to_retry.push((step, error));
        }
    }
    Ok(to_retry)
}

fn is_return_to_host_step(step: &Step) -> bool {
    let Step::Phys(nic_step) = step else {
        return false;
    };
    matches!(**nic_step, PhysicalNicStep::ReturnToHost(_))
}

/// Restores a stopped container's NIC on the host. Returns whether there was a NIC to restore,
/// which is one on the host that still has the alias that netpipe gave it for this attachment.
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

    let steps = teardown::plan_removing_attachment_link(record)?;
    let failed = Executor::new(&mut host, None, &ctx.interrupt).run_steps_best_effort(&steps);
    let failed = keep_retryable_nic_failures_warn_rest(ctx, &mut host, record, failed)?;
    fail_with_first_step_error(failed).map(|()| true)
}

/// Moves a NIC back to the host, from the target or from wherever the kernel put it, so that it can
/// be moved into the target again. Saves its host state in `pending`.
pub fn return_nic_to_host(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    pending: &mut AttachmentRecord,
) -> Result<()> {
    let mark = record.owner_mark();
    let mut links = open_target.netns_state.links.iter();
    if !links.any(|link| link.alias.as_ref() == Some(&mark)) {
        // The NIC is not in the target, so the kernel may still be moving it back to the host.
        wait_for_nic_return(ctx, &mut open_target.host_netlink, record)?;
    }

    // The steps of a detach bring the NIC back, and restore its saved state.
    let steps = teardown::plan_removing_attachment_link(record)?;
    fail_with_first_step_error(open_target.executor(ctx).run_steps_best_effort(&steps))?;

    let name = &record.link;
    let host_link = links::find(&mut open_target.host_netlink, name)?;
    let Some(nic) = host_link else {
        return Err(Error::not_found(missing_nic_message(record)).with_hint(format!(
            "create `{name}` again, or detach: {}",
            command!("netpipe detach", record.owner.target)
        )));
    };

    // Do not check the default route again: the original attach already allowed the move.
    let current_nic_state = validate_and_snapshot_nic(
        ctx,
        &mut open_target.host_netlink,
        &nic,
        &record.owner,
        DefaultRouteNicMovePolicy::AllowLoss,
    )?;
    // If the record's MAC or MTU was just the NIC's own value, update it to the NIC's current
    // value.
    if let Some(previous_nic_state) = &record.original_nic_state {
        if previous_nic_state.mac == record.mac {
            pending.mac = current_nic_state.mac;
        }
        if previous_nic_state.mtu == record.mtu {
            pending.mtu = current_nic_state.mtu;
        }
    }
    pending.original_nic_state = Some(Box::new(current_nic_state));
    Ok(())
}
