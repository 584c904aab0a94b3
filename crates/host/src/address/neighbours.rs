//! Duplicate address detection: probes a segment before an address is used there.
//!
//! Unrecorded machines can be behind a NIC, or behind a bridge port that is not netpipe's. A probe
//! for a free address must wait for a timeout. So a plan only lists the probes that it needs and
//! fails; netpipe then sends them without holding locks, and plans again.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{Taker, Wanted, rivals};
use netpipe_base::{Context as _, Error, Kind, Result};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_plan::Side;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_registry::{Taken, tunnel};
use netpipe_resolve::host::{AttachPoint, Bridge};
use netpipe_spec::{IfName, LinkKind, Mac, NicMode, PortVlan, StoreId};
use netpipe_sys::link::{self, Link};
use netpipe_sys::neighbour::{self, AskingLink};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{process, route};

/// The number of probe rounds, 1.2 s in all, if neither a host nor the router answers.
const ROUNDS: u32 = 4;

/// The number of addresses found in use after which automatic allocation gives up.
const MOST_TAKEN: usize = 512;

/// Sends the due probes, in one batch per link. Returns whether there were any.
pub fn ask(ctx: &Context) -> Result<bool> {
    ctx.probes.open.take();
    let mut open = ctx.probes.due.take();
    let any = !open.is_empty();
    while let Some(first) = open.first() {
        let (link, mac, name) = (first.by.index, first.mac, first.by.name.parse()?);
        let (here, others): (Vec<_>, _) = open.into_iter().partition(|one| one.by.index == link);
        open = others;
        let ips: Vec<IpAddr> = here.iter().map(|one| one.ip).collect();
        let mut host = ctx.host_netlink()?;
        // Frames are lost until the link is running.
        Executor::new(&mut host, None, &ctx.interrupt).await_running(Side::Host, &name)?;
        let router = router_by(&mut host, link);
        let heard = match probe(ctx, AskingLink::new(link, mac), &ips, router) {
            Err(error) if !matches!(error.kind(), Kind::Interrupted(_)) => {
                // For example without CAP_NET_RAW.
                ctx.warn(format!(
                    "cannot check whether the addresses are in use: {error}"
                ));
                neighbour::Answers::default()
            }
            heard => heard?,
        };
        let mut answers = ctx.probes.answers.borrow_mut();
        answers.extend(ips.iter().map(|ip| ((link, *ip), None)));
        let found = heard.from.iter().zip(&heard.macs);
        answers.extend(found.map(|(ip, mac)| ((link, *ip), Some(*mac))));
        let taken = answers.values().flatten().count();
        if taken > MOST_TAKEN {
            return Err(Error::conflict(format!(
                "neighbours on `{name}` answer for each of {taken} unregistered addresses"
            ))
            .hint(
                "a router may answer for others (proxy ARP): specify an address, or --no-probe",
            ));
        }
    }
    Ok(any)
}

/// Probes the addresses and the router. If not even the router answers, the probe is repeated,
/// since a switch takes a while to enable a port.
fn probe(
    ctx: &Context,
    by: AskingLink,
    ips: &[IpAddr],
    router: Option<IpAddr>,
) -> Result<neighbour::Answers> {
    let asked: Vec<IpAddr> = ips.iter().copied().chain(router).collect();
    let mut heard = neighbour::Answers::default();
    for _ in 0..ROUNDS {
        heard = neighbour::probe(by, &asked, &ctx.interrupt)?;
        process::close_in_background(std::mem::take(&mut heard.spent));
        if router.is_none() || !heard.from.is_empty() {
            break;
        }
    }
    Ok(heard)
}

/// Whether a machine without a record answers for an address on a link.
pub fn is_used(ctx: &Context, ip: IpAddr, link: &IfName) -> Result<bool> {
    let mut host = ctx.host_netlink()?;
    let found = links::find(&mut host, link)?.filter(|link| link.up && link.carrier);
    let Some((mac, by)) = found.and_then(|link| Some((link.mac?, link))) else {
        return Ok(false);
    };
    if !is_open(ctx, &mut host, &by)? {
        return Ok(false);
    }
    // Frames are lost until the link is running.
    Executor::new(&mut host, None, &ctx.interrupt).await_running(Side::Host, link)?;
    let by = AskingLink::new(by.index, mac);
    Ok(!probe(ctx, by, &[ip], None)?.from.is_empty())
}

/// Whether machines without a record may be on a link's segment.
pub fn is_open(ctx: &Context, host: &mut NetlinkSocket, link: &Link) -> Result<bool> {
    Ok(!link.is_bridge() || leads_out(ctx, host, link)?)
}

/// The host's link in one of these subnets.
pub fn near(host: &mut NetlinkSocket, subnets: &[IpNetwork]) -> Result<Option<Link>> {
    let held = links::addresses(host)?;
    let mut held = held.iter();
    let overlaps = |own: IpNetwork| {
        let mut subnets = subnets.iter();
        subnets.any(|subnet| subnet.contains(own.ip()) || own.contains(subnet.network()))
    };
    let near = held.find(|held| overlaps(held.ip) && !held.link_scope);
    let found = near.map(|near| link::get_by_index(host, near.link));
    let found = found
        .transpose()
        .or_failed(|| "cannot look up the host's links".into())?;
    Ok(found.flatten())
}

/// The gateway of the host's default route over a link.
fn router_by(host: &mut NetlinkSocket, link: u32) -> Option<IpAddr> {
    let mut all = route::list(host).ok()?.into_iter();
    let route = all.find(|route| route.link == link && route.is_default())?;
    route.gateway
}

/// Refuses addresses that a neighbour uses, and queues probes for those not yet probed.
pub(super) fn check(ctx: &Context, wanted: &Wanted<'_>) -> Result<()> {
    let running = wanted
        .asked_by
        .iter()
        .filter(|link| link.up && link.carrier);
    for (link, mac) in running.filter_map(|link| Some((link, link.mac?))) {
        for ip in wanted.ips {
            let Some(holder) = ctx.probes.holder(*ip, link, mac) else {
                continue;
            };
            let error = in_use(*ip, holder, link);
            let Taker::Attachment(reserved) = wanted.taker else {
                return Err(error.hint("specify another address"));
            };
            // For a recorded holder, the reservation fails later with a better message than a MAC.
            let bars = |taken: &Taken| {
                let held = &taken.held;
                taken.ip == *ip
                    && (held.owner.is_some() || held.holder.is_some() || !reserved.contains(ip))
            };
            if !rivals::recorded(ctx, wanted)?.iter().any(bars) {
                return Err(error
                    .hint("specify another address, or `auto`")
                    .hint("to use it anyway, pass --no-probe"));
            }
        }
    }
    Ok(())
}

/// Refuses to restore addresses that a neighbour has taken meanwhile. Also fails if a probe is
/// still due.
pub fn check_again(
    ctx: &Context,
    host: &mut NetlinkSocket,
    record: &AttachmentRecord,
    on: &AttachPoint,
    ips: impl Iterator<Item = IpAddr>,
) -> Result<()> {
    let mut ips = ips.peekable();
    if record.leasing.unprobed || ips.peek().is_none() {
        return Ok(());
    }
    let Some((link, mac)) = asked_by(ctx, host, record.mode(), record.vlan.as_ref(), on)? else {
        return Ok(());
    };
    for ip in ips {
        // The attachment's old link may still answer from a dying namespace.
        let other = ctx.probes.holder(ip, link, mac);
        if let Some(holder) = other.filter(|holder| *holder != record.mac) {
            let Owner { target, ifname, .. } = &record.owner;
            return Err(in_use(ip, holder, link)
                .hint("take it from that machine, and repair again")
                .hint(format!(
                    "or free it, and attach with another: netpipe detach {target} {ifname}"
                )));
        }
    }
    ctx.probes.complete()
}

fn in_use(ip: IpAddr, holder: Mac, link: &Link) -> Error {
    let name = &link.name;
    Error::conflict(format!(
        "{ip} is in use: {holder} answers for it on `{name}`"
    ))
}

/// The host link on which to probe; none if there are no unrecorded machines or no way to ask them.
pub fn asked_by<'l>(
    ctx: &Context,
    host: &mut NetlinkSocket,
    mode: Option<NicMode>,
    vlan: Option<&PortVlan>,
    on: &'l AttachPoint,
) -> Result<Option<(&'l Link, Mac)>> {
    let link = match on {
        AttachPoint::OnNic(nic) if mode.is_some_and(NicMode::is_routed) => {
            tracing::debug!(
                link = nic.link.name,
                "no broadcasts, so no neighbour is asked"
            );
            None
        }
        // A VLAN that does not exist yet has no link to probe on.
        AttachPoint::OnNic(nic) => nic.parent(),
        AttachPoint::Nic(LinkKind::Phys, link) => Some(link),
        AttachPoint::Bridge(Bridge::Existing(link))
            if is_host_there(vlan, link) && leads_out(ctx, host, link)? =>
        {
            Some(link)
        }
        _ => None,
    };
    let link = link.filter(|link| link.up && link.carrier);
    Ok(link.and_then(|link| Some((link, link.mac?))))
}

/// Whether the host's own frames reach a port's VLAN.
pub fn is_host_there(vlan: Option<&PortVlan>, bridge: &Link) -> bool {
    match vlan {
        None => true,
        Some(PortVlan::Access(id)) => bridge.vlan_filtering && bridge.default_pvid == Some(*id),
        Some(PortVlan::Trunk(_)) => false,
    }
}

/// Whether a bridge has ports that lead to machines of which this store has no record.
pub fn leads_out(ctx: &Context, host: &mut NetlinkSocket, bridge: &Link) -> Result<bool> {
    if let Some(known) = ctx.probes.bridges.borrow().get(&bridge.index) {
        return Ok(*known);
    }
    let cannot = || format!("cannot look up the ports of `{}`", bridge.name);
    let ports = link::ports(host, bridge.index).or_failed(cannot)?;
    let own = ctx.store_id()?;
    let is_known = |port: &Link| {
        let Some(alias) = port.alias.as_deref().filter(|_| links::is_marked(port)) else {
            return false;
        };
        // Marks of older releases have no store id.
        let ours = StoreId::of_mark(alias).is_none_or(|store| store == own);
        ours && (!tunnel::is_tunnels(alias) || ctx.records.knows_other_hosts())
    };
    let leads_out = !ports.iter().all(is_known);
    let mut bridges = ctx.probes.bridges.borrow_mut();
    bridges.insert(bridge.index, leads_out);
    Ok(leads_out)
}
