//! `netpipe detach --dry-run`, which prints the shell commands that would do what the detach does.
//!
//! A real detach looks at the host again after each removal, and so sees when a bridge has lost its
//! last user. `DetachSimulation` therefore keeps its own copy of the host's links, the target's
//! namespace and the records. Each step is planned against the state that the previous steps would
//! leave, with the same checks and in the same order as in a real detach.

use super::InterfaceSelector;
use crate::change::kernel_removal;
use crate::detach;
use crate::link::{displaced_config, nic_side, steps};
use netpipe_base::{Error, NsenterPrefix, Result};
use netpipe_context::messages::{self, with_error_context};
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_context::{Context, links};
use netpipe_host::bridge::ovs_bridge::AttachmentOvsBridgesSnapshot;
use netpipe_host::bridge::{linux_bridge, vlan_filtering};
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::link_kind::{ovs, physical_nic};
use netpipe_plan::step::nic_subinterface_step::NicSubinterfaceStep;
use netpipe_plan::step::veth_step;
use netpipe_plan::{NetnsSide, PhysicalNicStep, Step, teardown};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind, Target};
use netpipe_sys::firewall::{self, BridgeAcceptRule};
use netpipe_sys::link::Link;

pub fn plan_detach_commands(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<Vec<String>> {
    with_error_context(&format!("cannot detach `{target}`"), || {
        let selection = detach::select_own_links_and_incoming_veths(ctx, target, selector)?;
        let mut commands = if selection.includes_own_links {
            plan_commands_for_target(ctx, target, selector)?
        } else {
            Vec::new()
        };
        // A veth pair between two targets is recorded under only one of them. If the pair's peer
        // end is in this target, detach the pair through the target that has the record.
        for owner in selection.incoming_veths {
            commands.extend(plan_commands_for_target(
                ctx,
                &owner.target,
                &InterfaceSelector::Named(owner.ifname),
            )?);
        }

        // Having nothing to do may mean that the user has misspelled a name.
        if commands.is_empty() {
            detach::reject_mistyped_names(ctx, target, selector)?;
        }
        Ok(commands)
    })
}

/// Returns the commands that detach the selected attachments that are recorded under `target`
/// itself.
fn plan_commands_for_target(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<Vec<String>> {
    // Look the target up without waiting for it. A failed lookup is kept, because a stopped or
    // deleted target can still be detached.
    let lookup = ctx.resolve_target(target, None);
    let recorded_target = detach::recorded_target_name(ctx, target, &lookup)?;
    let (lookup, records) =
        detach::load_and_check_records_to_detach(ctx, lookup, &recorded_target, selector)?;
    let Some(presence) = detach::target_lookup_to_presence(&lookup, &records) else {
        return lookup.map(|_| Vec::new());
    };
    if records.is_empty() {
        return Ok(Vec::new());
    }

    let mut simulation = DetachSimulation::new(ctx, presence, &recorded_target, &records)?;
    let mut steps = simulation.simulate_link_removal(ctx)?;
    for record in &records {
        steps.extend(simulation.simulate_cleanup(ctx, record)?);
    }

    // Steps inside the target are printed with an `nsenter` command, which only a running target
    // has.
    let nsenter = match presence {
        TargetPresence::Here(resolved_target) => resolved_target.build_nsenter_command_prefix(),
        TargetPresence::Gone | TargetPresence::Unknown => NsenterPrefix::NONE.clone(),
    };
    Ok(messages::steps_to_shell_commands(&steps, &nsenter))
}

struct DetachSimulation<'a> {
    /// The state of the target's namespace, or `None` if the target cannot be entered.
    netns_state: Option<NetnsSnapshot>,
    /// The links in the target that the detach deletes.
    target_links: Vec<Link>,
    /// The host's links, without those that the simulated steps have deleted.
    host_links: Vec<Link>,
    ovs_state: AttachmentOvsBridgesSnapshot,
    /// All of the target's records that the simulated store still has.
    stored_records: Vec<AttachmentRecord>,
    /// The attachments to detach, in order.
    selected: &'a [AttachmentRecord],
    /// How many of `selected` have been processed.
    detached_count: usize,
}

/// Fails if the detach needs to enter the target. Used when the target's container engine is
/// unreachable.
fn check_detachable_while_engine_down(records: &[AttachmentRecord]) -> Result<()> {
    if records.iter().any(displaced_config::has_routes_or_sysctls_to_restore) {
        return Err(Error::unreachable(
            "the container engine does not respond, so the target's previous settings cannot be \
             restored",
        )
        .with_hint("repeat the command when the engine is up"));
    }

    // A veth pair can be deleted from its end on the host. Any other link can only be deleted from
    // inside the target.
    if records.iter().all(|record| record.host_end().is_ok()) {
        Ok(())
    } else {
        Err(kernel_removal::engine_unreachable_error())
    }
}

impl<'a> DetachSimulation<'a> {
    /// Reads the state that the simulation starts from. `name` is the target as its records name
    /// it, and `records` are the attachments to detach.
    fn new(
        ctx: &Context,
        presence: TargetPresence<'_>,
        name: &Target,
        records: &'a [AttachmentRecord],
    ) -> Result<Self> {
        if matches!(presence, TargetPresence::Unknown) {
            check_detachable_while_engine_down(records)?;
        }

        let stored_records = ctx.registry()?.attachment_list_of_target(name)?.records;

        let mut netns_state = None;
        let mut target_links = Vec::new();
        if let TargetPresence::Here(resolved_target) = presence {
            let sysctl_keys =
                stored_records.iter().flat_map(displaced_config::list_saved_sysctl_keys);
            let (mut snapshot, _) =
                NetnsSnapshot::read(&resolved_target.netns, |_| sysctl_keys.clone().collect())?;
            // A detach deletes all links before it restores anything.
            target_links = take_links_from_snapshot(&mut snapshot, ctx.boot_id()?, records);
            netns_state = Some(snapshot);
        }

        Ok(Self {
            netns_state,
            target_links,
            stored_records,
            ovs_state: AttachmentOvsBridgesSnapshot::read(ctx, records)?,
            host_links: links::list(&mut ctx.open_host_netlink()?)?,
            selected: records,
            detached_count: 0,
        })
    }

    fn detached(&self) -> &'a [AttachmentRecord] {
        self.selected.get(..self.detached_count).unwrap_or_default()
    }

    fn simulate_link_removal(&mut self, ctx: &Context) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        for record in self.selected {
            steps.extend(self.plan_cleanup_of_links_outliving_target(ctx, record)?);

            // Releasing a lease needs the interface in the target.
            let ifname = &record.owner.ifname;
            if self.target_links.iter().any(|link| link_has_name(link, ifname)) {
                steps.extend(kernel_removal::plan_lease_release(
                    ctx,
                    record,
                    &record.leasing.requested_kinds,
                ));
            }
            if self.ovs_state.has_port(record) {
                steps.extend(ovs::plan_deleting_ovs_port(record));
            }
            steps.extend(self.simulate_link_deletion(record)?);
        }
        Ok(steps)
    }

    fn simulate_link_deletion(&mut self, record: &AttachmentRecord) -> Result<Vec<Step>> {
        // The primary link is the host's end of a veth pair, or else the interface in the target.
        let (side, name, mac) = record.primary_link();
        let is_primary_link = |link: &Link| {
            link_has_name(link, name)
                && link.matches_mac_or_owner_mark(mac, Some(&record.owner_mark()))
        };
        let candidates = match side {
            NetnsSide::Host => &self.host_links,
            NetnsSide::Target => &self.target_links,
        };
        if !candidates.iter().any(is_primary_link) {
            return Ok(Vec::new());
        }

        let mut steps = teardown::plan_removing_attachment_link(record)?;
        // The caller handles the Open vSwitch port.
        steps.retain(|step| !matches!(step, Step::Ovs(_)));
        if side == NetnsSide::Host {
            self.host_links.retain(|link| !is_primary_link(link));
        }
        Ok(steps)
    }

    /// Returns the steps for links that outlived the target: a veth pair's peer end, or a NIC that
    /// the kernel returned to the host.
    fn plan_cleanup_of_links_outliving_target(
        &self,
        ctx: &Context,
        record: &AttachmentRecord,
    ) -> Result<Vec<Step>> {
        let boot_id = ctx.boot_id()?;
        // The target still has the recorded namespace, so nothing has outlived it.
        if let Some(netns_state) = &self.netns_state
            && record.is_in_netns(boot_id, netns_state.cookie)
        {
            return Ok(Vec::new());
        }

        if let Some(peer_record) = record.attachment_seen_from_veth_peer()
            && let TargetState::Here(resolved_target) =
                target_state::query_for_record(ctx, &peer_record)?
        {
            return Ok(vec![veth_step::wrap_step_for_peer_netns(
                &resolved_target.build_nsenter_command_prefix(),
                teardown::delete_link_step(&peer_record),
            )]);
        }
        if record.kind == LinkKind::Phys {
            return self.plan_restore_of_returned_nic(record);
        }
        Ok(Vec::new())
    }

    fn plan_restore_of_returned_nic(&self, record: &AttachmentRecord) -> Result<Vec<Step>> {
        let mark = record.owner_mark();
        let has_mark = |link: &&Link| link.alias.as_ref() == Some(&mark);
        let Some(returned_link) = self.host_links.iter().find(has_mark) else {
            return Ok(Vec::new());
        };

        let mut nic = physical_nic::record_to_moved_nic(record)?;
        nic.ifname = returned_link.name.parse()?;
        let steps = [PhysicalNicStep::ReturnToHost(nic.clone()), PhysicalNicStep::Unmark(nic)];
        // These steps run on the host, so override the target's `nsenter` prefix with an empty one.
        let on_host = |step| {
            veth_step::wrap_step_for_peer_netns(NsenterPrefix::NONE, Step::Phys(Box::new(step)))
        };
        Ok(steps.map(on_host).into())
    }

    fn plan_veth_peer_sysctl_restore(
        ctx: &Context,
        record: &AttachmentRecord,
    ) -> Result<Vec<Step>> {
        let Some(peer_record) = record.attachment_seen_from_veth_peer() else {
            return Ok(Vec::new());
        };
        if peer_record.saved.sysctls.is_empty() {
            return Ok(Vec::new());
        }
        let TargetState::Here(resolved_target) = target_state::query_for_record(ctx, &peer_record)?
        else {
            return Ok(Vec::new());
        };

        let (netns_state, _) = NetnsSnapshot::read(&resolved_target.netns, |_| {
            displaced_config::list_saved_sysctl_keys(&peer_record)
        })?;
        let steps = teardown::plan_restoring_routes_and_sysctls(
            &peer_record,
            &displaced_config::load_shared_sysctl_keys(ctx, &peer_record)?,
            &netns_state,
        );

        let nsenter = resolved_target.build_nsenter_command_prefix();
        Ok(steps
            .into_iter()
            .map(|step| veth_step::wrap_step_for_peer_netns(&nsenter, step))
            .collect())
    }

    /// Returns the steps that follow the deletion of an attachment's link, and updates the
    /// simulated state for the next attachment.
    fn simulate_cleanup(&mut self, ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        let mut steps = Self::plan_veth_peer_sysctl_restore(ctx, record)?;
        steps.extend(self.simulate_config_restore(ctx.boot_id()?, record));
        self.detached_count += 1;

        if record.enabled_vlan_filtering {
            let mut host = ctx.open_host_netlink()?;
            steps.extend(vlan_filtering::plan_disable_after_detach(
                ctx,
                &mut host,
                record,
                self.detached(),
            )?);
        }
        steps.extend(self.simulate_host_link_cleanup(ctx, record)?);
        self.simulate_record_deletion(record);
        Ok(steps)
    }

    /// Returns the steps that remove the bridge, VLAN links or shim that only the detached
    /// attachments were using.
    fn simulate_host_link_cleanup(
        &mut self,
        ctx: &Context,
        record: &AttachmentRecord,
    ) -> Result<Vec<Step>> {
        let detached_ids: Vec<_> = self.detached().iter().map(|detached| &detached.owner).collect();
        if record.nic.is_some() {
            let addresses = links::list_addresses(&mut ctx.open_host_netlink()?)?;
            let steps = nic_side::plan_shim_and_vlan_cleanup(
                ctx,
                record,
                &detached_ids,
                &self.host_links,
                &addresses,
            )?;
            self.drop_deleted_links_from_simulation(&steps);
            return Ok(steps);
        }

        // A bridge is cleaned up once the attachments detached so far are its only users.
        if ctx.registry()?.is_link_used_only_by_given_attachments(&detached_ids, &record.link)? {
            return self.bridge_cleanup_steps(ctx, record);
        }
        Ok(Vec::new())
    }

    /// Removes the record, and passes its saved routes and sysctls on to the target's remaining
    /// attachments, which restore them at their own detach.
    fn simulate_record_deletion(&mut self, record: &AttachmentRecord) {
        self.stored_records.retain(|other| other.owner != record.owner);
        for sibling in &mut self.stored_records {
            sibling.saved = displaced_config::compute_inherited_routes_and_sysctls(sibling, record);
        }
    }

    fn drop_deleted_links_from_simulation(&mut self, steps: &[Step]) {
        for step in steps {
            let (Step::DelLink { name, .. }
            | Step::Nic(NicSubinterfaceStep::DelUnusedVlan { name, .. })) = step
            else {
                continue;
            };
            self.host_links.retain(|link| !link_has_name(link, name));
        }
    }

    fn simulate_config_restore(&mut self, boot_id: &str, record: &AttachmentRecord) -> Vec<Step> {
        // Prefer the simulated store's version of the record, which may have inherited saved
        // settings from an attachment that was detached before it.
        let has_same_id = |current: &&AttachmentRecord| current.owner == record.owner;
        let record = self.stored_records.iter().find(has_same_id).unwrap_or(record);
        let netns_state = self.netns_state.as_mut();
        let Some(netns_state) =
            netns_state.filter(|netns_state| record.is_in_netns(boot_id, netns_state.cookie))
        else {
            return Vec::new();
        };

        let shared_sysctl_keys =
            displaced_config::find_shared_sysctl_keys(&self.stored_records, record);
        let steps =
            teardown::plan_restoring_routes_and_sysctls(record, &shared_sysctl_keys, netns_state);
        steps::simulate_steps_on_snapshot(netns_state, &steps);
        steps
    }

    /// Returns the cleanup steps for a bridge's last attachment.
    ///
    /// The bridge's firewall rules are deleted unless other attachments need them, and so is the
    /// bridge if it was created automatically and is now unused.
    fn bridge_cleanup_steps(&self, ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        if record.kind == LinkKind::Ovs {
            if !self.ovs_state.is_unused_auto_bridge(record, self.detached()) {
                return Ok(Vec::new());
            }
            return Ok(Vec::from_iter(ovs::plan_deleting_unused_ovs_bridge(record)));
        }

        let bridge = self.host_links.iter().find(|link| link_has_name(link, &record.link));
        let mut steps = teardown::plan_unused_bridge_cleanup(
            record,
            self.removable_firewall_rules(record, bridge)?,
        );

        // A real detach checks whether the bridge is unused when that step runs. Make the same
        // check here, on the simulated links.
        let addresses = links::list_addresses(&mut ctx.open_host_netlink()?)?;
        steps.retain(|step| match step {
            Step::DelUnusedBridge { mac, mark, .. } => bridge.is_some_and(|bridge| {
                teardown::is_unused_auto_bridge(bridge, *mac, mark, &self.host_links, &addresses)
            }),
            _ => true,
        });
        Ok(steps)
    }

    /// Returns netpipe's accept rules for the record's bridge, or no rules if the bridge still has
    /// an attachment's port.
    fn removable_firewall_rules(
        &self,
        record: &AttachmentRecord,
        bridge: Option<&Link>,
    ) -> Result<Vec<BridgeAcceptRule>> {
        let needs_rules = |port: &Link| {
            bridge.is_some_and(|bridge| port.master == Some(bridge.index))
                && port.alias.as_deref().is_some_and(linux_bridge::is_attachment_mark)
        };
        if self.host_links.iter().any(needs_rules) {
            Ok(Vec::new())
        } else {
            firewall::list_own_bridge_accept_rules(Some(record.link.as_str()))
        }
    }
}

/// Removes the links of `records` from the snapshot, and returns those that existed.
fn take_links_from_snapshot(
    netns_state: &mut NetnsSnapshot,
    boot_id: &str,
    records: &[AttachmentRecord],
) -> Vec<Link> {
    let mut taken = Vec::new();
    for record in records {
        if record.is_in_netns(boot_id, netns_state.cookie) {
            taken.extend(netns_state.link(&record.owner.ifname).cloned());
            netns_state.remove_link(&record.owner.ifname);
        }
    }
    taken
}

fn link_has_name(link: &Link, name: &IfName) -> bool {
    link.name == name.as_str()
}
