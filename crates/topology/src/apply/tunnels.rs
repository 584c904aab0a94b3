//! Compares and applies a file's tunnels.

use super::repairs::Repairs;
use super::survey::Survey;
use super::{Action, Change, Sort};
use netpipe_base::Result;
use netpipe_context::{Context, messages};
use netpipe_host::tunnel as tunnels;
use netpipe_host::tunnel::amend::{self, Amendment};
use netpipe_host::vlan;
use netpipe_reconcile::Kind;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::topology::TunnelItem;
use netpipe_spec::{TunnelSpec, VlanEdits, listed};

/// A tunnel as the file defines it.
#[derive(Debug)]
pub(super) struct Wanted {
    spec: TunnelSpec,
    anew: bool,
    /// Whether it loses the peers and VLANs that the file lacks.
    prunes: bool,
    /// Set if it is recorded as the file defines it, so that it is repaired and not added.
    repairs: Option<Repairs>,
}

impl Wanted {
    /// The record with the file's peers and VLANs.
    fn amended(&self, record: &TunnelRecord) -> TunnelRecord {
        let mut kept = record.clone();
        if self.prunes {
            kept.peers
                .retain(|peer| self.spec.remotes().any(|host| host == *peer));
            let is_first_gone = self
                .spec
                .remotes()
                .all(|it| Some(it) != record.encap.remote);
            if is_first_gone && kept.is_mesh() {
                kept.encap.remote = Some(kept.peers.remove(0));
            }
            // A file that says nothing of VLANs leaves those of `vlan add` alone.
            if !self.spec.vlans.is_empty() || record.vlans.no_default {
                kept.vlans = VlanEdits::default();
            }
        }
        amend::extended(&kept, &self.spec)
    }
}

fn described(spec: &TunnelSpec) -> String {
    let first = spec.remote.or(spec.group).or(spec.local);
    format!(
        "{} to {}",
        spec.kind,
        listed(first.iter().chain(&spec.peers))
    )
}

/// The change that a tunnel needs, if any.
pub(super) fn assess(survey: &Survey<'_>, item: &TunnelItem) -> Option<(Change, Result<Wanted>)> {
    let name = &item.spec.name;
    let mut change = Change::new(Action::Add, Sort::Tunnel, name, described(&item.spec));
    let wanted = Wanted {
        spec: item.spec.clone(),
        anew: false,
        prunes: false,
        repairs: None,
    };
    let Some(record) = survey.tunnels.iter().find(|record| record.name == *name) else {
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
    wanted.prunes = survey.prunes(own);
    let after = wanted.amended(record);
    if let Some(difference) = tunnels::difference(record, &wanted.spec) {
        change.reasons.push(difference.to_string());
        if !own && !survey.options.replace {
            let error =
                difference.while_doing(&format!("cannot change tunnel `{}`", item.spec.name));
            return Some((change, Err(error.hint("or pass --replace to recreate it"))));
        }
        // The new tunnel keeps the peers and tagged VLANs that only pruning removes, if it can have them.
        let mut kept = item.spec.clone();
        kept.peers.extend(after.peers);
        match kept.vlans.is_empty() {
            true => kept.vlans = after.vlans,
            false => kept.vlans.added.tagged = after.vlans.added.tagged,
        }
        let unrecorded = vlan::unrecorded(survey.ctx).unwrap_or_default().into_iter();
        for (.., vlans) in unrecorded.filter(|(_, port, _)| *port == record.name) {
            kept.vlans.added.add(&vlans.tagged, false);
        }
        if let Ok(kept) = kept.validated()
            && kept.bridge == record.bridge
        {
            wanted.spec = kept;
        }
        wanted.anew = true;
        return Some((change, Ok(wanted)));
    }
    let new = after.peers.iter().filter(|ip| !record.peers.contains(ip));
    let new = new.map(|ip| format!("it has no peer {ip}"));
    let gone = record.remotes().filter(|ip| !after.has_remote(*ip));
    let gone = gone.map(|ip| format!("it has the peer {ip}"));
    change.reasons.extend(new.chain(gone));
    if after.vlans != record.vlans {
        change
            .reasons
            .push(format!("its VLANs are {}", record.vlans.added));
    }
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

pub(super) fn make(ctx: &Context, wanted: &Wanted) -> Result<()> {
    match &wanted.repairs {
        Some(repairs) => repairs.run(ctx, Kind::Tunnel)?,
        None => add(ctx, &wanted.spec, wanted.anew)?,
    }
    let draft = |record: &TunnelRecord| Amendment::new(ctx, record, wanted.amended(record));
    let doing = format!("cannot change tunnel `{}`", wanted.spec.name);
    messages::while_doing(&doing, || {
        amend::change(ctx, &wanted.spec.name, draft).map(drop)
    })
}

/// Adds a tunnel; with `anew`, in the place of the recorded one, which is restored on failure.
fn add(ctx: &Context, spec: &TunnelSpec, anew: bool) -> Result<()> {
    let before = match anew {
        true => tunnels::find(ctx, &spec.name)?,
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
        vlans: VlanEdits::default(),
        peers: Vec::new(),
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
    let mut bridges = survey.topology.bridges.iter();
    let coming =
        bridges.find(|it| Some(&it.name) == spec.bridge.as_ref() && survey.is_coming(&it.name));
    let known = survey.tunnels.iter().find(|one| one.name == *name);
    match (known.filter(|_| wanted.repairs.is_some()), coming) {
        (Some(record), _) => {
            let steps = Amendment::new(ctx, record, wanted.amended(record))?.steps(ctx)?;
            commands.extend(messages::commands(&steps, ""));
        }
        (None, None) => commands.extend(tunnels::preview(ctx, spec, wanted.anew)?),
        (None, Some(bridge)) => {
            commands.extend(match bridge.ovs {
                true => vec![format!(
                    "ovs-vsctl add-port {} {name} -- set Interface {name} type={}",
                    bridge.name, spec.kind
                )],
                false => without_bridge(ctx, wanted)?,
            });
            commands.extend(super::vlans::on_new_port(name, false, &spec.vlans));
            commands.extend(
                spec.peers
                    .iter()
                    .map(|ip| format!("netpipe tunnel peer add {name} {ip}")),
            );
        }
    }
    Ok(commands)
}
