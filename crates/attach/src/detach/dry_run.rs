//! `detach --dry-run`: prints a detach as shell commands, with the same checks and in the same
//! order as a real detach. Each step is planned against the state that the previous steps would
//! leave.

use super::InterfaceSelector;
use crate::change::remove;
use crate::detach;
use crate::link::{displaced_config, nic_side, steps};
use netpipe_base::{Error, Result};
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

/// Returns the steps that a detach would run, as shell commands. Nothing is changed.
pub fn plan_detach_commands(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<Vec<String>> {
    with_error_context(&format!("cannot detach `{target}`"), || {
        let (selects_own_links, veths) =
            detach::select_own_links_and_incoming_veths(ctx, target, selector)?;
        let mut commands = if selects_own_links {
            plan_commands_for_target(ctx, target, selector)?
        } else {
            Vec::new()
        };
        for owner in veths {
            commands.extend(plan_commands_for_target(
                ctx,
                &owner.target,
                &InterfaceSelector::Named(owner.ifname),
            )?);
        }

        if commands.is_empty() {
            detach::reject_mistyped_names(ctx, target, selector)?;
        }
        Ok(commands)
    })
}

fn plan_commands_for_target(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<Vec<String>> {
    let lookup = ctx.resolve_target(target, None);
    let name = detach::recorded_target_name(ctx, target, &lookup)?;
    let (lookup, records) = detach::load_and_check_records_to_detach(ctx, lookup, &name, selector)?;
    let Some(presence) = detach::target_lookup_to_presence(&lookup, &records) else {
        return lookup.map(|_| Vec::new());
    };
    if records.is_empty() {
        return Ok(Vec::new());
    }

    let mut simulation = DetachSimulation::new(ctx, presence, &name, &records)?;
    let mut steps = simulation.simulate_link_removal(ctx)?;
    for record in &records {
        steps.extend(simulation.simulate_cleanup(ctx, record)?);
    }

    let nsenter = match presence {
        TargetPresence::Here(resolved_target) => resolved_target.nsenter_command(),
        TargetPresence::Gone | TargetPresence::Unknown => String::new(),
    };
    Ok(messages::steps_to_shell_commands(&steps, &nsenter))
}

/// The simulated state of the host and the target during a dry run of a detach.
struct DetachSimulation<'a> {
    /// The state of the target's namespace, or `None` if the target cannot be entered.
    netns_state: Option<NetnsSnapshot>,
    /// The links in the target that the detach deletes.
    links_to_delete: Vec<Link>,
    /// The target's records that have not been detached yet.
    remaining: Vec<AttachmentRecord>,
    /// The Open vSwitch bridges and ports of the attachments.
    ovs_state: AttachmentOvsBridgesSnapshot,
    /// The host's links, without those that the simulated steps have deleted.
    links: Vec<Link>,
    /// The attachments to detach, in order.
    records: &'a [AttachmentRecord],
    /// How many of `records` have been processed.
    detached_count: usize,
}

/// Fails if the detach needs to enter the target. Used when the target's container engine is
/// unreachable.
fn check_detachable_while_engine_down(records: &[AttachmentRecord]) -> Result<()> {
    if records
        .iter()
        .any(displaced_config::has_routes_or_sysctls_to_restore)
    {
        return Err(Error::unreachable(
            "the container engine does not respond, so the target's previous settings cannot be \
             restored",
        )
        .with_hint("repeat the command when the engine is up"));
    }

    if records.iter().all(|record| record.host_end().is_ok()) {
        Ok(())
    } else {
        Err(remove::engine_unreachable_error())
    }
}

impl<'a> DetachSimulation<'a> {
    fn new(
        ctx: &Context,
        presence: TargetPresence<'_>,
        name: &Target,
        records: &'a [AttachmentRecord],
    ) -> Result<Self> {
        if matches!(presence, TargetPresence::Unknown) {
            check_detachable_while_engine_down(records)?;
        }

        let remaining = ctx.registry()?.attachment_list_of_target(name)?.records;
        let sysctl_keys = || {
            remaining
                .iter()
                .flat_map(displaced_config::list_saved_sysctl_keys)
        };

        // Read the target's network state, and remove from it the links that the detach deletes.
        let mut links_to_delete = Vec::new();
        let netns_state = match presence {
            TargetPresence::Here(resolved_target) => {
                let (mut netns_state, _) =
                    NetnsSnapshot::read(&resolved_target.netns, |_| sysctl_keys().collect())?;
                // A detach deletes all links before it restores anything.
                let boot_id = ctx.boot_id()?;
                let cookie = netns_state.cookie;
                for record in records {
                    if !record.is_in_netns(boot_id, cookie) {
                        continue;
                    }
                    if let Some(link) = netns_state.link(&record.owner.ifname) {
                        links_to_delete.push(link.clone());
                    }
                    netns_state.remove_link(&record.owner.ifname);
                }
                Some(netns_state)
            }
            TargetPresence::Gone | TargetPresence::Unknown => None,
        };

        Ok(Self {
            netns_state,
            links_to_delete,
            remaining,
            ovs_state: AttachmentOvsBridgesSnapshot::read(ctx, records)?,
            links: links::list(&mut ctx.open_host_netlink()?)?,
            records,
            detached_count: 0,
        })
    }

    /// Returns the steps that release the leases and delete the links of all attachments.
    fn simulate_link_removal(&mut self, ctx: &Context) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        for record in self.records {
            steps.extend(self.orphaned_link_steps(ctx, record)?);
            // Check which parts of the attachment still exist.
            let (side, name, mac) = record.primary_link();
            let is_attachment_link = |link: &Link| {
                link_has_name(link, name)
                    && link.matches_mac_or_owner_mark(mac, Some(&record.owner_mark()))
            };
            let link_exists = match side {
                NetnsSide::Host => self.links.iter().any(is_attachment_link),
                NetnsSide::Target => self.links_to_delete.iter().any(is_attachment_link),
            };
            let is_in_target = self
                .links_to_delete
                .iter()
                .any(|link| link_has_name(link, &record.owner.ifname));

            if is_in_target {
                steps.extend(remove::plan_lease_release(
                    ctx,
                    record,
                    &record.leasing.requested_kinds,
                ));
            }
            if self.ovs_state.has_port(record) {
                steps.extend(ovs::delete_port_step(record));
            }
            if link_exists {
                let detach_steps = teardown::detach_link_steps(record)?.into_iter();
                // The Open vSwitch port was handled above.
                steps.extend(detach_steps.filter(|step| !matches!(step, Step::Ovs(_))));
            }

            if side == NetnsSide::Host {
                self.links.retain(|link| !is_attachment_link(link));
            }
        }
        Ok(steps)
    }

    /// Returns the steps for links that outlived the target: a NIC that the kernel returned to the
    /// host, or a veth pair's peer end.
    fn orphaned_link_steps(&self, ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        let boot_id = ctx.boot_id()?;
        let is_in_current_netns = self
            .netns_state
            .as_ref()
            .is_some_and(|netns_state| record.is_in_netns(boot_id, netns_state.cookie));
        if is_in_current_netns {
            return Ok(Vec::new());
        }

        if let Some(peer_record) = record.peer_view()
            && let TargetState::Here(resolved_target) =
                target_state::query_for_record(ctx, &peer_record)?
        {
            return Ok(vec![veth_step::step_in_peer_netns(
                &resolved_target.nsenter_command(),
                teardown::delete_link_step(&peer_record),
            )]);
        }

        let mark = record.owner_mark();
        let has_mark = |link: &&Link| link.alias.as_ref() == Some(&mark);
        let Some(returned_link) = self.links.iter().find(has_mark) else {
            return Ok(Vec::new());
        };
        if record.kind != LinkKind::Phys {
            return Ok(Vec::new());
        }

        let mut nic = physical_nic::record_to_moved_nic(record)?;
        nic.ifname = returned_link.name.parse()?;
        let steps = [
            PhysicalNicStep::ReturnToHost(nic.clone()),
            PhysicalNicStep::Unmark(nic),
        ];
        // These steps run on the host, so they need no `nsenter` prefix.
        let on_host = |step| veth_step::step_in_peer_netns("", Step::Phys(Box::new(step)));
        Ok(steps.map(on_host).into())
    }

    /// Returns the steps that restore the sysctls that a veth pair displaced in its peer target.
    fn peer_restore_steps(ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        let Some(peer_record) = record.peer_view() else {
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
        let steps = teardown::restore_routes_and_sysctls_steps(
            &peer_record,
            &displaced_config::load_shared_sysctl_keys(ctx, &peer_record)?,
            &netns_state,
        );

        let nsenter = resolved_target.nsenter_command();
        Ok(steps
            .into_iter()
            .map(|step| veth_step::step_in_peer_netns(&nsenter, step))
            .collect())
    }

    /// Returns the steps that follow the deletion of an attachment's link, and updates the
    /// simulated state for the next attachment.
    fn simulate_cleanup(&mut self, ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        let mut steps = Self::peer_restore_steps(ctx, record)?;
        steps.extend(self.simulate_config_restore(ctx.boot_id()?, record));
        self.detached_count += 1;

        if record.enabled_vlan_filtering {
            let detached = self.records.get(..self.detached_count).unwrap_or_default();
            let mut host = ctx.open_host_netlink()?;
            steps.extend(vlan_filtering::plan_disable_after_detach(
                ctx, &mut host, record, detached,
            )?);
        }

        // Remove the host links that only the attachments detached so far were using.
        let owners: Vec<_> = self.records.iter().map(|record| &record.owner).collect();
        let detached = owners.get(..self.detached_count).unwrap_or_default();
        if record.nic.is_some() {
            let addresses = links::list_addresses(&mut ctx.open_host_netlink()?)?;
            let cleanup_steps = nic_side::plan_shim_and_vlan_cleanup(
                ctx,
                record,
                detached,
                &self.links,
                &addresses,
            )?;
            self.drop_deleted_links(&cleanup_steps);
            steps.extend(cleanup_steps);
        } else if ctx
            .registry()?
            .are_only_link_users(detached, &record.link)?
        {
            steps.extend(self.bridge_cleanup_steps(ctx, record)?);
        }

        // Pass this attachment's saved routes and sysctls on to the target's remaining attachments,
        // which restore them at their own detach.
        self.remaining.retain(|other| other.owner != record.owner);
        for sibling in &mut self.remaining {
            sibling.saved = displaced_config::compute_inherited_routes_and_sysctls(sibling, record);
        }
        Ok(steps)
    }

    /// Removes the links that `steps` delete from the simulated host.
    fn drop_deleted_links(&mut self, steps: &[Step]) {
        for step in steps {
            let (Step::DelLink { name, .. }
            | Step::Nic(NicSubinterfaceStep::DelUnusedVlan { name, .. })) = step
            else {
                continue;
            };
            self.links.retain(|link| !link_has_name(link, name));
        }
    }

    /// Returns the steps that restore the routes and sysctls that the attachment displaced.
    fn simulate_config_restore(&mut self, boot_id: &str, record: &AttachmentRecord) -> Vec<Step> {
        let has_same_id = |current: &&AttachmentRecord| current.owner == record.owner;
        let record = self.remaining.iter().find(has_same_id).unwrap_or(record);
        let netns_state = self.netns_state.as_mut();
        let Some(netns_state) =
            netns_state.filter(|netns_state| record.is_in_netns(boot_id, netns_state.cookie))
        else {
            return Vec::new();
        };

        let shared = displaced_config::find_shared_sysctl_keys(&self.remaining, record);
        let steps = teardown::restore_routes_and_sysctls_steps(record, &shared, netns_state);
        steps::simulate_steps_on_snapshot(netns_state, &steps);
        steps
    }

    /// Returns the cleanup steps for a bridge's last attachment: delete the bridge's firewall rules
    /// unless other attachments need them, and delete the bridge if it was created automatically
    /// and is now unused.
    fn bridge_cleanup_steps(&self, ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        if record.kind == LinkKind::Ovs {
            let detached = self.records.get(..self.detached_count).unwrap_or_default();
            if !self.ovs_state.is_unused_auto_bridge(record, detached) {
                return Ok(Vec::new());
            }
            return Ok(Vec::from_iter(ovs::delete_unused_bridge_step(record)));
        }

        let bridge = self
            .links
            .iter()
            .find(|link| link_has_name(link, &record.link));
        let mut steps = teardown::unused_bridge_cleanup_steps(
            record,
            self.removable_firewall_rules(record, bridge)?,
        );

        let addresses = links::list_addresses(&mut ctx.open_host_netlink()?)?;
        steps.retain(|step| match step {
            Step::DelUnusedBridge { mac, mark, .. } => bridge.is_some_and(|bridge| {
                teardown::is_unused_auto_bridge(bridge, *mac, mark, &self.links, &addresses)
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
                && port
                    .alias
                    .as_deref()
                    .is_some_and(linux_bridge::is_attachment_mark)
        };
        if self.links.iter().any(needs_rules) {
            Ok(Vec::new())
        } else {
            firewall::list_own_bridge_accept_rules(Some(record.link.as_str()))
        }
    }
}

fn link_has_name(link: &Link, name: &IfName) -> bool {
    link.name == name.as_str()
}
