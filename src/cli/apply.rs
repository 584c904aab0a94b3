//! `netpipe apply`

use clap::Args;
use serde_json::{Value, json};

use super::topology::FileOptions;
use super::{Run, attach, plan};
use netpipe_attach::dhcp::hold;
use netpipe_base::{Error, Result};
use netpipe_console::output::{Output, Tone};
use netpipe_context::{Context, Purpose};
use netpipe_engines::docker::kept;
use netpipe_topology::apply::{self, Action, Change, Fate, Report, Sort};
use netpipe_topology::hooks::{self, ObjectRequest};

/// Create or update the networks, links and attachments that a topology file describes
///
/// The file lists networks, bridges, tunnels and attachments. Each key is an option of the command
/// for that object, with the same syntax. netpipe reports all errors in the file before changing
/// anything, and changes only what differs from the file. Objects, addresses, gateways and routes
/// that were removed from the file are kept, unless you pass --prune.
///
/// Each target gets all of its attachments or none: if one attachment fails, netpipe rolls back the
/// target's other attachments and continues with the next target. A signal rolls back the current
/// target and stops the command; run the same command again to continue.
///
/// A `name` in the file marks the objects that belong to the topology. --prune removes only those
/// objects. An object that differs from the file is replaced only if it belongs to the topology, or
/// if you pass --replace. An attachment with an `ifname` is changed in place; a changed attachment
/// without an `ifname` is treated as a new attachment, unless --prune can keep its interface.
#[derive(Debug, Args)]
#[command(after_long_help = "\
File:
  version: 1
  name: shop
  networks:
    lab: {subnet: 10.1.0.0/24, gateway: 10.1.0.1, bridge: br0}
  bridges:
    br0: {address: 10.1.0.1/24}
  tunnels:
    gre1: {kind: gretap, remote: 192.0.2.2, key: 7, bridge: br0}
  attachments:
    web:
      - {link: \"net:lab\", address: auto, ifname: eth1, default-route: true}
    db:
      - link: br0
        address: [10.1.0.20/24, fd00::20/64]
        shape: {rate: 10mbit, delay: 20ms}

Examples:
  netpipe apply -f topology.yaml
  netpipe apply -f topology.yaml --prune --wait
  netpipe export | netpipe apply -f -")]
pub struct Apply {
    #[command(flatten)]
    file: FileOptions,
    /// Print the changes, as `netpipe plan` does, without applying them
    #[arg(long)]
    dry_run: bool,
}

impl Run for Apply {
    fn purpose(&self) -> Purpose {
        Purpose::read_if(self.dry_run)
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let topology = self.file.read(ctx, out)?;
        let options = self.file.options();
        if self.dry_run {
            return plan::show(&apply::plan(ctx, &topology, &options)?, out).map(drop);
        }
        let bar = out.progress(topology.attachments(), "attaching");
        let report = apply::apply(ctx, &topology, &options, &|done, total| {
            bar.set_length(total as u64);
            bar.set_position(done as u64);
        });
        bar.finish_and_clear();
        let report = report?;
        let networks = report.changes.iter().filter_map(|(change, fate)| {
            let is_done = change.sort == Sort::Network && matches!(fate, Fate::Done);
            change.name.parse().ok().filter(|_| is_done)
        });
        kept::follow(ctx, &networks.collect::<Vec<_>>());
        show(&report, out);
        let attached = report.changes.iter().filter_map(|(_, fate)| match fate {
            Fate::Attached(outcome) => Some(&outcome.record),
            _ => None,
        });
        hold::warn_of_end(ctx, attached);
        hooks::disown_objects(
            ctx,
            &ObjectRequest::list_objects_of_file(topology.topology()),
        )?;
        outcome(&report)
    }
}

fn show(report: &Report, out: &Output) {
    let views: Vec<_> = report.changes.iter().map(view).collect();
    let count = |action: Action| {
        let done = |(change, fate): &&(Change, Fate)| {
            change.action == action && matches!(fate, Fate::Done | Fate::Attached(_))
        };
        report.changes.iter().filter(done).count()
    };
    let [added, changed, removed] = [Action::Add, Action::Change, Action::Remove].map(count);
    out.json(&json!({
        "added": added, "changed": changed, "removed": removed,
        "unchanged": report.unchanged, "changes": views,
    }));
    for (change, fate) in &report.changes {
        let word = match (fate, change.action) {
            (Fate::Attached(outcome), _) => {
                attach::line(outcome, out);
                continue;
            }
            (Fate::Done, Action::Add) => "created".into(),
            (Fate::Done, Action::Change) => "changed".into(),
            (Fate::Done, Action::Remove) => "removed".into(),
            (Fate::Failed(_), _) => out.toned(Tone::Bad, "failed"),
            (Fate::TakenBack, _) => out.toned(Tone::Warn, fate.word()),
            (Fate::NotBegun, _) => out.toned(Tone::Warn, "not started"),
        };
        out.line(&format!("{word}: {}", named(change)));
        if let Fate::Failed(error) = fate {
            out.error(error);
        }
    }
    out.line(&format!(
        "{added} added, {changed} changed, {removed} removed, {} unchanged",
        report.unchanged
    ));
}

fn named(change: &Change) -> String {
    let word = change.sort.section().trim_end_matches('s');
    let text = format!("{word} {} {}", change.name, change.what);
    text.trim_end().to_owned()
}

fn view((change, fate): &(Change, Fate)) -> Value {
    let mut view = json!(change);
    view["result"] = fate.word().into();
    match fate {
        Fate::Failed(error) => view["error"] = error.to_string().into(),
        Fate::Attached(outcome) => view["attachment"] = json!(attach::Report::from(&**outcome)),
        _ => {}
    }
    view
}

fn outcome(report: &Report) -> Result<()> {
    let total = report.changes.len();
    let done = report.count(|fate| matches!(fate, Fate::Done | Fate::Attached(_)));
    if let Some(signal) = report.signal {
        return Err(Error::interrupted(signal).hint(format!(
            "{done} of {total} changes were applied and remain in effect; run the same command \
             again to continue"
        )));
    }
    match total - done {
        0 => Ok(()),
        failed => Err(
            Error::failed(format!("{failed} of {total} changes were not applied")).hint(
                "the other changes remain in effect; run the same command again to retry the \
                     failed ones",
            ),
        ),
    }
}
