//! Makes the host match a file, as `netpipe apply -f site.yaml` asks.
//!
//! This module compares the topology with the records, and runs for each difference the same
//! operation as the matching command. Comparing the kernel with a record is left to
//! `netpipe_reconcile`. The order is unmanaged networks, VLANs, bridges, tunnels, managed networks,
//! and attachments.
//!
//! With `--prune`, attachments, tunnels, and managed networks without members are removed before
//! anything is added, because new objects may need their addresses. Bridges and other networks may
//! still be in use until then, and are pruned last.

mod attachment_apply;
mod attachment_decision;
mod attachment_matching;
mod attachment_plan;
mod attachment_task;
mod bridges;
mod exact;
mod host_object_task;
mod host_objects;
mod link_lookup;
mod network_guards;
mod networks;
mod ownership;
mod preflight;
mod preview;
mod prune;
mod read_ahead;
mod reassigned_ports;
pub(crate) mod repairs;
mod snapshot;
mod tunnels;
mod vlans;

use std::time::Duration;

pub use exact::{ExactApplyOutcome, ExactDryRunReport, ExactObjectRequest};
use netpipe_attach::attach::AttachOutcome;
use netpipe_attach::attach::batch::interrupting_signal_of_error;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, RequestOrigin};
use netpipe_spec::Topology;
pub(crate) use preflight::resolve_fileless_topology;
pub use preflight::{ResolvedTopology, resolve_and_validate};
use snapshot::HostRecordsSnapshot;

/// Applies a topology. Each target gets all of its attachments or none. A failed change is added to
/// the report, and the other changes continue. A signal rolls back the current change and prevents
/// further changes. `progress` gets the numbers of finished and of all attachment changes.
///
/// # Errors
/// Fails before any change if the store or the kernel cannot be read, or a network has just changed.
pub fn apply(
    ctx: &Context,
    resolved: &ResolvedTopology,
    options: &ApplyOptions,
    progress: &dyn Fn(usize, usize),
) -> Result<ApplyReport> {
    let topology = resolved.topology();
    let ctx = &context_with_topology_as_owner(ctx, topology, options);
    let mut report = ApplyReport::default();

    // Prune the objects whose names or addresses a new object may need.
    let snapshot = ctx.records.take_snapshot()?;
    let mut host_records = HostRecordsSnapshot::read(ctx, topology, options)?;
    resolved.check_networks_unchanged(&host_records)?;
    let to_prune = prune::select_objects_to_prune(&host_records)?;
    if to_prune.has_early_removals() {
        to_prune.prune_attachments_tunnels_before_apply(ctx, &mut report);
        host_records = HostRecordsSnapshot::read(ctx, topology, options)?;
    }
    host_records.pruned_networks.clone_from(&to_prune.networks);

    let deferred_ports =
        host_objects::apply_networks_bridges_vlans_and_tunnels(&host_records, &mut report);
    ownership::claim_shared_objects_in_file(&host_records, &mut report);

    // Any change has ended the first snapshot.
    let later_snapshot = (topology.attachments.len() > 1).then(|| ctx.records.take_snapshot());
    if !report.changes.is_empty() && !topology.attachments.is_empty() {
        // Read the records again: changing a network, bridge or tunnel may have updated its
        // attachments.
        host_records.read_networks_and_attachments_again()?;
    }
    host_records.are_networks_applied = true;

    let mut plans = attachment_plan::plan_attachments(&host_records, &mut report);
    drop((later_snapshot, snapshot));
    attachment_apply::adopt_guards_of_unchanged(ctx, &mut plans);
    attachment_apply::unpublish_reassigned_ports(ctx, &mut plans);
    attachment_apply::apply_plans(ctx, plans, options, &mut report, progress);

    // Finish with the changes that had to wait for the attachments.
    if options.prune != PruneMode::No {
        attachment_apply::prune_services_left_by_backends(&host_records, &report);
    }
    deferred_ports.add_to_bridges(ctx, &mut report);
    to_prune.prune_remaining_objects_after_apply(ctx, &mut report);

    if report.unchanged > 0
        && let Ok(mut netlink) = ctx.open_host_netlink()
    {
        netpipe_exec::vlan_notrack::sync_nft_table_if_host_has_vlans(&mut netlink);
    }

    // With `PruneMode::Settings`, the topology is the single object of `--exact`. NAT is then
    // synchronised only if that object is a bridge.
    if options.prune != PruneMode::Settings || !topology.bridges.is_empty() {
        netpipe_tenants::sync_nat_with_host_routing(ctx);
    }
    Ok(report)
}

/// Returns the changes that [`apply`] would make, as commands, without changing anything.
pub fn plan(
    ctx: &Context,
    resolved: &ResolvedTopology,
    options: &ApplyOptions,
) -> Result<ApplyPlan> {
    let topology = resolved.topology();
    let ctx = &context_with_topology_as_owner(ctx, topology, options);
    let _snapshot = ctx.records.take_snapshot()?;
    let mut plan = preview::build_plan(ctx, topology, options)?;
    plan.prunable = preview::list_prunable_objects(ctx, topology, options, &plan);
    Ok(plan)
}

/// What happens to objects that are not in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PruneMode {
    /// Remove nothing: keep the objects and the settings that the file omits.
    #[default]
    No,
    /// Keep the objects that the file does not list, but remove from the listed objects any
    /// settings that the file omits, whoever owns those objects.
    Settings,
    /// Remove the unlisted objects that belong to the file's topology.
    Own,
    /// Remove all unlisted objects that netpipe created on this host, including those created by
    /// individual commands.
    All,
}

impl PruneMode {
    fn removes_objects(self) -> bool {
        matches!(self, Self::Own | Self::All)
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ApplyOptions {
    pub prune: PruneMode,
    /// Whether objects that differ from the file are recreated even if they belong to another
    /// topology or to no topology.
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
    pub kind: ResourceKind,
    pub name: String,
    /// A description of the object or the change, for the user.
    pub what: String,
    /// For an existing object, the reasons for the change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<String>,
}

impl ResourceChange {
    fn new(
        action: ChangeAction,
        kind: ResourceKind,
        name: &dyn ToString,
        description: String,
    ) -> Self {
        Self { action, kind, name: name.to_string(), what: description, reasons: Vec::new() }
    }
}

/// The plan for one section of the file: each change with its task or its error, and the number of
/// unchanged objects.
type SectionPlan<T> = (Vec<(ResourceChange, Result<T>)>, usize);

/// A planned change, with the commands that are equivalent to it.
type DryRunChange = (ResourceChange, Result<Vec<String>>);

#[derive(Debug, Default)]
pub struct ApplyPlan {
    /// The changes in the order of the preview. This is the order in which they would run, except
    /// that VLANs are listed after bridges.
    pub changes: Vec<DryRunChange>,
    /// The number of objects that already match the file.
    pub unchanged: usize,
    /// The additional objects that `--prune` would remove.
    pub prunable: Vec<String>,
}

#[derive(Debug)]
pub enum ChangeResult {
    Done,
    Attached(Box<AttachOutcome>),
    /// The change failed. Part of it may remain, as when a bridge got all its changes except an
    /// address.
    Failed(Error),
    /// The change was rolled back, or never run, because another change of the same target failed.
    RolledBack,
    /// The change was not started because a signal arrived.
    NotStarted,
}

impl ChangeResult {
    pub fn status_text(&self) -> &'static str {
        match self {
            Self::Done | Self::Attached(_) => "done",
            Self::Failed(_) => "failed",
            Self::RolledBack => "taken back",
            Self::NotStarted => "not begun",
        }
    }
}

#[derive(Debug, Default)]
pub struct ApplyReport {
    /// Each change with its result, in the order in which the changes ran.
    pub changes: Vec<(ResourceChange, ChangeResult)>,
    /// The number of objects that already matched the file.
    pub unchanged: usize,
    /// The number of the signal that interrupted the apply, if any.
    pub signal: Option<i32>,
}

impl ApplyReport {
    fn add_result(&mut self, change: ResourceChange, result: Result<()>) {
        if let Err(error) = &result {
            self.signal = interrupting_signal_of_error(error).or(self.signal);
        }
        let change_result = result.map_or_else(ChangeResult::Failed, |()| ChangeResult::Done);
        self.changes.push((change, change_result));
    }

    pub fn count_matching(&self, predicate: impl Fn(&ChangeResult) -> bool) -> usize {
        self.changes.iter().filter(|(_, result)| predicate(result)).count()
    }
}

/// Returns a context in which new records, or at least their guards, belong to the topology.
fn context_with_topology_as_owner(
    ctx: &Context,
    topology: &Topology,
    options: &ApplyOptions,
) -> Context {
    // With `PruneMode::Settings`, the topology is the single object of a command.
    let is_file =
        options.prune != PruneMode::Settings && matches!(ctx.origin, RequestOrigin::Netpipe);
    match &topology.name {
        Some(name) => ctx.clone_with_request_origin(RequestOrigin::Topology(name.clone())),
        None if is_file => ctx.clone_with_request_origin(RequestOrigin::UnnamedTopology),
        None => ctx.clone(),
    }
}
