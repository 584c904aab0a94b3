//! The differences between the kernel and the wanted state, with the steps that remove them.

use std::collections::BTreeSet;

use crate::flow_cleanup_journal::FlowJournalEntry;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_host::nat_undo::NatUndoState;
use netpipe_lookup::router::RouterNetnsHandle;
use netpipe_plan::router::stale::StaleFlowsAndSetElements;
use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_plan::{HostOrRouterNetns, RouterStep, Step};
use netpipe_spec::NetworkName;
use netpipe_sys::sysctl;

/// The networks whose faults are errors; those of other networks are warnings. None stands for all.
pub(crate) type NetworksWithFatalErrors<'a> = Option<&'a [NetworkName]>;

#[derive(Debug)]
pub(crate) struct PlannedChange {
    /// The difference in words; none if an earlier one explains it.
    pub(crate) line: Option<String>,
    /// The network whose bridge it is about.
    pub(crate) network: Option<NetworkName>,
    pub(crate) steps: Result<Vec<Step>>,
}

impl PlannedChange {
    pub(crate) fn new(line: String, steps: Vec<Step>) -> Self {
        Self {
            line: Some(line),
            network: None,
            steps: Ok(steps),
        }
    }

    /// A change of a single step in a router, or in the host's NAT.
    pub(crate) fn from_step(line: String, netns: &HostOrRouterNetns, step: RouterStep) -> Self {
        Self::new(line, vec![netns.wrap_step(step)])
    }

    pub(crate) fn for_missing_object(netns: &HostOrRouterNetns, item: &NetnsConfigObject) -> Self {
        Self::from_step(
            item.format_missing_message(),
            netns,
            RouterStep::Add(item.clone()),
        )
    }

    pub(crate) fn for_extra_object(netns: &HostOrRouterNetns, item: &NetnsConfigObject) -> Self {
        let line = format!("no record asks for {item}");
        Self::from_step(line, netns, RouterStep::Del(item.clone()))
    }

    /// A change of a network's bridge, which may have failed to be planned. None without steps.
    pub(crate) fn for_network(
        name: &NetworkName,
        line: String,
        steps: Result<Vec<Step>>,
    ) -> Option<Self> {
        let line = match &steps {
            Ok(steps) if steps.is_empty() => return None,
            Ok(_) => line,
            Err(error) => format!("network `{name}`: {error}"),
        };
        Some(Self {
            line: Some(line),
            network: Some(name.clone()),
            steps,
        })
    }

    pub(crate) fn writes_nft_table(&self) -> bool {
        self.has_step(|step| matches!(step, RouterStep::WriteTable { .. }))
    }

    /// Whether it creates the table of the access lists.
    pub(crate) fn creates_access_table(&self) -> bool {
        self.has_step(
            |step| matches!(step, RouterStep::PatchTable(it, StaleFlowsAndSetElements::Holders(_)) if it.is_anew),
        )
    }

    fn has_step(&self, is_meant: fn(&RouterStep) -> bool) -> bool {
        let mut steps = self.steps.iter().flatten();
        steps.any(|step| matches!(step, Step::Router(_, step) if is_meant(step)))
    }

    pub(crate) fn without_description(self) -> Self {
        Self { line: None, ..self }
    }
}

/// Those of the wanted settings that this thread's namespace has. An optional one that the kernel lacks counts.
pub(crate) fn find_sysctls_already_set(
    wanted: &BTreeSet<NetnsConfigObject>,
) -> BTreeSet<NetnsConfigObject> {
    let is_set = |item: &&NetnsConfigObject| match item {
        NetnsConfigObject::Setting { key, value, .. } => sysctl::get(key).map_or_else(
            || NetnsConfigObject::is_optional_sysctl(key),
            |now| now == *value,
        ),
        _ => false,
    };
    wanted.iter().filter(is_set).cloned().collect()
}

/// The differences of a scope, in the order in which they are applied.
#[derive(Debug, Default)]
pub struct ConvergePlan {
    pub(crate) changes: Vec<PlannedChange>,
    /// NAT's note of what it has changed on other links, before the changes and after them.
    pub(crate) lent: [Option<NatUndoState>; 2],
}

impl From<Vec<PlannedChange>> for ConvergePlan {
    fn from(changes: Vec<PlannedChange>) -> Self {
        let lent = [None, None];
        Self { changes, lent }
    }
}

impl ConvergePlan {
    /// Whether the kernel is as wanted.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    pub(crate) fn has_nothing_to_apply(&self) -> bool {
        self.is_empty() && self.lent[0] == self.lent[1]
    }

    /// The differences in words.
    pub fn into_descriptions(self) -> Vec<String> {
        Vec::from_iter(self.changes.into_iter().filter_map(|change| change.line))
    }

    /// The commands that equal the steps.
    pub fn into_shell_commands(self) -> Vec<String> {
        let steps = self.changes.into_iter().flat_map(|change| change.steps);
        steps
            .flatten()
            .map(|step| step.to_shell_command(""))
            .collect()
    }

    /// Runs the changes, and returns whether there was anything to do. The note lists a thing from before it is
    /// made until after it is gone.
    pub(crate) fn apply(self, ctx: &Context, focus: NetworksWithFatalErrors<'_>) -> Result<bool> {
        if self.has_nothing_to_apply() {
            return Ok(false);
        }
        let [before, after] = self.lent;
        let both = match (&before, &after) {
            (Some(before), Some(after)) => Some(before.merged_with(after)),
            _ => before.clone().or_else(|| after.clone()),
        };
        if both != before {
            NatUndoState::write_or_remove(ctx, both.as_ref())?;
        }
        apply_with_flow_cleanup_journal(ctx, self.changes, focus)?;
        if after != both {
            NatUndoState::write_or_remove(ctx, after.as_ref())?;
        }
        Ok(true)
    }
}

/// Runs the changes in order. One that could not be planned fails after the others have run.
fn apply_with_flow_cleanup_journal(
    ctx: &Context,
    changes: Vec<PlannedChange>,
    focus: NetworksWithFatalErrors<'_>,
) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    let steps = changes.iter().flat_map(|change| &change.steps).flatten();
    let note = FlowJournalEntry::write_for_steps(ctx, steps);

    let outcome = run_steps_of_changes(ctx, changes, focus);
    if let Some(note) = note.filter(|_| outcome.is_err()) {
        // The first error tells more.
        let _ = note.delete_stale_flows(ctx);
    }
    outcome
}

fn run_steps_of_changes(
    ctx: &Context,
    changes: Vec<PlannedChange>,
    focus: NetworksWithFatalErrors<'_>,
) -> Result<()> {
    let mut host = ctx.open_host_netlink()?;
    let mut executor = Executor::new(&mut host, None, &ctx.interrupt);
    let mut outcome = Ok(());
    for PlannedChange { network, steps, .. } in changes {
        let is_aside = matches!((focus, network), (Some(all), Some(own)) if !all.contains(&own));
        match steps {
            Ok(steps) => match executor.run_steps(&steps) {
                Err(_) if is_for_vanished_container_port(&steps) => {}
                done => done?,
            },
            Err(error) if is_aside => ctx.warn_once(format!("{error}; see `netpipe check`")),
            Err(error) => outcome = outcome.and(Err(error)),
        }
    }
    outcome
}

/// Whether the steps are for a container's port that no longer exists. The kernel deletes a port with its
/// container's namespace, and no lock prevents that.
fn is_for_vanished_container_port(steps: &[Step]) -> bool {
    let [Step::Router(HostOrRouterNetns::Router(router), step)] = steps else {
        return false;
    };
    let (RouterStep::Add(item) | RouterStep::Del(item)) = &**step else {
        return false;
    };
    let link = item.link_name();
    let Some(port) = link.filter(|link| !names::is_uplink_vlan_tunnel_or_bridge(link.as_str()))
    else {
        return false;
    };
    let Ok(Some(mut router)) = RouterNetnsHandle::open(router) else {
        return false;
    };
    matches!(links::find(&mut router.netlink, port), Ok(None))
}
