//! Compares and applies a file's tunnels.

use std::net::IpAddr;

use super::repairs::Repairs;
use super::survey::Survey;
use super::{Action, Change, Sort};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::ovs_bridge;
use netpipe_host::tunnel as tunnels;
use netpipe_host::tunnel::ovs_tunnel;
use netpipe_reconcile::{Id, Kind};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::topology::TunnelItem;
use netpipe_spec::{TunnelKind, TunnelSpec, listed};

/// A tunnel as the file defines it.
#[derive(Debug)]
pub(super) struct Wanted {
    spec: TunnelSpec,
    switched: bool,
    anew: bool,
    peers: Vec<IpAddr>,
    /// Peers that were removed from the file.
    leaving: Vec<IpAddr>,
    /// Set if it is recorded as the file defines it, so that it is repaired and not added.
    repairs: Option<Repairs>,
}

fn described(spec: &TunnelSpec) -> String {
    let to = spec.remote.or(spec.group).or(spec.local);
    let to = to.map(|ip| format!(" to {ip}")).unwrap_or_default();
    format!("{}{to}", spec.kind)
}

/// The change that a tunnel needs, if any.
pub(super) fn assess(survey: &Survey<'_>, item: &TunnelItem) -> Option<(Change, Result<Wanted>)> {
    let mut spec = item.spec.clone();
    let name = &item.spec.name;
    let mut change = Change::new(Action::Add, Sort::Tunnel, name, described(&spec));
    let switched = match is_switched(survey, &spec) {
        Ok(switched) => switched,
        Err(error) => return Some((change, Err(error))),
    };
    if switched && spec.kind == TunnelKind::Gre {
        // Open vSwitch's gre carries Ethernet frames.
        spec.kind = TunnelKind::Gretap;
    }
    let mut wanted = Wanted {
        spec,
        switched,
        anew: false,
        peers: item.peers.clone(),
        leaving: Vec::new(),
        repairs: None,
    };
    if switched {
        match ovs_tunnel::dry_run(survey.ctx, &wanted.spec) {
            Ok(commands) if commands.is_empty() => {
                change.action = Action::Change;
                return match switch_repairs(survey.ctx, &wanted.spec) {
                    Ok(repairs) if repairs.is_empty() => None,
                    Ok(repairs) => {
                        change.reasons.clone_from(&repairs.reasons);
                        wanted.repairs = Some(repairs);
                        Some((change, Ok(wanted)))
                    }
                    Err(error) => Some((change, Err(error))),
                };
            }
            Err(error) if !is_coming(survey, &wanted.spec) => return Some((change, Err(error))),
            _ => {}
        }
    }
    let mut known = survey.tunnels.iter();
    let known = known.find(|record| record.name == *name);
    let Some(record) = known.filter(|_| !switched) else {
        return Some((change, Ok(wanted)));
    };
    change.action = Action::Change;
    compare_tunnel(survey, item, record, wanted, change)
}

/// The change that a recorded tunnel needs.
fn compare_tunnel(
    survey: &Survey<'_>,
    item: &TunnelItem,
    record: &TunnelRecord,
    mut wanted: Wanted,
    mut change: Change,
) -> Option<(Change, Result<Wanted>)> {
    let own = survey.is_own(record.topology.as_ref());
    if let Some(difference) = tunnels::difference(record, &wanted.spec) {
        change.reasons.push(difference.to_string());
        if !own && !survey.options.replace {
            let error =
                difference.while_doing(&format!("cannot change tunnel `{}`", item.spec.name));
            return Some((change, Err(error.hint("or pass --replace to recreate it"))));
        }
        wanted.anew = true;
        return Some((change, Ok(wanted)));
    }
    if survey.prunes(own) {
        let gone = record.peers.iter().filter(|ip| !item.peers.contains(ip));
        wanted.leaving = gone.copied().collect();
    }
    let new = item.peers.iter().filter(|ip| !record.peers.contains(ip));
    let new = new.map(|ip| format!("it has no peer {ip}"));
    let gone = wanted.leaving.iter();
    let gone = gone.map(|ip| format!("it has the peer {ip}"));
    change.reasons.extend(new.chain(gone));
    let mut repairs = Repairs::default();
    if let Err(error) = repairs.compare(survey.ctx, Kind::Tunnel, record) {
        return Some((change, Err(error)));
    }
    change.reasons.extend(repairs.reasons.iter().cloned());
    match record.is_unfinished() {
        // A repair might roll it back; adding it recovers the record, and then makes it.
        true => change
            .reasons
            .push(format!("it is {}", record.state_word())),
        false => wanted.repairs = Some(repairs),
    }
    (!change.reasons.is_empty()).then_some((change, Ok(wanted)))
}

/// Open vSwitch's complaints about a tunnel that its database has.
fn switch_repairs(ctx: &Context, spec: &TunnelSpec) -> Result<Repairs> {
    let kind = Kind::SwitchTunnel;
    let key = format!("tunnel {}", spec.name).into();
    let mut repairs = Repairs::default();
    if let Some(object) = (Id { kind, key }).find(ctx)? {
        repairs.compare(ctx, kind, &*object)?;
    }
    Ok(repairs)
}

fn is_switched(survey: &Survey<'_>, spec: &TunnelSpec) -> Result<bool> {
    let Some(bridge) = &spec.bridge else {
        return Ok(false);
    };
    let mut bridges = survey.topology.bridges.iter();
    match bridges.find(|item| item.name == *bridge) {
        Some(item) => Ok(item.ovs),
        None => ovs_bridge::is_meant(survey.ctx, bridge),
    }
}

/// Whether the tunnel's bridge is defined in the file and does not exist yet.
fn is_coming(survey: &Survey<'_>, spec: &TunnelSpec) -> bool {
    spec.bridge.iter().any(|name| survey.is_coming(name))
}

pub(super) fn make(ctx: &Context, wanted: &Wanted) -> Result<()> {
    let spec = &wanted.spec;
    match (&wanted.repairs, wanted.switched) {
        (Some(repairs), true) => return repairs.run(ctx, Kind::SwitchTunnel),
        (None, true) => return ovs_tunnel::add(ctx, spec).map(drop),
        (Some(repairs), false) => repairs.run(ctx, Kind::Tunnel)?,
        (None, false) => add(ctx, spec, wanted.anew)?,
    }
    for peer in &wanted.peers {
        tunnels::add_peer(ctx, &spec.name, *peer)?;
    }
    for peer in &wanted.leaving {
        tunnels::del_peer(ctx, &spec.name, *peer)?;
    }
    Ok(())
}

/// Adds a tunnel; with `anew`, in the place of the recorded one, which is restored on failure.
fn add(ctx: &Context, spec: &TunnelSpec, anew: bool) -> Result<()> {
    let before = match anew {
        true => ctx.registry()?.tunnel(&spec.name)?,
        false => None,
    };
    if before.is_some() {
        tunnels::del(ctx, &spec.name)?;
    }
    if let Err(error) = tunnels::add(ctx, spec) {
        let Some(before) = before else {
            return Err(error);
        };
        ctx.interrupt.clear();
        // Restore the old settings and owner; only the link itself is new.
        let back = tunnels::restore(ctx, &before);
        return Err(match back {
            Ok(()) => error.hint("the previous tunnel has been restored"),
            Err(why) => error.hint(format!("the previous tunnel could not be restored: {why}")),
        });
    }
    Ok(())
}

/// The commands for a tunnel whose bridge is still to be created.
fn without_bridge(ctx: &Context, wanted: &Wanted) -> Result<Vec<String>> {
    let TunnelSpec { name, .. } = &wanted.spec;
    let alone = TunnelSpec {
        bridge: None,
        vlan: None,
        ..wanted.spec.clone()
    };
    let mut commands = tunnels::preview(ctx, &alone, wanted.anew)?;
    let bridge = wanted.spec.bridge.as_ref();
    commands.extend(bridge.map(|bridge| format!("ip link set {name} master {bridge}")));
    let vlan = wanted.spec.vlan;
    commands
        .extend(vlan.map(|vlan| format!("bridge vlan add dev {name} vid {vlan} pvid untagged")));
    Ok(commands)
}

pub(super) fn commands(survey: &Survey<'_>, wanted: &Wanted) -> Result<Vec<String>> {
    let ctx = survey.ctx;
    let name = &wanted.spec.name;
    let mut commands = Vec::new();
    let spec = &wanted.spec;
    if wanted.anew {
        commands.extend(tunnels::dry_run_del(ctx, name)?);
    }
    let coming = is_coming(survey, spec);
    match (&wanted.repairs, wanted.switched, coming) {
        (Some(repairs), ..) => commands.extend(repairs.commands(ctx)?),
        (None, true, true) => commands.push(format!(
            "ovs-vsctl add-port {} {name} -- set Interface {name} type={}",
            listed(&spec.bridge),
            spec.kind
        )),
        (None, true, false) => commands.extend(ovs_tunnel::dry_run(ctx, spec)?),
        (None, false, true) => commands.extend(without_bridge(ctx, wanted)?),
        (None, false, false) => commands.extend(tunnels::preview(ctx, spec, wanted.anew)?),
    }
    let fdb = |verb: &str, ip: &IpAddr| {
        format!("bridge fdb {verb} 00:00:00:00:00:00 dev {name} dst {ip} self")
    };
    let known = survey.tunnels.iter().find(|one| one.name == *name);
    let has = |ip: &&IpAddr| !wanted.anew && known.is_some_and(|one| one.peers.contains(ip));
    let new = wanted.peers.iter().filter(|ip| !has(ip));
    commands.extend(new.map(|ip| fdb("append", ip)));
    commands.extend(wanted.leaving.iter().map(|ip| fdb("del", ip)));
    Ok(commands)
}
