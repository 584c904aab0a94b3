//! `netpipe check`

use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};

use super::Run;
use super::output::{Output, Tone};
use super::view::AttachmentView;
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::attachment::check::{self, Checked, Checker};
use crate::ops::attachment::inspect::drift::Drift;
use crate::ops::host::bridge::{port, repair};
use crate::ops::host::{direct_route, tunnel};
use crate::registry::found::{Broken, Found};
use crate::spec::{IfName, Target, shown};

/// Compare the records with the kernel, and repair differences
///
/// The exit status is 1 if anything differs or a record is unreadable. --repair restores missing
/// links, also after a restart gave the container a new network namespace.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe check
  netpipe check web --repair
  netpipe check --host --repair")]
pub struct Check {
    /// Only attachments of this target
    target: Option<Target>,
    /// Only bridges, their ports, tunnels and direct routes: what containers are plugged into
    #[arg(long, conflicts_with = "target")]
    host: bool,
    /// Restore everything that differs from the records
    #[arg(long)]
    repair: bool,
}

/// The remedy for a difference.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    Repair,
    /// To start the container of that name.
    Start(String),
    /// To forget what is gone.
    Collect,
    /// Nobody knows: the difference itself says what is wrong.
    Unknown,
}

impl Remedy {
    fn of(drift: &[Drift]) -> Self {
        match drift.first() {
            Some(Drift::Stopped(name)) => Self::Start(name.clone()),
            Some(Drift::TargetGone(_)) => Self::Collect,
            Some(Drift::Unseen(_)) => Self::Unknown,
            _ => Self::Repair,
        }
    }
}

/// A record, and its differences in the kernel.
#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    what: Value,
    drift: Vec<String>,
    repaired: Option<bool>,
    #[serde(skip)]
    name: String,
    #[serde(skip)]
    error: Option<String>,
    #[serde(skip)]
    unreadable: bool,
    #[serde(skip)]
    remedy: Remedy,
}

impl Row {
    fn new(name: String, what: Value, drift: Vec<String>, repair: Option<Result<()>>) -> Self {
        Self {
            what,
            drift,
            repaired: repair.as_ref().map(Result::is_ok),
            name,
            error: repair.and_then(Result::err).map(|error| error.to_string()),
            unreadable: false,
            remedy: Remedy::Repair,
        }
    }

    /// A record of the host's own network that cannot be read.
    fn broken(host: &str, error: &Error, fix: bool) -> Self {
        let drift = vec![error.to_string()];
        let row = Self::new("record".into(), json!({ "host": host }), drift, None);
        let repaired = fix.then_some(false);
        Self { repaired, ..row }
    }

    fn is_wrong(&self) -> bool {
        !self.drift.is_empty() && self.repaired != Some(true)
    }

    fn print(&self, out: &Output) {
        let (tone, word) = match (self.repaired, self.drift.is_empty()) {
            _ if self.unreadable => (Tone::Bad, "unreadable"),
            (Some(true), _) => (Tone::Warn, "repaired"),
            (Some(false), _) => (Tone::Bad, "not repaired"),
            (None, true) => (Tone::Good, "ok"),
            (None, false) => (Tone::Bad, "drift"),
        };
        out.line(&format!("{}: {}", self.name, out.toned(tone, word)));
        let lines = self.drift.iter().chain(&self.error);
        lines.for_each(|line| out.line(&format!("  {line}")));
    }
}

impl From<Checked> for Row {
    fn from(one: Checked) -> Self {
        let name = format!("{} {}", one.record.owner.target, one.record.owner.ifname);
        let what = serde_json::to_value(AttachmentView::from(&one.record)).unwrap_or_default();
        let drift = one.drift.iter().map(ToString::to_string).collect();
        let remedy = Remedy::of(&one.drift);
        Self {
            remedy,
            ..Self::new(name, what, drift, one.repair)
        }
    }
}

/// The recorded bridges: all, or of those named the ones that differ.
fn bridges(ctx: &Context, fix: bool, only: Option<&[IfName]>) -> Result<Vec<Row>> {
    let host = ctx.host.as_str();
    let rows = repair::check(ctx, fix, only)?.into_iter();
    let rows = rows.map(|one| match one {
        Ok(one) => {
            let what = json!({ "host": host, "bridge": one.name });
            Row::new(format!("bridge {}", one.name), what, one.drift, one.repair)
        }
        Err(error) => Row::broken(host, &error, fix),
    });
    Ok(rows
        .filter(|row| only.is_none() || !row.drift.is_empty())
        .collect())
}

/// The ports and routes of the host's own network.
fn lan(ctx: &Context, fix: bool) -> Result<Vec<Row>> {
    let host = ctx.host.as_str();
    let ports = port::check(ctx, fix)?.into_iter().map(|port| {
        let port = port?;
        let (bridge, nic) = (&port.record.bridge, &port.record.nic);
        let what = json!({ "host": host, "bridge": bridge, "port": nic });
        let name = format!("port {nic} of {bridge}");
        Ok(Row::new(name, what, port.drift, port.repair))
    });
    let routes = direct_route::check(ctx, fix)?.into_iter().map(|route| {
        let route = route?;
        let (subnet, via) = (&route.record.subnet, &route.record.via);
        let what = json!({ "host": host, "subnet": subnet, "via": via });
        let name = format!("direct route {subnet}");
        Ok(Row::new(name, what, route.drift, route.repair))
    });
    let broken = |error: Error| Row::broken(host, &error, fix);
    let rows = ports.chain(routes);
    Ok(rows.map(|row| row.unwrap_or_else(broken)).collect())
}

fn tunnel_row(ctx: &Context, one: tunnel::Checked) -> Row {
    let what = json!({
        "host": ctx.host, "tunnel": one.name, "kind": one.kind, "state": one.state,
    });
    let name = format!("tunnel {}", shown(&one.name));
    Row::new(name, what, one.drift, one.repair)
}

/// The sorts of things that were compared, in words.
fn looked_at(bridges: &[Row], tunnels: bool, lan: &[Row]) -> String {
    let sorts = [
        (true, "attachments"),
        (!bridges.is_empty(), "bridges"),
        (tunnels, "tunnels"),
        (!lan.is_empty(), "ports"),
        (!lan.is_empty(), "routes"),
    ];
    let sorts = sorts.into_iter().filter(|(is_there, _)| *is_there);
    let mut words: Vec<&str> = sorts.map(|(_, word)| word).collect();
    let last = words.pop().unwrap_or_default();
    match words.is_empty() {
        true => last.to_owned(),
        false => format!("{} and {last}", words.join(", ")),
    }
}

impl Run for Check {
    fn only_reads(&self) -> bool {
        !self.repair
    }

    fn works_alone(&self) -> bool {
        self.repair
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        // Bridges come first, for the others are plugged into them; then tunnels: a bridge that
        // comes with a tunnel has its MTU by then.
        let (found, bridges, (tunnels, silent)) = match &self.target {
            None => {
                let bridges = bridges(ctx, self.repair, None)?;
                let tunnels = tunnel::check(ctx, self.repair)?;
                let found = match self.host {
                    true => Found::default(),
                    false => check::records(ctx, None)?,
                };
                (found, bridges, tunnels)
            }
            Some(target) => {
                let found = check::records(ctx, Some(target))?;
                let used = found.records.iter().map(|record| record.link.clone());
                let used: Vec<IfName> = used.collect();
                let bridges = bridges(ctx, self.repair, Some(&used))?;
                (found, bridges, (Vec::new(), None))
            }
        };
        let bar = out.progress(found.records.len(), "checking");
        let mut rows = Vec::with_capacity(found.records.len());
        let mut checker = Checker::new(ctx);
        for record in found.records {
            rows.push(checker.check(record, self.repair)?.into());
            bar.inc(1);
        }
        bar.finish_and_clear();
        let mut lan = match self.target {
            Some(_) => Vec::new(),
            None => lan(ctx, self.repair)?,
        };
        lan.extend(silent.map(|error| self.silent(ctx, error)));
        let what = looked_at(&bridges, !tunnels.is_empty(), &lan);
        rows.extend(found.broken.iter().map(|one| self.unreadable(one)));
        rows.extend(bridges);
        rows.extend(tunnels.into_iter().map(|one| tunnel_row(ctx, one)));
        rows.extend(lan);
        out.json(&rows);
        rows.iter().for_each(|row| row.print(out));
        self.verdict(&rows, &what)
    }
}

impl Check {
    fn unreadable(&self, one: &Broken) -> Row {
        let owner = one.owner.as_ref();
        let what = json!({
            "host": owner.map(|owner| owner.host.as_str()),
            "target": owner.map(|owner| owner.target.to_string()),
            "ifname": owner.map(|owner| owner.ifname.as_str()),
            "key": one.key,
        });
        Row {
            repaired: self.repair.then_some(false),
            unreadable: true,
            ..Row::new(shown(&one.key), what, vec![one.to_string()], None)
        }
    }

    /// An Open vSwitch that cannot be asked for its tunnels.
    fn silent(&self, ctx: &Context, error: Error) -> Row {
        let what = json!({ "host": ctx.host, "switch": ctx.ovs_db().to_string() });
        let drift = vec![format!("cannot list its tunnels: {error}")];
        let error = error.hint("start it, or give its database with --ovs-db unix:/PATH");
        let repair = self.repair.then_some(Err(error));
        Row::new("Open vSwitch".into(), what, drift, repair)
    }

    fn verdict(&self, rows: &[Row], what: &str) -> Result<()> {
        let wrong = || rows.iter().filter(|row| row.is_wrong());
        let count = wrong().count();
        if count == 0 {
            return Ok(());
        }
        let error = Error::failed(format!(
            "{count} of {} {what} differ from the records",
            rows.len()
        ));
        if wrong().all(|row| row.unreadable) {
            return Err(error.hint("a record that cannot be read is not repaired"));
        }
        let mut remedies: Vec<Remedy> = wrong().map(|row| row.remedy.clone()).collect();
        remedies.sort();
        remedies.dedup();
        Err(advised(error, &remedies, self.repair))
    }
}

/// The error with what to do, after a repair or instead of one.
fn advised(mut error: Error, remedies: &[Remedy], repaired: bool) -> Error {
    if remedies.contains(&Remedy::Repair) {
        error = error.hint(match repaired {
            true => "put right what is said of each, or `netpipe detach` them",
            false => "`netpipe check --repair` restores them",
        });
    }
    let stopped = remedies.iter().filter_map(|remedy| match remedy {
        Remedy::Start(name) => Some(name.as_str()),
        _ => None,
    });
    let stopped: Vec<&str> = stopped.collect();
    if !stopped.is_empty() {
        let names = stopped.join(" ");
        error = error.hint(format!("start what does not run: docker start {names}"));
    }
    match remedies.contains(&Remedy::Collect) {
        true => error.hint("`netpipe gc` removes what is recorded of targets that are gone"),
        false => error,
    }
}
