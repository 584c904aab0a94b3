//! The differences between the kernel and the records, with the steps that remove each one.
//!
//! A change that could not be planned has an error instead of steps, which is returned after the
//! other changes have run. A failed step stops the plan, unless its container has vanished.

use std::collections::BTreeSet;

use crate::flow_cleanup_journal::FlowJournalEntry;
use netpipe_base::{NsenterPrefix, Result};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_exec::mtu_pin::with_mtu_pin_steps_for_dry_run;
use netpipe_host::nat_undo::NatUndoState;
use netpipe_host::ownership::{self, UnavailableForeignLink};
use netpipe_lookup::ovs::is_openvswitch_or_tun_link;
use netpipe_lookup::router::RouterNetnsHandle;
use netpipe_plan::router::stale::StaleRouterFirewallState;
use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_plan::{RouterStep, RouterStepNetns, Step};
use netpipe_spec::{IfName, NetworkName};
use netpipe_sys::sysctl;

/// The networks for which a planning failure is an error; for other networks it is only a warning.
/// `None` means all networks.
pub(crate) type FatalErrorScope<'a> = Option<&'a [NetworkName]>;

/// The changes that bring the kernel to the desired state, in the order in which they are applied.
#[derive(Debug, Default)]
pub struct ConvergePlan {
    pub(crate) changes: Vec<PlannedChange>,
    /// What NAT's undo state file contains before and after this plan is applied, or `None` if
    /// there is no such file.
    ///
    /// That file lists what NAT has changed on the host's other links, so that it can be taken
    /// back.
    pub(crate) nat_undo_states: [Option<NatUndoState>; 2],
}

impl From<Vec<PlannedChange>> for ConvergePlan {
    fn from(changes: Vec<PlannedChange>) -> Self {
        let nat_undo_states = [None, None];
        Self { changes, nat_undo_states }
    }
}

impl ConvergePlan {
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns whether the plan changes neither the kernel nor NAT's undo state file.
    pub(crate) fn has_nothing_to_apply(&self) -> bool {
        let [undo_state_before, undo_state_after] = &self.nat_undo_states;
        self.is_empty() && undo_state_before == undo_state_after
    }

    /// Returns a foreign bridge that the plan waits for, if it has nothing else to do.
    pub fn find_awaited_bridge_if_only_work(
        &self,
        ctx: &Context,
    ) -> Result<Option<UnavailableForeignLink>> {
        let mut first_wait = None;
        for change in &self.changes {
            let (Some(network), Err(_)) = (&change.network, &change.steps) else {
                return Ok(None);
            };
            let Some(netpipe_spec::NetworkSpec { bridge: Some(bridge), nat, .. }) =
                ctx.registry()?.network(network)?
            else {
                return Ok(None);
            };
            let awaited = match ownership::find_missing_or_down_foreign_bridge(ctx, &bridge)? {
                None if nat => find_down_ovs_link_to_wait_for(ctx, &bridge)?,
                awaited => awaited,
            };
            let Some(awaited) = awaited else {
                return Ok(None);
            };
            first_wait.get_or_insert(awaited);
        }
        Ok(first_wait)
    }

    pub fn into_descriptions(self) -> Vec<String> {
        Vec::from_iter(self.changes.into_iter().filter_map(|change| change.description))
    }

    /// Returns the shell commands that are equivalent to the plan's steps. Omits changes that could
    /// not be planned.
    pub fn into_shell_commands(self) -> Vec<String> {
        self.changes
            .into_iter()
            .flat_map(|change| change.steps)
            .flat_map(|steps| with_mtu_pin_steps_for_dry_run(&steps))
            .map(|step| step.to_shell_command(NsenterPrefix::NONE))
            .collect()
    }

    /// Applies the changes, and returns whether there was anything to do. An object is added to
    /// NAT's undo state file before it is created, and removed from the file only after it is
    /// deleted.
    pub(crate) fn apply(self, ctx: &Context, fatal_networks: FatalErrorScope<'_>) -> Result<bool> {
        if self.has_nothing_to_apply() {
            return Ok(false);
        }

        // Before the changes run, write both the old and the new objects to NAT's undo state file,
        // so that a crash leaves no object unrecorded.
        let [before, after] = self.nat_undo_states;
        let merged = match (&before, &after) {
            (Some(before), Some(after)) => Some(before.merged_with(after)),
            (None, Some(after)) => Some(NatUndoState::empty(ctx)?.merged_with(after)),
            (before, None) => before.clone(),
        };
        if merged != before {
            NatUndoState::write_or_remove(ctx, merged.as_ref())?;
        }

        apply_with_flow_cleanup_journal(ctx, self.changes, fatal_networks)?;
        // The old objects are gone now, so the file can shrink to the new state.
        if after != merged {
            NatUndoState::write_or_remove(ctx, after.as_ref())?;
        }
        Ok(true)
    }
}

#[derive(Debug)]
pub(crate) struct PlannedChange {
    /// A description of the difference for the user. `None` if the description of an earlier change
    /// already covers this change.
    pub(crate) description: Option<String>,
    /// The network whose bridge this change configures, if any.
    pub(crate) network: Option<NetworkName>,
    /// The steps to run, or the error that prevented planning them.
    pub(crate) steps: Result<Vec<Step>>,
}

impl PlannedChange {
    pub(crate) fn new(description: String, steps: Vec<Step>) -> Self {
        Self { description: Some(description), network: None, steps: Ok(steps) }
    }

    pub(crate) fn from_step(
        description: String,
        netns: &RouterStepNetns,
        step: RouterStep,
    ) -> Self {
        Self::new(description, vec![netns.wrap_as_step_in_netns(step)])
    }

    pub(crate) fn change_adding_missing_netns_object(
        netns: &RouterStepNetns,
        item: &NetnsConfigObject,
    ) -> Self {
        Self::from_step(item.format_missing_message(), netns, RouterStep::Add(item.clone()))
    }

    pub(crate) fn change_deleting_extra_netns_object(
        netns: &RouterStepNetns,
        item: &NetnsConfigObject,
    ) -> Self {
        let description = format!("no record requires {item}");
        Self::from_step(description, netns, RouterStep::Del(item.clone()))
    }

    /// Returns `None` if there are no steps.
    pub(crate) fn for_network(
        name: &NetworkName,
        description: String,
        steps: Result<Vec<Step>>,
    ) -> Option<Self> {
        let description = match &steps {
            Ok(steps) if steps.is_empty() => return None,
            Ok(_) => description,
            Err(error) => format!("network `{name}`: {error}"),
        };
        Some(Self { description: Some(description), network: Some(name.clone()), steps })
    }

    pub(crate) fn writes_nft_table(&self) -> bool {
        self.any_router_step_matches(|step| matches!(step, RouterStep::WriteTable { .. }))
    }

    pub(crate) fn creates_access_table(&self) -> bool {
        // Only the patches of the access list table carry `AddressOwners`.
        self.any_router_step_matches(|step| match step {
            RouterStep::PatchTable(patch, StaleRouterFirewallState::AddressOwners(_)) => {
                patch.recreates_table
            }
            _ => false,
        })
    }

    fn any_router_step_matches(&self, predicate: fn(&RouterStep) -> bool) -> bool {
        self.steps
            .iter()
            .flatten()
            .any(|step| matches!(step, Step::Router(_, step) if predicate(step)))
    }

    pub(crate) fn without_description(self) -> Self {
        Self { description: None, ..self }
    }
}

/// Runs `changes` in order, stopping at the first failed step.
///
/// The kernel keeps translating a tracked connection after its NAT rule has changed. So the
/// connections that have to be deleted are first written to a journal, from which another process
/// can finish the job after a crash.
///
/// If a change could not be planned, its error is returned after the other changes have run. The
/// error is only a warning if the change is for a network that is not in `fatal_networks`.
fn apply_with_flow_cleanup_journal(
    ctx: &Context,
    changes: Vec<PlannedChange>,
    fatal_networks: FatalErrorScope<'_>,
) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }

    let steps = changes.iter().flat_map(|change| &change.steps).flatten();
    let journal_entry = FlowJournalEntry::journal_flows_made_stale_by_steps(ctx, steps);

    let outcome = run_steps_of_changes(ctx, changes, fatal_networks);
    // If a change has failed, the steps before it may already have made connections stale, so
    // delete those connections.
    if outcome.is_err()
        && let Some(journal_entry) = journal_entry
    {
        // Ignore a cleanup failure: the error of the failed change is more useful.
        let _ = journal_entry.delete_stale_flows(ctx);
    }
    outcome
}

fn run_steps_of_changes(
    ctx: &Context,
    changes: Vec<PlannedChange>,
    fatal_networks: FatalErrorScope<'_>,
) -> Result<()> {
    let mut host = ctx.open_host_netlink()?;
    let mut executor = Executor::new(&mut host, None, &ctx.interrupt);

    let mut first_planning_error = None;
    for change in changes {
        match change.steps {
            Ok(steps) => run_steps_ignoring_vanished_port(&mut executor, &steps)?,
            Err(error) if is_fatal(change.network.as_ref(), fatal_networks) => {
                first_planning_error.get_or_insert(error);
            }
            Err(error) => ctx.warn_once(format!("{error}; see `netpipe check`")),
        }
    }
    first_planning_error.map_or(Ok(()), Err)
}

fn is_fatal(network: Option<&NetworkName>, fatal_networks: FatalErrorScope<'_>) -> bool {
    // A change that belongs to no network, such as one to a router itself, has to succeed.
    let Some(network) = network else {
        return true;
    };
    fatal_networks.is_none_or(|names| names.contains(network))
}

fn run_steps_ignoring_vanished_port(executor: &mut Executor<'_>, steps: &[Step]) -> Result<()> {
    if let Err(error) = executor.run_steps(steps)
        && !steps_target_vanished_container_veth(steps)
    {
        return Err(error);
    }
    Ok(())
}

/// Returns whether the steps configure a container's port on a router, and that port no longer
/// exists. The kernel deletes the port together with the container's namespace, and no lock
/// prevents that.
fn steps_target_vanished_container_veth(steps: &[Step]) -> bool {
    // Only a single step that adds or deletes one object in a router counts as a change to a
    // container's port.
    let [Step::Router(RouterStepNetns::Router(router), step)] = steps else {
        return false;
    };
    let (RouterStep::Add(item) | RouterStep::Del(item)) = &**step else {
        return false;
    };

    // The router's own links are told from containers' ports by their names.
    let link = item.link_name();
    let Some(port) = link.filter(|link| !names::is_uplink_vlan_tunnel_or_bridge(link.as_str()))
    else {
        return false;
    };

    // If the router cannot be opened, nothing shows that the port is gone, so the failure stands.
    let Ok(Some(mut router_handle)) = RouterNetnsHandle::open(router) else {
        return false;
    };
    matches!(links::find(&mut router_handle.netlink, port), Ok(None))
}

/// Returns the sysctls in `desired` that already have the desired value in this thread's network
/// namespace. An optional sysctl that cannot be read counts as set.
pub(crate) fn find_sysctls_already_set(
    desired: &BTreeSet<NetnsConfigObject>,
) -> BTreeSet<NetnsConfigObject> {
    let is_set = |item: &&NetnsConfigObject| match item {
        NetnsConfigObject::Setting { key, value, .. } => sysctl::get(key).map_or_else(
            || NetnsConfigObject::is_optional_sysctl(key),
            |current| current == *value,
        ),
        _ => false,
    };
    desired.iter().filter(is_set).cloned().collect()
}

/// Returns the wait of a NAT gateway that cannot be planned, if the link of its Open vSwitch bridge is down.
fn find_down_ovs_link_to_wait_for(
    ctx: &Context,
    bridge: &IfName,
) -> Result<Option<UnavailableForeignLink>> {
    let link = links::find(&mut ctx.open_host_netlink()?, bridge)?;
    let is_down = link.is_some_and(|link| is_openvswitch_or_tun_link(&link) && !link.up);
    Ok(is_down.then(|| UnavailableForeignLink::Down(bridge.clone())))
}
