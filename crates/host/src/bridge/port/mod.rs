//! Adds host NICs to bridges, and optionally moves their addresses to the bridge.

mod facts;
mod firewall;
mod managers;
mod resource;

pub use facts::way_out;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::{host_bridge, owner};
use crate::address::of_link::{self, Stage};
use crate::lifecycle::{self, install};
use crate::manager::Advice;
use netpipe_base::{Error, Result};
use netpipe_context::messages::{planned, while_doing};
use netpipe_context::undo::run_or_undo;
use netpipe_context::{Context, links};
use netpipe_plan::port::{Facts, give_back, join};
use netpipe_plan::{LanStep, Step};
use netpipe_registry::keys;
use netpipe_registry::port::{MovedConfig, PortRecord};
use netpipe_registry::single::Single as _;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::neighbour::{self, Question};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::process;

/// The longest wait for gateways to answer before the move.
const PATIENCE: Duration = Duration::from_secs(3);

#[derive(Debug, Clone)]
pub struct Request {
    pub bridge: IfName,
    pub nic: IfName,
    pub take: bool,
    pub confirm: Option<u32>,
    /// Whether to refuse a move that changes what the firewall lets pass.
    pub firewall: bool,
}

#[derive(Debug, Default)]
pub struct Added {
    pub made: bool,
    pub moved: Option<MovedConfig>,
    pub confirmed: Vec<IpAddr>,
}

#[derive(Debug)]
pub struct Port {
    pub link: Link,
    pub record: Option<PortRecord>,
}

impl Port {
    pub fn is_attachment(&self) -> bool {
        links::is_marked(&self.link)
    }
}

/// The bridge's and the NIC's names as the port's record has them, or will have them.
pub fn names(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<(IfName, IfName)> {
    match of(ctx, bridge, nic)? {
        Some(record) => Ok((record.bridge, record.nic)),
        None => Ok((ctx.link_name(bridge)?, ctx.link_name(nic)?)),
    }
}

pub fn add(ctx: &Context, request: &Request) -> Result<Added> {
    let Request { bridge, nic, .. } = request;
    add_inner(ctx, request)
        .map_err(|error| error.while_doing(&format!("cannot make `{nic}` a port of `{bridge}`")))
}

fn add_inner(ctx: &Context, request: &Request) -> Result<Added> {
    let _lock = ctx.lock_port(&request.bridge, &request.nic)?;
    let mut netlink = ctx.host_netlink()?;
    let added = match known(ctx, &mut netlink, request)? {
        Some(known) => known,
        None => {
            let earlier = of(ctx, &request.bridge, &request.nic)?;
            make(ctx, &mut netlink, request, earlier.as_ref(), false)?
        }
    };
    // The port is made, so a failure to look must not fail the command.
    if let Ok(Some(record)) = of(ctx, &request.bridge, &request.nic)
        && let Ok(Some(advice)) = advice(ctx, &record)
    {
        ctx.warn(advice.to_string());
    }
    Ok(added)
}

/// What the user has to change so that the host's network manager agrees with a port.
pub fn advice(ctx: &Context, record: &PortRecord) -> Result<Option<Advice>> {
    let facts = facts::read(ctx, &mut ctx.host_netlink()?, &record.bridge, &record.nic)?;
    Ok(managers::advice(record, &facts))
}

/// The same for a port that has no record of its own.
pub fn plain_advice(ctx: &Context, bridge: &IfName, nic: &IfName) -> Option<Advice> {
    let link = links::find(&mut ctx.host_netlink().ok()?, nic).ok()?;
    managers::plain_advice(&link?, bridge, nic)
}

/// Adds an unrecorded port, or recreates one from an earlier boot.
fn make(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &Request,
    earlier: Option<&PortRecord>,
    is_repair: bool,
) -> Result<Added> {
    let facts = facts::read(ctx, netlink, &request.bridge, &request.nic)?;
    let mut record = facts::record(ctx, request, &facts, is_repair)?;
    if is_repair && request.take {
        managers::await_addresses(&record, &facts)?;
    }
    record.lifecycle.restoring = earlier.is_some();
    // Restoring a port gives it no new owner.
    if let Some(earlier) = earlier.filter(|_| is_repair || record.topology.is_some()) {
        record.topology.clone_from(&earlier.topology);
    }
    if record.was_port && record.moved.is_none() {
        // Someone else made it a port, so it needs no record.
        earlier.map_or(Ok(()), |earlier| ctx.registry()?.forget(earlier))?;
        return Ok(Added::default());
    }
    firewall::refuse_difference(request, &record, earlier)?;
    let confirm = confirmed(ctx, request, &record, &facts)?;
    let confirmed = confirm.iter().flat_map(|(questions, _)| questions);
    let confirmed = confirmed.map(|question| question.neighbour).collect();
    let steps = steps(&record, &facts, confirm);
    install(ctx, netlink, earlier, &record, &steps)?;
    Ok(Added {
        made: true,
        moved: record.moved,
        confirmed,
    })
}

/// The existing record, if it matches the request. Leftovers of a crash are recovered first.
fn known(ctx: &Context, netlink: &mut NetlinkSocket, request: &Request) -> Result<Option<Added>> {
    let Some(record) = of(ctx, &request.bridge, &request.nic)? else {
        return Ok(None);
    };
    let Some(record) = lifecycle::recover(ctx, netlink, &record)?.remaining() else {
        return Ok(None);
    };
    let facts = facts::read(ctx, netlink, &record.bridge, &record.nic)?;
    same(&record, request, &facts)?;

    // A command makes a topology's port permanent.
    if record.topology.is_some() && ctx.origin.topology().is_none() {
        let permanent = PortRecord {
            topology: None,
            ..record.clone()
        };
        ctx.registry()?.swap(&record, &permanent)?;
    }
    Ok(Some(Added {
        moved: record.moved,
        ..Added::default()
    }))
}

/// Refuses a record that differs from the request or from the kernel.
fn same(record: &PortRecord, request: &Request, facts: &Facts) -> Result<()> {
    let (bridge, nic) = (&record.bridge, &record.nic);
    if record.moved.is_some() != request.take {
        let how = match record.moved {
            Some(_) => "with its addresses",
            None => "without its addresses",
        };
        let doing = format!("it is one already, {how}");
        return Err(Error::conflict(doing).hint(format!(
            "take it out first: netpipe bridge port del {bridge} {nic}"
        )));
    }
    match join(record, facts, None).is_empty() {
        true => Ok(()),
        false => Err(
            Error::conflict("it is one already, but it differs from the record")
                .hint("see `netpipe check`; `netpipe check --repair` restores it"),
        ),
    }
}

fn steps(record: &PortRecord, facts: &Facts, confirm: Option<(Vec<Question>, u32)>) -> Vec<Step> {
    let mut steps = join(record, facts, confirm);
    if record.moved.is_some() {
        // Not all that are recorded: an address whose lease has ended may be another host's now.
        let new = steps.iter().filter_map(|step| match step {
            Step::Lan(LanStep::AddAddress { address, .. }) => Some(address),
            _ => None,
        });
        let held = facts.addresses_of(facts.bridge.as_ref());
        let addresses = held.into_iter().chain(new).map(|address| address.ip.ip());
        let addresses = addresses.collect();
        steps.extend(announce(&record.bridge, record.nic_mac, addresses));
    }
    steps
}

fn announce(dev: &IfName, mac: Option<netpipe_spec::Mac>, addresses: Vec<IpAddr>) -> Option<Step> {
    let (dev, mac) = (dev.clone(), mac?);
    let step = LanStep::Announce {
        dev,
        mac,
        addresses,
    };
    Some(Step::Lan(step))
}

/// The gateways that answer now, and so must answer after the move. Warns about the others.
fn confirmed(
    ctx: &Context,
    request: &Request,
    record: &PortRecord,
    facts: &Facts,
) -> Result<Option<(Vec<Question>, u32)>> {
    let (Some(seconds), Some(moved)) = (request.confirm, &record.moved) else {
        return Ok(None);
    };
    let mut questions = facts::gateways(moved, facts);
    let (Some(nic), Some(mac)) = (&facts.nic, record.nic_mac) else {
        return Ok(None);
    };
    if questions.is_empty() {
        ctx.warn(format!(
            "no route of `{}` has a gateway: nothing to confirm",
            nic.name
        ));
        return Ok(None);
    }
    let end = Instant::now() + PATIENCE.min(Duration::from_secs(seconds.into()));
    let by = neighbour::AskingLink::new(nic.index, mac);
    let answers = neighbour::ask(by, &questions, end, &ctx.interrupt)?;
    process::close_in_background(answers.spent);
    for question in &questions {
        let gateway = question.neighbour;
        if !answers.from.contains(&gateway) {
            ctx.warn(format!(
                "gateway `{gateway}` does not answer before the move, so netpipe does not wait for \
                 it afterwards"
            ));
        }
    }
    questions.retain(|question| answers.from.contains(&question.neighbour));
    Ok((!questions.is_empty()).then_some((questions, seconds)))
}

pub fn preview(ctx: &Context, request: &Request) -> Result<Vec<String>> {
    let (bridge, nic) = (&request.bridge, &request.nic);
    let doing = format!("cannot make `{nic}` a port of `{bridge}`");
    planned(&doing, || {
        let facts = facts::read(ctx, &mut ctx.host_netlink()?, bridge, nic)?;
        let earlier = of(ctx, bridge, nic)?;
        if let Some(record) = &earlier
            && lifecycle::is_active_now(ctx, record)?
        {
            return same(record, request, &facts).map(|()| Vec::new());
        }
        let record = facts::record(ctx, request, &facts, false)?;
        firewall::refuse_difference(request, &record, earlier.as_ref())?;
        if earlier.is_none() {
            of_link::admit_listed(ctx, &record.host_addresses(), Stage::Planned)?;
        }
        if let Some(advice) = managers::advice(&record, &facts) {
            ctx.warn(advice.to_string());
        }
        let confirm = record.moved.as_ref().zip(request.confirm);
        let confirm = confirm.map(|(moved, seconds)| (facts::gateways(moved, &facts), seconds));
        Ok(steps(
            &record,
            &facts,
            confirm.filter(|(asked, _)| !asked.is_empty()),
        ))
    })
}

/// Takes an interface out of a bridge and restores its configuration. Returns whether it was a
/// port. Once the record is marked as leaving, signals are ignored.
///
/// # Errors
/// Not found; a conflict if the link is netpipe's own or another device's port; or a failed step,
/// after which repeating the command continues.
pub fn del(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<bool> {
    while_doing(&format!("cannot take `{nic}` out of `{bridge}`"), || {
        let _lock = ctx.lock_port(bridge, nic)?;
        let mut netlink = ctx.host_netlink()?;
        let was_port = match of(ctx, bridge, nic)? {
            None => match unrecorded(ctx, &mut netlink, bridge, nic) {
                // The link is gone or in another bridge: only drop it from the bridge's record.
                Err(_) if forget_plain(ctx, bridge, nic)? => return Ok(true),
                steps => {
                    let steps = steps?;
                    run_or_undo(ctx, &mut netlink, &steps)?;
                    !steps.is_empty()
                }
            },
            Some(record) => {
                may_return(ctx, &record)?;
                ctx.interrupt.check()?;
                lifecycle::remove(ctx, &mut netlink, &record)?;
                true
            }
        };
        forget_plain(ctx, bridge, nic)?;
        Ok(was_port)
    })
}

/// Drops a port from its bridge's recorded options. Returns whether it was listed.
fn forget_plain(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<bool> {
    super::recorded_vlans::forget(ctx, bridge, nic)?;
    let mut was_one = false;
    owner::change(ctx, bridge, |made| {
        was_one = made.ports.contains(nic);
        made.ports.retain(|port| port != nic);
    })?;
    Ok(was_one)
}

pub fn preview_del(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<Vec<String>> {
    let doing = format!("cannot take `{nic}` out of `{bridge}`");
    planned(&doing, || {
        let mut netlink = ctx.host_netlink()?;
        match of(ctx, bridge, nic)? {
            None => unrecorded(ctx, &mut netlink, bridge, nic),
            Some(record) => {
                let facts = facts::read(ctx, &mut netlink, bridge, nic)?;
                may_return(ctx, &record)?;
                Ok(return_steps(&record, &facts, true))
            }
        }
    })
}

fn may_return(ctx: &Context, record: &PortRecord) -> Result<()> {
    if record.moved.is_none() || record.lifecycle.leaving {
        return Ok(());
    }
    let facts = facts::read(ctx, &mut ctx.host_netlink()?, &record.bridge, &record.nic)?;
    managers::refuse_cutting_off(record, &facts)?;
    facts::refuse_pinned(ctx, &record.bridge)
}

/// The steps that restore the NIC, and announce the addresses that the bridge keeps.
fn return_steps(record: &PortRecord, facts: &Facts, leave: bool) -> Vec<Step> {
    let mut steps = give_back(record, facts, leave);
    let Some(moved) = &record.moved else {
        return steps;
    };
    let kept = facts.addresses_of(facts.bridge.as_ref()).into_iter();
    let mut taken = moved.addresses.iter().chain(&moved.copied);
    let kept = kept.filter(|held| !taken.any(|own| own.is_same(held)));
    let kept: Vec<_> = kept.map(|address| address.ip.ip()).collect();
    if moved.bridge_up && !kept.is_empty() && !steps.is_empty() {
        steps.extend(announce(&record.bridge, moved.bridge_mac, kept));
    }
    steps
}

fn unrecorded(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    nic: &IfName,
) -> Result<Vec<Step>> {
    let facts = facts::read(ctx, netlink, bridge, nic)?;
    let absent = |what: &str, name: &IfName| {
        Error::not_found(format!("there is no {what} `{name}` on this host")).hint("see `ip link`")
    };
    let held = facts.bridge.as_ref();
    let held = held.ok_or_else(|| absent("bridge", bridge))?;
    if !held.is_bridge() {
        return Err(Error::conflict(format!("`{bridge}` is not a bridge"))
            .hint("the bridge comes first, then the interface"));
    }
    let found = facts.nic.as_ref().ok_or_else(|| absent("link", nic))?;
    let Some(master) = found.master else {
        return Ok(Vec::new());
    };
    if master != held.index {
        let why = format!("`{nic}` is a port of another device");
        return Err(Error::conflict(why).hint("see `ip link`"));
    }
    if links::is_marked(found) {
        return Err(Error::conflict(format!("`{nic}` is netpipe's own link"))
            .hint("see `netpipe list`, and detach it: netpipe detach"));
    }
    Ok(vec![Step::set_master(nic, None, Some(bridge))])
}

pub fn list(ctx: &Context, name: &IfName) -> Result<Vec<Port>> {
    let found = host_bridge::existing(ctx, name)?;
    let mut records = records_of(ctx, name)?;
    let ports = found.ports.into_iter().map(|link| {
        let own = records
            .iter()
            .position(|record| record.nic.as_str() == link.name);
        Port {
            record: own.map(|at| records.swap_remove(at)),
            link,
        }
    });
    Ok(ports.collect())
}

fn of(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<Option<PortRecord>> {
    ctx.registry()?.single(&keys::port(&ctx.host, bridge, nic))
}

pub fn records_of(ctx: &Context, bridge: &IfName) -> Result<Vec<PortRecord>> {
    let all = ctx
        .registry()?
        .singles(&keys::ports_of(&ctx.host, bridge))?;
    all.into_iter().collect()
}

/// Whether a port has given the bridge its addresses, and with them its MAC and MTU.
pub(crate) fn has_taken_addresses(ctx: &Context, bridge: &IfName) -> Result<bool> {
    Ok(records_of(ctx, bridge)?
        .iter()
        .any(|port| port.moved.is_some()))
}

/// Refuses to remove a bridge that holds a port's addresses, which would be lost with it.
pub fn refuse_holder(ctx: &Context, bridge: &IfName) -> Result<()> {
    let all = records_of(ctx, bridge)?;
    match all.iter().find(|record| record.moved.is_some()) {
        None => Ok(()),
        Some(PortRecord { nic, .. }) => Err(Error::conflict(format!(
            "it has the addresses of `{nic}`"
        ))
        .hint(format!(
            "return them first: netpipe bridge port del {bridge} {nic}"
        ))),
    }
}

pub fn forget_all(ctx: &Context, bridge: &IfName) -> Result<()> {
    let registry = ctx.registry()?;
    let all = records_of(ctx, bridge)?;
    all.iter().try_for_each(|record| registry.forget(record))
}
