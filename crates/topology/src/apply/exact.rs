//! `--exact` for a network, bridge or tunnel: applies a topology of that one object, and prunes only
//! its settings.

use super::{
    ApplyOptions, ChangeAction, ChangeResult, PruneMode, ResolvedTopology, ResourceChange, apply,
    plan, resolve_fileless_topology,
};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_spec::topology::{BridgeItem, FilePosition, NetworkItem, TunnelItem};
use netpipe_spec::{NetworkName, NetworkRequest, Topology, TunnelSpec};

const EXACT_APPLY_OPTIONS: ApplyOptions =
    ApplyOptions { prune: PruneMode::Settings, replace: true, wait: None };

#[derive(Debug)]
pub struct ExactObjectRequest {
    topology: ResolvedTopology,
}

#[derive(Debug)]
pub struct ExactApplyOutcome {
    /// The kind of change that was made. `None` if the object already matched the request.
    pub action: Option<ChangeAction>,
    /// How the object differed from the request.
    pub differences: Vec<String>,
}

#[derive(Debug, Default)]
pub struct ExactDryRunReport {
    pub differences: Vec<String>,
    pub commands: Vec<String>,
}

impl ExactObjectRequest {
    pub fn for_network(ctx: &Context, name: NetworkName, request: NetworkRequest) -> Result<Self> {
        let mut topology = Topology::default();
        topology.networks.push(NetworkItem {
            position: FilePosition::default(),
            name,
            // A partial request is validated once it is merged with the record.
            request: if request.is_partial { request } else { request.validated()? },
        });
        Self::new(ctx, topology)
    }

    pub fn for_bridge(ctx: &Context, bridge: BridgeItem) -> Result<Self> {
        let mut topology = Topology::default();
        topology.bridges.push(bridge);
        Self::new(ctx, topology)
    }

    pub fn for_tunnel(ctx: &Context, spec: TunnelSpec) -> Result<Self> {
        let mut topology = Topology::default();
        topology
            .tunnels
            .push(TunnelItem { position: FilePosition::default(), spec: spec.validated()? });
        Self::new(ctx, topology)
    }

    fn new(ctx: &Context, topology: Topology) -> Result<Self> {
        let topology = resolve_fileless_topology(ctx, topology, &EXACT_APPLY_OPTIONS)?;
        Ok(Self { topology })
    }

    /// Creates or changes the object. Unlike `apply::apply`, this returns the change's own error
    /// instead of a report.
    pub fn apply(self, ctx: &Context) -> Result<ExactApplyOutcome> {
        let ignore_progress = |_finished: usize, _total: usize| {};
        let mut report = apply(ctx, &self.topology, &EXACT_APPLY_OPTIONS, &ignore_progress)?;
        // The topology has one object, so the report has at most one change, and none if the object
        // is already as requested.
        let Some((change, result)) = report.changes.pop() else {
            // An empty report may also mean that a signal interrupted the comparison.
            ctx.interrupt.fail_if_interrupted()?;
            return Ok(ExactApplyOutcome { action: None, differences: Vec::new() });
        };

        match result {
            ChangeResult::Done | ChangeResult::Attached(_) => {}
            ChangeResult::Failed(error) => return Err(error),
            ChangeResult::RolledBack | ChangeResult::NotStarted => {
                let not_started = || Error::failed("the change was not started");
                return Err(report.signal.map_or_else(not_started, Error::interrupted));
            }
        }

        Ok(ExactApplyOutcome { action: Some(change.action), differences: change.reasons })
    }

    pub fn dry_run(&self, ctx: &Context) -> Result<ExactDryRunReport> {
        let mut report = ExactDryRunReport::default();
        for (ResourceChange { reasons, .. }, commands) in
            plan(ctx, &self.topology, &EXACT_APPLY_OPTIONS)?.changes
        {
            report.differences.extend(reasons);
            report.commands.extend(commands?);
        }
        Ok(report)
    }
}
