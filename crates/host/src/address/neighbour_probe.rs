//! Duplicate address detection: probes a segment before an address is used there.
//!
//! Unrecorded machines can be behind a NIC, or behind a bridge port that is not netpipe's. A probe
//! for a free address must wait for a timeout. So a plan only lists the probes that it needs and
//! fails; netpipe then sends them without holding locks, and plans again.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{AddressConflictQuery, AddressRequesterKind, conflicts};
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_lookup::attach_point::{AttachPoint, ExistingOrMissingBridge};
use netpipe_plan::NetnsSide;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::{AddressConflict, tunnel};
use netpipe_spec::{IfName, LinkKind, Mac, NicSubinterfaceMode, PortVlanMode, StoreId};
use netpipe_sys::arp_probe::{self, ProbeSourceInterface};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{process, route};

/// The number of probe rounds, 1.2 s in all, if neither a host nor the router answers.
const MAX_PROBE_ROUNDS: u32 = 4;

/// The number of addresses found in use after which automatic allocation gives up.
const MAX_IN_USE_ADDRESSES: usize = 512;

/// Sends the due probes, in one batch per link. Returns whether there were any.
pub fn send_queued_address_probes(ctx: &Context) -> Result<bool> {
    ctx.probes.open.take();
    let mut open = ctx.probes.due.take();
    let any = !open.is_empty();
    while let Some(first) = open.first() {
        let link = first.by.index;
        let mac = first.mac;
        let name = first.by.name.parse()?;
        let (here, others): (Vec<_>, _) = open.into_iter().partition(|one| one.by.index == link);
        open = others;
        let ips: Vec<IpAddr> = here.iter().map(|one| one.ip).collect();
        let mut host = ctx.open_host_netlink()?;
        // Frames are lost until the link is running.
        Executor::new(&mut host, None, &ctx.interrupt)
            .wait_for_link_running(NetnsSide::Host, &name)?;
        let router = find_default_gateway(&mut host, link);
        let heard =
            match probe_with_retries(ctx, ProbeSourceInterface::new(link, mac), &ips, router) {
                Err(error) if !matches!(error.kind(), ErrorKind::Interrupted(_)) => {
                    // For example without CAP_NET_RAW.
                    ctx.warn(format!(
                        "cannot check whether the addresses are in use: {error}"
                    ));
                    arp_probe::NeighbourReplies::default()
                }
                heard => heard?,
            };
        let mut answers = ctx.probes.answers.borrow_mut();
        answers.extend(ips.iter().map(|ip| ((link, *ip), None)));
        let found = heard.from.iter().zip(&heard.macs);
        answers.extend(found.map(|(ip, mac)| ((link, *ip), Some(*mac))));
        let taken = answers.values().flatten().count();
        if taken > MAX_IN_USE_ADDRESSES {
            return Err(Error::conflict(format!(
                "neighbours on `{name}` answer for each of {taken} unregistered addresses"
            ))
            .with_hint(
                "a router may answer for others (proxy ARP): specify an address, or --no-probe",
            ));
        }
    }
    Ok(any)
}

/// Probes the addresses and the router. If not even the router answers, the probe is repeated,
/// since a switch takes a while to enable a port.
fn probe_with_retries(
    ctx: &Context,
    by: ProbeSourceInterface,
    ips: &[IpAddr],
    router: Option<IpAddr>,
) -> Result<arp_probe::NeighbourReplies> {
    let asked: Vec<IpAddr> = ips.iter().copied().chain(router).collect();
    let mut heard = arp_probe::NeighbourReplies::default();
    for _ in 0..MAX_PROBE_ROUNDS {
        heard = arp_probe::probe_addresses_in_use(by, &asked, &ctx.interrupt)?;
        process::close_sockets_in_background(std::mem::take(&mut heard.spent));
        if router.is_none() || !heard.from.is_empty() {
            break;
        }
    }
    Ok(heard)
}

/// Whether a machine without a record answers for an address on a link.
pub fn is_address_in_use(ctx: &Context, ip: IpAddr, link: &IfName) -> Result<bool> {
    let mut host = ctx.open_host_netlink()?;
    let found = links::find(&mut host, link)?.filter(|link| link.up && link.carrier);
    let Some((mac, by)) = found.and_then(|link| Some((link.mac?, link))) else {
        return Ok(false);
    };
    if !may_reach_unrecorded_hosts(ctx, &mut host, &by)? {
        return Ok(false);
    }
    // Frames are lost until the link is running.
    Executor::new(&mut host, None, &ctx.interrupt).wait_for_link_running(NetnsSide::Host, link)?;
    let by = ProbeSourceInterface::new(by.index, mac);
    Ok(!probe_with_retries(ctx, by, &[ip], None)?.from.is_empty())
}

/// Whether machines without a record may be on a link's segment.
pub fn may_reach_unrecorded_hosts(
    ctx: &Context,
    host: &mut NetlinkSocket,
    link: &Link,
) -> Result<bool> {
    Ok(!link.is_bridge() || has_ports_to_unrecorded_hosts(ctx, host, link)?)
}

/// The host's link in one of these subnets.
pub fn find_link_in_subnets(
    host: &mut NetlinkSocket,
    subnets: &[IpNetwork],
) -> Result<Option<Link>> {
    let held = links::list_addresses(host)?;
    let mut held = held.iter();
    let overlaps = |own: IpNetwork| {
        let mut subnets = subnets.iter();
        subnets.any(|subnet| subnet.contains(own.ip()) || own.contains(subnet.network()))
    };
    let near = held.find(|held| overlaps(held.ip) && !held.link_scope);
    let found = near.map(|near| link::get_by_index(host, near.link));
    let found = found
        .transpose()
        .or_fail_with(|| "cannot look up the host's links".into())?;
    Ok(found.flatten())
}

/// The gateway of the host's default route over a link.
fn find_default_gateway(host: &mut NetlinkSocket, link: u32) -> Option<IpAddr> {
    let mut all = route::list_main_table(host).ok()?.into_iter();
    let route = all.find(|route| route.link == link && route.is_default())?;
    route.gateway
}

/// Refuses addresses that a neighbour uses, and queues probes for those not yet probed.
pub(super) fn reject_used_or_queue_probes(
    ctx: &Context,
    query: &AddressConflictQuery<'_>,
) -> Result<()> {
    let running = query.asked_by.iter().filter(|link| link.up && link.carrier);
    for (link, mac) in running.filter_map(|link| Some((link, link.mac?))) {
        for ip in query.ips {
            let Some(holder) = ctx.probes.owner_mac_or_queue_probe(*ip, link, mac) else {
                continue;
            };
            let error = address_in_use_error(*ip, holder, link);
            let AddressRequesterKind::Attachment(reserved) = query.taker else {
                return Err(error.with_hint("specify another address"));
            };
            // For a recorded holder, the reservation fails later with a better message than a MAC.
            let bars = |conflict: &AddressConflict| {
                let held = &conflict.held;
                conflict.ip == *ip
                    && (held.owner.is_some() || held.holder.is_some() || !reserved.contains(ip))
            };
            if !conflicts::find_owners_and_prune_stale(ctx, query)?
                .iter()
                .any(bars)
            {
                return Err(error
                    .with_hint("specify another address, or `auto`")
                    .with_hint("to use it anyway, pass --no-probe"));
            }
        }
    }
    Ok(())
}

/// Refuses to restore addresses that a neighbour has taken meanwhile. Also fails if a probe is
/// still due.
pub fn reject_ips_taken_before_restore(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
    attach_point: &AttachPoint,
    ips: impl Iterator<Item = IpAddr>,
) -> Result<()> {
    let mut ips = ips.peekable();
    if record.leasing.unprobed || ips.peek().is_none() {
        return Ok(());
    }
    let Some((link, mac)) = find_probe_link(
        ctx,
        host,
        record.nic_mode(),
        record.vlan.as_ref(),
        attach_point,
    )?
    else {
        return Ok(());
    };
    for ip in ips {
        // The attachment's old link may still answer from a dying namespace.
        let other = ctx.probes.owner_mac_or_queue_probe(ip, link, mac);
        if let Some(holder) = other.filter(|holder| *holder != record.mac) {
            let AttachmentId { target, ifname, .. } = &record.owner;
            return Err(address_in_use_error(ip, holder, link)
                .with_hint("take it from that machine, and repair again")
                .with_hint(format!(
                    "or free it, and attach with another: netpipe detach {target} {ifname}"
                )));
        }
    }
    ctx.probes.fail_and_schedule_if_pending()
}

fn address_in_use_error(ip: IpAddr, holder: Mac, link: &Link) -> Error {
    let name = &link.name;
    Error::conflict(format!(
        "{ip} is in use: {holder} answers for it on `{name}`"
    ))
}

/// The host link on which to probe; none if there are no unrecorded machines or no way to ask them.
pub fn find_probe_link<'l>(
    ctx: &Context,
    host: &mut NetlinkSocket,
    mode: Option<NicSubinterfaceMode>,
    vlan: Option<&PortVlanMode>,
    attach_point: &'l AttachPoint,
) -> Result<Option<(&'l Link, Mac)>> {
    let link = match attach_point {
        AttachPoint::OnNic(nic) if mode.is_some_and(NicSubinterfaceMode::is_routed) => {
            tracing::debug!(
                link = nic.link.name,
                "no broadcasts, so no neighbour is asked"
            );
            None
        }
        // A VLAN that does not exist yet has no link to probe on.
        AttachPoint::OnNic(nic) => nic.parent_link(),
        AttachPoint::Nic(LinkKind::Phys, link) => Some(link),
        AttachPoint::Bridge(ExistingOrMissingBridge::Existing(link))
            if is_host_in_vlan(vlan, link) && has_ports_to_unrecorded_hosts(ctx, host, link)? =>
        {
            Some(link)
        }
        _ => None,
    };
    let link = link.filter(|link| link.up && link.carrier);
    Ok(link.and_then(|link| Some((link, link.mac?))))
}

/// Whether the host's own frames reach a port's VLAN.
pub fn is_host_in_vlan(vlan: Option<&PortVlanMode>, bridge: &Link) -> bool {
    match vlan {
        None => true,
        Some(PortVlanMode::Access(id)) => bridge.vlan_filtering && bridge.default_pvid == Some(*id),
        Some(PortVlanMode::Trunk(_)) => false,
    }
}

/// Whether a bridge has ports that lead to machines of which this store has no record.
pub fn has_ports_to_unrecorded_hosts(
    ctx: &Context,
    host: &mut NetlinkSocket,
    bridge: &Link,
) -> Result<bool> {
    if let Some(known) = ctx.probes.bridges.borrow().get(&bridge.index) {
        return Ok(*known);
    }
    let cannot = || format!("cannot look up the ports of `{}`", bridge.name);
    let ports = link::list_bridge_ports(host, bridge.index).or_fail_with(cannot)?;
    let own = ctx.store_id()?;
    let is_known = |port: &Link| {
        let Some(alias) = port
            .alias
            .as_deref()
            .filter(|_| links::has_owner_mark(port))
        else {
            return false;
        };
        // Marks of older releases have no store id.
        let ours = StoreId::from_owner_mark(alias).is_none_or(|store| store == own);
        ours && (!tunnel::is_tunnel_mark(alias) || ctx.records.has_other_hosts_records())
    };
    let leads_out = !ports.iter().all(is_known);
    let mut bridges = ctx.probes.bridges.borrow_mut();
    bridges.insert(bridge.index, leads_out);
    Ok(leads_out)
}
