//! Applies a topology file: networks, bridges, VLANs, tunnels, then attachments. Each change runs the same
//! operation as the single command. This module compares the file with the records, and adds the
//! order; how the host differs from a record, and its repair, are the reconciler's.
//!
//! Pruning comes first for objects whose names or addresses a new one may need (attachments,
//! tunnels, served networks without members), and last for those that an old one may still use (bridges, networks).

mod assess;
mod bridges;
mod exact;
mod host;
mod links;
mod networks;
mod preview;
mod prune;
pub(crate) mod repairs;
mod run;
mod services;
mod settle;
mod shared;
mod survey;
mod tunnels;
mod vlans;

use std::time::Duration;

pub use exact::{ExactObject, ExactPreview, ExactResult};
use netpipe_attach::attach::Outcome;
use netpipe_attach::attach::batch::signal;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, Origin};
use netpipe_spec::Topology;
pub use settle::{Settled, settle};
use survey::Survey;

/// The treatment of objects that are not in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Prune {
    #[default]
    No,
    /// Keep them, but remove the settings that the listed objects omit, whoever owns those objects.
    Settings,
    /// Remove those that belong to the file's topology.
    Own,
    /// Remove all that netpipe created on this host, also by single commands.
    All,
}

impl Prune {
    /// Whether objects that the topology does not list may be removed.
    fn removes_objects(self) -> bool {
        matches!(self, Self::Own | Self::All)
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    pub prune: Prune,
    /// Whether differing objects are recreated even if they belong to another topology or to none.
    pub replace: bool,
    /// How long to wait for containers that are not running.
    pub wait: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    Add,
    Change,
    Remove,
}

impl Action {
    pub fn sign(self) -> char {
        match self {
            Self::Add => '+',
            Self::Change => '~',
            Self::Remove => '-',
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Sort {
    Network,
    Bridge,
    Tunnel,
    Vlan,
    Attachment,
}

impl Sort {
    pub fn section(self) -> &'static str {
        match self {
            Self::Network => "networks",
            Self::Bridge => "bridges",
            Self::Tunnel => "tunnels",
            Self::Vlan => "vlans",
            Self::Attachment => "attachments",
        }
    }
}

#[derive(Debug, Clone, serde::Serialize)]
pub struct Change {
    pub action: Action,
    #[serde(rename = "kind")]
    pub sort: Sort,
    pub name: String,
    pub what: String,
    /// For an existing object, the reasons for the change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<String>,
}

impl Change {
    fn new(action: Action, sort: Sort, name: &dyn ToString, what: String) -> Self {
        Self {
            action,
            sort,
            name: name.to_string(),
            what,
            reasons: Vec::new(),
        }
    }
}

/// The work to do, and the number of unchanged objects.
type Assessed<T> = (Vec<(Change, Result<T>)>, usize);

/// A change with its equivalent commands.
type Planned = (Change, Result<Vec<String>>);

/// The planned changes.
#[derive(Debug, Default)]
pub struct Plan {
    /// The changes in order.
    pub changes: Vec<Planned>,
    pub unchanged: usize,
    /// The further objects that `--prune` would remove.
    pub kept: Vec<String>,
}

/// The result of a change.
#[derive(Debug)]
pub enum Fate {
    Done,
    Attached(Box<Outcome>),
    /// It failed and was rolled back.
    Failed(Error),
    /// It was rolled back because another change of its target failed.
    TakenBack,
    /// It was not started because a signal arrived.
    NotBegun,
}

impl Fate {
    pub fn word(&self) -> &'static str {
        match self {
            Self::Done | Self::Attached(_) => "done",
            Self::Failed(_) => "failed",
            Self::TakenBack => "taken back",
            Self::NotBegun => "not begun",
        }
    }
}

#[derive(Debug, Default)]
pub struct Report {
    /// The result of each change, in the order in which they ran.
    pub changes: Vec<(Change, Fate)>,
    pub unchanged: usize,
    pub signal: Option<i32>,
}

impl Report {
    fn note(&mut self, change: Change, done: Result<()>) {
        self.signal = done.as_ref().err().and_then(signal).or(self.signal);
        let fate = done.map_or_else(Fate::Failed, |()| Fate::Done);
        self.changes.push((change, fate));
    }

    /// The number of changes with a matching result.
    pub fn count(&self, is: impl Fn(&Fate) -> bool) -> usize {
        self.changes.iter().filter(|(_, fate)| is(fate)).count()
    }
}

/// The context in which new records belong to the topology, if it has a name.
fn context_for(ctx: &Context, topology: &Topology) -> Context {
    match &topology.name {
        Some(name) => ctx.for_origin(Origin::Topology(name.clone())),
        None => ctx.clone(),
    }
}

/// Applies a topology. A target gets all its attachments or none. A failure goes into the report
/// and the rest continues. A signal rolls back the current change and starts no more.
///
/// # Errors
/// If store or kernel do not answer before anything has been changed.
pub fn apply(
    ctx: &Context,
    Settled(topology): &Settled,
    options: &Options,
    progress: &dyn Fn(usize, usize),
) -> Result<Report> {
    let ctx = &context_for(ctx, topology);
    let mut report = Report::default();
    let mut survey = Survey::read(ctx, topology, options)?;
    let leaving = prune::leaving(&survey)?;
    if leaving.has_early() {
        leaving.early(ctx, &mut report);
        survey = Survey::read(ctx, topology, options)?;
    }
    survey.leaving.clone_from(&leaving.networks);
    let later = host::make(&survey, &mut report);
    shared::claim_existing(&survey, &mut report);
    if !report.changes.is_empty() && !topology.attachments.is_empty() {
        // Attachments may have followed their networks, bridges and tunnels.
        let current = Survey::read(ctx, topology, options)?;
        survey.networks = current.networks;
        survey.attachments = current.attachments;
    }
    survey.are_networks_made = true;
    let mut plans = assess::attachments(&survey, &mut report);
    run::hand_over(ctx, &mut plans);
    run::attachments(ctx, plans, options, &mut report, progress);
    services::remove_dropped(&survey, &report);
    later.make(ctx, &mut report);
    leaving.late(ctx, &mut report);
    if options.prune != Prune::Settings || !topology.bridges.is_empty() {
        netpipe_tenants::follow_host_routing(ctx);
    }
    Ok(report)
}

/// The changes that [`apply`] would make, as commands. Nothing is changed.
pub fn plan(ctx: &Context, Settled(topology): &Settled, options: &Options) -> Result<Plan> {
    let ctx = &context_for(ctx, topology);
    let mut plan = preview::plan(ctx, topology, options)?;
    plan.kept = preview::without_prune(ctx, topology, options, &plan);
    Ok(plan)
}
