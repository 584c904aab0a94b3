//! Lowers the MTU of a bridge's attachments to that of its tunnel, on both ends of each veth pair.
//! A tunnel drops larger packets silently.

use ipnetwork::IpNetwork;

use netpipe_base::{Error, Kind, Result};
use netpipe_context::targets::site::Site;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::undo::commit_or_undo;
use netpipe_context::{Context, links};
use netpipe_plan::{Side, Step};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, LEAST_MTU_OF_IPV6};

/// The host ends that [`fit`] adjusts.
pub fn ends(ctx: &Context, bridge: &IfName) -> Result<Vec<IfName>> {
    let users = ctx.registry()?.users_of(bridge)?.into_iter();
    Ok(users.filter_map(|record| record.host_ifname).collect())
}

/// Lowers and records the MTU of the attachments that a tunnel may carry. The caller must
/// hold no bridge or tunnel lock, because target locks come first. A failure is only a warning,
/// since the tunnel works anyway.
pub fn fit(ctx: &Context, tunnel: &TunnelRecord) {
    let (Some(bridge), vlan, mtu) = (&tunnel.bridge, tunnel.vlan, tunnel.mtu) else {
        return;
    };
    let users = ctx.registry().and_then(|all| all.users_of(bridge));
    let users = users.unwrap_or_else(|error| {
        ctx.warn(format!(
            "attachments to `{bridge}` may send packets longer than {mtu}, which the tunnel drops: \
             {error}"
        ));
        Vec::new()
    });
    let leads_there = |record: &AttachmentRecord| match (record.access_vlan(), vlan) {
        (Some(own), Some(of_tunnel)) => own == of_tunnel,
        _ => true,
    };
    let wider = |record: &&AttachmentRecord| record.mtu > mtu && leads_there(record);
    for record in users.iter().filter(wider) {
        let Err(error) = one(ctx, record, mtu) else {
            continue;
        };
        let (target, ifname) = (&record.owner.target, &record.owner.ifname);
        ctx.warn(format!(
            "`{ifname}` of `{target}` keeps its MTU of {}, and the tunnel drops its packets longer \
             than {mtu}: {error}",
            record.mtu
        ));
        if matches!(error.kind(), Kind::Interrupted(_)) {
            return;
        }
    }
}

fn one(ctx: &Context, seen: &AttachmentRecord, mtu: u32) -> Result<()> {
    let Some(locked) = target_state::locked(ctx, seen)? else {
        return Ok(());
    };
    let registry = ctx.registry()?;
    let record = &locked.record;
    if record.is_unfinished() {
        return Err(Error::failed("a command that worked on it did not finish")
            .hint("`netpipe check --repair` settles it"));
    }
    if mtu < LEAST_MTU_OF_IPV6 && record.own_addresses().iter().any(IpNetwork::is_ipv6) {
        return Err(Error::failed(format!(
            "it has IPv6 addresses, which need an MTU of {LEAST_MTU_OF_IPV6}"
        )));
    }
    let narrow = AttachmentRecord {
        mtu,
        asked_mtu: record.asked_mtu.or(Some(record.mtu)),
        ..record.clone()
    };
    registry.update(record, &narrow)?;
    // A stopped target gets the MTU from its record when it starts.
    let done = match &locked.target_state {
        TargetState::Here(place) => {
            let site = Site::open(ctx, place, |_| Vec::new());
            site.and_then(|mut site| set(ctx, &mut site, &narrow))
        }
        _ => Ok(()),
    };
    done.inspect_err(|_| {
        // Report the first error; `check` finds any remaining drift.
        let _ = registry.update(&narrow, record);
    })
}

fn set(ctx: &Context, site: &mut Site<'_>, record: &AttachmentRecord) -> Result<()> {
    let mut steps = Vec::new();
    let dev = &record.owner.ifname;
    // Lower the sending end first.
    let inner = site.inside.link(dev).map(|link| link.mtu);
    if let Some(before) = inner.filter(|before| *before > record.mtu) {
        steps.push(Step::set_mtu(Side::Target, dev, record.mtu, before));
    }
    if let Some(name) = &record.host_ifname {
        let outer = links::find(&mut site.host, name)?.map(|link| link.mtu);
        if let Some(before) = outer.filter(|before| *before > record.mtu) {
            steps.push(Step::set_mtu(Side::Host, name, record.mtu, before));
        }
    }
    let mut executor = site.executor(ctx);
    let outcome = executor.run(&steps);
    commit_or_undo(executor, outcome, || Ok(()))
}
