//! The request of a bridge, port or tunnel for addresses.

use std::net::IpAddr;

pub use super::Stage;
use super::{Taker, Wanted, admit_now, neighbours, rivals, spaces};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_registry::host_address::{HostAddress, HostLink};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// [`super::admit`] for a link of this host. `ports` are the interfaces that are about to join it.
pub fn admit(
    ctx: &Context,
    link: &HostLink,
    stage: Stage,
    ips: &[IpAddr],
    ports: &[IfName],
) -> Result<()> {
    if ips.is_empty() {
        return Ok(());
    }
    let mut host = ctx.host_netlink()?;
    let found = links::find(&mut host, &link.link)?;
    found
        .iter()
        .for_each(|found| ctx.records.link_names.learn(found));
    let networks = ctx.registry()?.readable_networks()?;
    let spaces = spaces(ctx, &networks, Some(&link.segment()), None)?;
    let wanted = Wanted {
        networks: &networks,
        ..Wanted::new(Taker::Link(link, stage), ips, &spaces)
    };
    let asked_by = match stage {
        Stage::Planned => Vec::new(),
        _ => asked_by(ctx, &mut host, &wanted, found, ports)?,
    };
    let asked_by = &asked_by;
    admit_now(ctx, &mut host, &Wanted { asked_by, ..wanted })
}

/// The same for the addresses that one record lists.
pub fn admit_listed(ctx: &Context, listed: &[HostAddress], stage: Stage) -> Result<()> {
    let Some(HostAddress { holder, .. }) = listed.first() else {
        return Ok(());
    };
    let ips: Vec<_> = listed.iter().map(|one| one.ip).collect();
    admit(ctx, holder, stage, &ips, &[])
}

/// The links behind which a machine may have one of the addresses. Another host's entry for one is
/// a reason to ask too: only a probe shows for sure whether the two links are connected.
fn asked_by(
    ctx: &Context,
    host: &mut NetlinkSocket,
    wanted: &Wanted<'_>,
    found: Option<Link>,
    ports: &[IfName],
) -> Result<Vec<Link>> {
    let held = links::addresses(host)?;
    if wanted
        .ips
        .iter()
        .all(|ip| held.iter().any(|held| held.ip.ip() == *ip))
    {
        return Ok(Vec::new());
    }
    let mut all = Vec::new();
    for port in ports {
        all.extend(links::find(host, port)?.filter(|port| port.master.is_none()));
    }
    if let Some(bridge) = found.filter(|link| link.is_bridge() && link.carrier) {
        let is_far = |host: &String| *host != ctx.host;
        let is_elsewhere = rivals::recorded(ctx, wanted)?.iter().any(|taken| {
            taken.held.holder.iter().any(|link| is_far(&link.host))
                || taken.held.owner.iter().any(|owner| is_far(&owner.host))
        });
        if is_elsewhere || neighbours::leads_out(ctx, host, &bridge)? {
            all.push(bridge);
        }
    }
    Ok(all)
}
