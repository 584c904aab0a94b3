//! Compares and applies a file's bridges, each with its ports.

use std::net::IpAddr;

use super::repairs::Repairs;
use super::survey::Survey;
use super::{Action, Change, Prune, Sort};
use netpipe_base::{Error, Result};
use netpipe_context::messages::commands;
use netpipe_context::{Context, links};
use netpipe_host::bridge::change::{self, BridgeChange};
use netpipe_host::bridge::{self, NewBridge, port};
use netpipe_host::lifecycle;
use netpipe_reconcile::Kind;
use netpipe_registry::bridge::{BridgeRecord, MadeBridge};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::place::canonical;
use netpipe_spec::topology::BridgeItem;
use netpipe_spec::{Attachment, IfName, listed};

/// The work for one bridge.
#[derive(Debug)]
pub(super) struct Wanted {
    name: IfName,
    /// What the file has and the bridge's record lacks.
    more: Option<NewBridge>,
    /// The addresses that it gets once the file's attachments have given them up.
    pub later: Option<NewBridge>,
    /// The ports that have no record yet, or none that can be repaired.
    ports: Vec<port::Request>,
    /// Set if pruning changes the existing bridge; `more` then has all its options.
    exact: Option<BridgeChange>,
    /// Plain ports that neither the file nor the host has any more.
    gone: Vec<IfName>,
    /// The ports that pruning removes, each as the request that restores it.
    pruned: Vec<port::Request>,
    repairs: Repairs,
    pub commands: Vec<String>,
}

/// The change that a bridge needs, if any.
pub(super) fn assess(survey: &Survey<'_>, item: &BridgeItem) -> Option<(Change, Result<Wanted>)> {
    let action = match survey.is_coming(&item.name) {
        true => Action::Add,
        false => Action::Change,
    };
    let mut what = Vec::from_iter(item.ovs.then(|| "of Open vSwitch".to_owned()));
    if !item.addresses.is_empty() {
        what.push(format!("with {}", listed(&item.addresses)));
    }
    let mut change = Change::new(action, Sort::Bridge, &item.name, what.join(" "));
    let wanted = wanted(survey, item);
    if let Ok(wanted) = &wanted {
        if wanted.commands.is_empty() && wanted.exact.is_none() && wanted.repairs.is_empty() {
            return None;
        }
        change.reasons.clone_from(&wanted.repairs.reasons);
        change.reasons.extend(
            wanted
                .pruned
                .iter()
                .map(|port| format!("it has the port `{}`", port.nic)),
        );
        change
            .reasons
            .extend(wanted.exact.iter().flat_map(|exact| exact.reasons.clone()));
    }
    Some((change, wanted))
}

/// The part of a request that the record lacks, if there is one.
fn beyond(made: &MadeBridge, mut more: NewBridge) -> Option<NewBridge> {
    more.addresses.retain(|ip| !made.addresses.contains(ip));
    more.ports.retain(|port| !made.ports.contains(port));
    more.mtu.take_if(|mtu| made.mtu == Some(*mtu));
    more.mac.take_if(|mac| made.mac == Some(*mac));
    more.vlans.take_if(|vlans| made.vlans == Some(*vlans));
    more.datapath.take_if(|kind| made.datapath == Some(*kind));
    more.stp &= !made.stp;
    let sets = more.mtu.is_some() || more.mac.is_some() || more.datapath.is_some();
    let adds = !more.addresses.is_empty() || !more.ports.is_empty();
    (sets || adds || more.stp || more.vlans.is_some()).then_some(more)
}

fn wanted(survey: &Survey<'_>, item: &BridgeItem) -> Result<Wanted> {
    let (ctx, name) = (survey.ctx, &item.name);
    let record = survey.bridges.iter().find(|record| record.name == *name);
    let mut wanted = Wanted {
        name: name.clone(),
        more: Some(NewBridge::from(item)),
        later: None,
        ports: Vec::new(),
        exact: None,
        gone: Vec::new(),
        pruned: list_pruned_ports(survey, item)?,
        repairs: Repairs::default(),
        commands: Vec::new(),
    };
    let own = record.is_some_and(|record| survey.is_own(record.topology.as_ref()));
    let all_options = request_exactly(item, record);
    if survey.prunes(own) {
        let mut now = all_options.clone();
        now.addresses
            .retain(|ip| !is_given_up(survey, name, ip.ip()));
        wanted.exact = change::plan_change(ctx, &now)?;
        if wanted
            .exact
            .as_ref()
            .is_some_and(|exact| exact.commands.is_empty())
            && may_be_exported(survey, &now, record)?
        {
            wanted.exact = None;
        }
    }

    if wanted.exact.is_some() {
        wanted.more = Some(all_options);
    } else if let Some(record) = record
        && let Some(made) = record.made.as_ref().filter(|made| made.ovs == item.ovs)
    {
        let more = beyond(made, NewBridge::from(item));
        // A missing or automatic bridge that the file changes is made as the file says, and
        // recorded anew.
        let keeps_record = match &more {
            Some(more) => !survey.is_coming(name) && bridge::would_merge(ctx, more)?,
            None => {
                !survey.is_coming(name)
                    || !survey.prunes(own)
                    || change::list_kept_options(made, &all_options).is_empty()
            }
        };
        if keeps_record {
            wanted.gone = gone(ctx, item, made)?;
            wanted.more = more;
            // The file's VLANs may have changed the record since the survey.
            let now = bridge::owner::of(ctx, name)?;
            wanted
                .repairs
                .compare(ctx, Kind::Bridge, now.as_ref().unwrap_or(record))?;
        }
    }
    if let Some(more) = &mut wanted.more {
        let all = std::mem::take(&mut more.addresses).into_iter();
        let (addresses, now): (Vec<_>, _) = all.partition(|ip| is_given_up(survey, name, ip.ip()));
        more.addresses = now;
        // A tunnel may have lowered the MTU by then.
        wanted.later = (!addresses.is_empty()).then(|| NewBridge {
            addresses,
            mtu: None,
            mac: None,
            ..more.clone()
        });
    }
    if !item.ports.is_empty() {
        compare_ports(ctx, item, &mut wanted)?;
    }
    wanted.commands = preview(ctx, &wanted)?;
    Ok(wanted)
}

/// Whether an attachment on the bridge has an address that the file takes from it.
fn is_given_up(survey: &Survey<'_>, bridge: &IfName, ip: IpAddr) -> bool {
    let has = |record: &&AttachmentRecord| {
        record.link == *bridge && record.addresses.iter().any(|own| own.ip() == ip)
    };
    let mut records = survey.attachments.values().flatten().filter(has);
    records.any(|record| {
        let all = survey.topology.attachments.iter().map(|item| &item.request);
        let all = all.filter(|request| canonical(&request.target) == record.owner.target);
        let requests: Vec<_> = all.collect();
        let keeps = |request: &&Attachment| {
            request.wants_auto() || request.static_addresses().any(|own| own.ip.ip() == ip)
        };
        let own = survey.is_own(record.topology.as_ref());
        let may_change = !requests.is_empty() && (own || survey.options.replace);
        (may_change || survey.prunes(own)) && !requests.iter().any(keeps)
    })
}

fn gone(ctx: &Context, item: &BridgeItem, made: &MadeBridge) -> Result<Vec<IfName>> {
    let mut gone = Vec::new();
    for nic in &made.ports {
        let is_named = item.ports.iter().any(|port| port.name == *nic);
        if !is_named && links::find(&mut ctx.host_netlink()?, nic)?.is_none() {
            gone.push(nic.clone());
        }
    }
    Ok(gone)
}

/// A port of `bridge port add` is usually the host's uplink, so it stays even with `--prune=all`.
fn list_pruned_ports(survey: &Survey<'_>, item: &BridgeItem) -> Result<Vec<port::Request>> {
    if !survey.options.prune.removes_objects() {
        return Ok(Vec::new());
    }
    let mut records = port::records_of(survey.ctx, &item.name)?;
    records.retain(|record| {
        survey.is_own(record.topology.as_ref())
            && item.ports.iter().all(|port| port.name != record.nic)
    });

    let requests = records.into_iter().map(|record| port::Request {
        bridge: record.bridge,
        nic: record.nic,
        take: record.moved.is_some(),
        confirm: None,
        firewall: false,
    });
    Ok(requests.collect())
}

fn compare_ports(ctx: &Context, item: &BridgeItem, wanted: &mut Wanted) -> Result<()> {
    let records = port::records_of(ctx, &item.name)?;
    for port in &item.ports {
        if let Some(record) = records.iter().find(|record| record.nic == port.name) {
            wanted.repairs.compare(ctx, Kind::Port, record)?;
            let is_same = port.take == Some(record.moved.is_some());
            if is_same && lifecycle::is_active_now(ctx, record)? {
                continue;
            }
        }
        wanted.ports.extend(port.take.map(|take| port::Request {
            bridge: item.name.clone(),
            nic: port.name.clone(),
            take,
            confirm: port.confirm,
            firewall: true,
        }));
    }
    Ok(())
}

/// Whether a file only adds to the record what the bridge has anyway. `export` writes that, such as a tunnel's MTU,
/// and recording it would pin it.
fn may_be_exported(
    survey: &Survey<'_>,
    request: &NewBridge,
    record: Option<&BridgeRecord>,
) -> Result<bool> {
    let Some(made) = record.and_then(|record| record.made.as_ref()) else {
        return Ok(false);
    };
    let link = links::find(&mut survey.ctx.host_netlink()?, &request.name)?;
    Ok(survey.options.prune != Prune::Settings
        && change::list_kept_options(made, request).is_empty()
        && (request.mtu == made.mtu || request.mtu == link.map(|link| link.mtu)))
}

/// The request for a pruned bridge. A plain port stays in the bridge when the file gives it more options.
fn request_exactly(item: &BridgeItem, record: Option<&BridgeRecord>) -> NewBridge {
    let mut request = NewBridge::from(item);
    if let Some(made) = record.and_then(|record| record.made.as_ref()) {
        let staying = item
            .ports
            .iter()
            .filter(|port| port.take.is_some() && made.ports.contains(&port.name));
        request.ports.extend(staying.map(|port| port.name.clone()));
    }
    request
}

fn preview(ctx: &Context, wanted: &Wanted) -> Result<Vec<String>> {
    let name = &wanted.name;
    let mut all = Vec::new();
    for port::Request { nic, .. } in &wanted.pruned {
        all.push(format!("netpipe bridge port del {name} {nic}"));
    }
    all.extend(match (&wanted.exact, &wanted.more) {
        (Some(exact), _) => exact.commands.clone(),
        (None, Some(more)) => bridge::dry_run(ctx, more)?,
        (None, None) => Vec::new(),
    });
    let gone = wanted.gone.iter();
    all.extend(gone.map(|nic| format!("netpipe bridge port del {name} {nic}")));
    let mut repairs = wanted.repairs.commands(ctx)?;
    let is_changed = !all.is_empty() || !wanted.repairs.is_empty();
    for request in &wanted.ports {
        match port::preview(ctx, request) {
            Ok(more) => repairs.extend(more),
            // The preview fails because the bridge is not yet as it will be.
            Err(_) if is_changed => repairs.push(format!(
                "netpipe bridge port add {name} {}{}",
                request.nic,
                if request.take { " --take-address" } else { "" }
            )),
            Err(error) => return Err(error),
        }
    }
    for command in repairs {
        if !all.contains(&command) {
            all.push(command);
        }
    }
    if let Some(later) = &wanted.later {
        all.extend(commands(&bridge::furnish(later, &[], true), ""));
    }
    Ok(all)
}

pub(super) fn make(ctx: &Context, wanted: &Wanted) -> Result<()> {
    // These leave first: the bridge may have their MAC and MTU, and a new port may lead into the same LAN.
    let mut pruned = wanted.pruned.iter();
    let removed = pruned.try_for_each(|it| port::del(ctx, &it.bridge, &it.nic).map(drop));
    removed
        .and_then(|()| change_bridge(ctx, wanted))
        .map_err(|error| restore_ports(ctx, &wanted.pruned, error))
}

fn restore_ports(ctx: &Context, ports: &[port::Request], mut error: Error) -> Error {
    for request in ports {
        ctx.interrupt.clear();
        if let Err(why) = port::add(ctx, request) {
            error = error.hint(format!(
                "the port `{}` could not be restored: {why}",
                request.nic
            ));
        }
    }
    error
}

/// The record changes before the repair, which would else restore what is about to go.
fn change_bridge(ctx: &Context, wanted: &Wanted) -> Result<()> {
    if let Some(more) = &wanted.more {
        if wanted.exact.is_some() {
            return change::set_exactly_with(ctx, more, || add_ports(ctx, wanted)).map(drop);
        }
        bridge::add(ctx, more)?;
    }
    for nic in &wanted.gone {
        port::del(ctx, &wanted.name, nic)?;
    }
    wanted.repairs.run(ctx, Kind::Bridge)?;
    add_ports(ctx, wanted)
}

fn add_ports(ctx: &Context, wanted: &Wanted) -> Result<()> {
    for request in &wanted.ports {
        port::add(ctx, request)?;
    }
    wanted.repairs.run(ctx, Kind::Port)
}
