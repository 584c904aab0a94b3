//! Applies a topology file: networks, bridges, VLANs, tunnels, then attachments. Each change runs the same
//! operation as the single command. This module compares the file with the records, and adds the
//! order; how the host differs from a record, and its repair, are the reconciler's.
//!
//! Pruning comes first for objects whose names or addresses a new one may need (attachments,
//! tunnels, served networks without members), and last for those that an old one may still use (bridges, networks).

mod attachment_apply;
mod attachment_plan;
mod bridges;
mod exact;
mod host_objects;
mod link_lookup;
mod networks;
mod ownership;
mod preflight;
mod preview;
mod prune;
pub(crate) mod repairs;
mod services;
mod snapshot;
mod tunnels;
mod vlans;

use std::time::Duration;

pub use exact::{ExactApplyOutcome, ExactDryRunReport, ExactObjectRequest};
use netpipe_attach::attach::AttachOutcome;
use netpipe_attach::attach::batch::error_to_signal;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, RequestOrigin};
use netpipe_spec::Topology;
pub use preflight::{ResolvedTopology, resolve_and_validate};
use snapshot::HostRecordsSnapshot;

/// The treatment of objects that are not in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PruneMode {
    #[default]
    No,
    /// Keep them, but remove the settings that the listed objects omit, whoever owns those objects.
    Settings,
    /// Remove those that belong to the file's topology.
    Own,
    /// Remove all that netpipe created on this host, also by single commands.
    All,
}

impl PruneMode {
    /// Whether objects that the topology does not list may be removed.
    fn removes_objects(self) -> bool {
        matches!(self, Self::Own | Self::All)
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ApplyOptions {
    pub prune: PruneMode,
    /// Whether differing objects are recreated even if they belong to another topology or to none.
    pub replace: bool,
    /// How long to wait for containers that are not running.
    pub wait: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeAction {
    Add,
    Change,
    Remove,
}

impl ChangeAction {
    pub fn diff_symbol(self) -> char {
        match self {
            Self::Add => '+',
            Self::Change => '~',
            Self::Remove => '-',
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ResourceKind {
    Network,
    Bridge,
    Tunnel,
    Vlan,
    Attachment,
}

impl ResourceKind {
    pub fn section_name(self) -> &'static str {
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
pub struct ResourceChange {
    pub action: ChangeAction,
    #[serde(rename = "kind")]
    pub sort: ResourceKind,
    pub name: String,
    pub what: String,
    /// For an existing object, the reasons for the change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<String>,
}

impl ResourceChange {
    fn new(action: ChangeAction, sort: ResourceKind, name: &dyn ToString, what: String) -> Self {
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
type SectionPlan<T> = (Vec<(ResourceChange, Result<T>)>, usize);

/// A change with its equivalent commands.
type ChangeWithCommands = (ResourceChange, Result<Vec<String>>);

/// The planned changes.
#[derive(Debug, Default)]
pub struct ApplyPlan {
    /// The changes in order.
    pub changes: Vec<ChangeWithCommands>,
    pub unchanged: usize,
    /// The further objects that `--prune` would remove.
    pub kept: Vec<String>,
}

/// The result of a change.
#[derive(Debug)]
pub enum ChangeResult {
    Done,
    Attached(Box<AttachOutcome>),
    /// It failed and was rolled back.
    Failed(Error),
    /// It was rolled back because another change of its target failed.
    TakenBack,
    /// It was not started because a signal arrived.
    NotBegun,
}

impl ChangeResult {
    pub fn status_text(&self) -> &'static str {
        match self {
            Self::Done | Self::Attached(_) => "done",
            Self::Failed(_) => "failed",
            Self::TakenBack => "taken back",
            Self::NotBegun => "not begun",
        }
    }
}

#[derive(Debug, Default)]
pub struct ApplyReport {
    /// The result of each change, in the order in which they ran.
    pub changes: Vec<(ResourceChange, ChangeResult)>,
    pub unchanged: usize,
    pub signal: Option<i32>,
}

impl ApplyReport {
    fn add_result(&mut self, change: ResourceChange, done: Result<()>) {
        self.signal = done
            .as_ref()
            .err()
            .and_then(error_to_signal)
            .or(self.signal);
        let fate = done.map_or_else(ChangeResult::Failed, |()| ChangeResult::Done);
        self.changes.push((change, fate));
    }

    /// The number of changes with a matching result.
    pub fn count_matching(&self, is: impl Fn(&ChangeResult) -> bool) -> usize {
        self.changes.iter().filter(|(_, fate)| is(fate)).count()
    }
}

/// The context in which new records belong to the topology, if it has a name.
fn context_with_topology_as_owner(ctx: &Context, topology: &Topology) -> Context {
    match &topology.name {
        Some(name) => ctx.for_origin(RequestOrigin::Topology(name.clone())),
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
    ResolvedTopology(topology): &ResolvedTopology,
    options: &ApplyOptions,
    progress: &dyn Fn(usize, usize),
) -> Result<ApplyReport> {
    let ctx = &context_with_topology_as_owner(ctx, topology);
    let mut report = ApplyReport::default();
    let mut survey = HostRecordsSnapshot::read(ctx, topology, options)?;
    let leaving = prune::select_objects_to_prune(&survey)?;
    if leaving.has_early_removals() {
        leaving.remove_before_apply(ctx, &mut report);
        survey = HostRecordsSnapshot::read(ctx, topology, options)?;
    }
    survey.leaving.clone_from(&leaving.networks);
    let later = host_objects::apply_network_and_link_sections(&survey, &mut report);
    ownership::claim_shared_objects_in_file(&survey, &mut report);
    if !report.changes.is_empty() && !topology.attachments.is_empty() {
        // Attachments may have followed their networks, bridges and tunnels.
        let current = HostRecordsSnapshot::read(ctx, topology, options)?;
        survey.networks = current.networks;
        survey.attachments = current.attachments;
    }
    survey.are_networks_made = true;
    let mut plans = attachment_plan::plan_attachments(&survey, &mut report);
    attachment_apply::unpublish_reassigned_ports(ctx, &mut plans);
    attachment_apply::apply_plans(ctx, plans, options, &mut report, progress);
    services::prune_services_left_by_backends(&survey, &report);
    later.add_to_bridges(ctx, &mut report);
    leaving.remove_after_apply(ctx, &mut report);
    if options.prune != PruneMode::Settings || !topology.bridges.is_empty() {
        netpipe_tenants::sync_nat_with_host_routing(ctx);
    }
    Ok(report)
}

/// The changes that [`apply`] would make, as commands. Nothing is changed.
pub fn plan(
    ctx: &Context,
    ResolvedTopology(topology): &ResolvedTopology,
    options: &ApplyOptions,
) -> Result<ApplyPlan> {
    let ctx = &context_with_topology_as_owner(ctx, topology);
    let mut plan = preview::build_plan(ctx, topology, options)?;
    plan.kept = preview::list_prunable_objects(ctx, topology, options, &plan);
    Ok(plan)
}
