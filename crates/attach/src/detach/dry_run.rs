//! Previews a detach as commands, with the same checks and order. Each step is planned for the
//! state that the previous ones would leave.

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

/// The steps a detach would run, as commands. Nothing is changed.
pub fn plan_detach_commands(
    ctx: &Context,
    target: &Target,
    selector: &InterfaceSelector,
) -> Result<Vec<String>> {
    with_error_context(&format!("cannot detach `{target}`"), || {
        let (own, veths) = detach::select_own_links_and_incoming_veths(ctx, target, selector)?;
        let mut commands = if own {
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
    let found = ctx.resolve_target(target, None);
    let name = detach::recorded_target_name(ctx, target, &found)?;
    let (found, records) = detach::load_and_check_records_to_detach(ctx, found, &name, selector)?;
    let Some(presence) = detach::target_lookup_to_presence(&found, &records) else {
        return found.map(|_| Vec::new());
    };
    if records.is_empty() {
        return Ok(Vec::new());
    }
    let mut preview = DetachSimulation::new(ctx, presence, &name, &records)?;
    let mut steps = preview.simulate_link_removal(ctx)?;
    for record in &records {
        steps.extend(preview.simulate_cleanup(ctx, record)?);
    }
    let enter = match presence {
        TargetPresence::Here(place) => place.nsenter_command(),
        TargetPresence::Gone | TargetPresence::Unknown => String::new(),
    };
    Ok(messages::steps_to_shell_commands(&steps, &enter))
}

/// The predicted state of host and target.
struct DetachSimulation<'a> {
    /// The contents of the target, if it exists.
    inside: Option<NetnsSnapshot>,
    doomed: Vec<Link>,
    remaining: Vec<AttachmentRecord>,
    /// The ports in Open vSwitch.
    switched: AttachmentOvsBridgesSnapshot,
    links: Vec<Link>,
    records: &'a [AttachmentRecord],
    done: usize,
}

/// Refuses work that must be done inside a target whose engine is unreachable.
fn check_detachable_while_engine_down(records: &[AttachmentRecord]) -> Result<()> {
    if records
        .iter()
        .any(displaced_config::has_routes_or_sysctls_to_restore)
    {
        return Err(Error::unreachable(
            "the engine does not answer, so what was replaced inside the target cannot be put back",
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
        let settings = || {
            remaining
                .iter()
                .flat_map(displaced_config::list_saved_sysctl_keys)
        };
        let mut doomed = Vec::new();
        let inside = match presence {
            TargetPresence::Here(place) => {
                let (mut inside, _) = NetnsSnapshot::read(&place.netns, |_| settings().collect())?;
                // A detach deletes all links before it restores anything.
                let boot_id = ctx.boot_id()?;
                let cookie = inside.cookie;
                let own = |record: &&AttachmentRecord| record.is_in_netns(boot_id, cookie);
                for record in records.iter().filter(own) {
                    doomed.extend(inside.link(&record.owner.ifname).cloned());
                    inside.remove_link(&record.owner.ifname);
                }
                Some(inside)
            }
            TargetPresence::Gone | TargetPresence::Unknown => None,
        };
        Ok(Self {
            inside,
            doomed,
            remaining,
            switched: AttachmentOvsBridgesSnapshot::read(ctx, records)?,
            links: links::list(&mut ctx.open_host_netlink()?)?,
            records,
            done: 0,
        })
    }

    fn simulate_link_removal(&mut self, ctx: &Context) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        for record in self.records {
            steps.extend(self.orphaned_link_steps(ctx, record)?);
            let (side, name, mac) = record.primary_link();
            let is_its = |link: &Link| {
                link_has_name(link, name)
                    && link.matches_mac_or_owner_mark(mac, Some(&record.owner_mark()))
            };
            let there = match side {
                NetnsSide::Host => self.links.iter().any(is_its),
                NetnsSide::Target => self.doomed.iter().any(is_its),
            };
            let is_in_target = self
                .doomed
                .iter()
                .any(|link| link_has_name(link, &record.owner.ifname));
            if is_in_target {
                steps.extend(remove::plan_lease_release(
                    ctx,
                    record,
                    &record.leasing.asks,
                ));
            }
            if self.switched.has_port(record) {
                steps.extend(ovs::delete_port_step(record));
            }
            if there {
                let leaving = teardown::detach_link_steps(record)?.into_iter();
                // The Open vSwitch port was handled above.
                steps.extend(leaving.filter(|step| !matches!(step, Step::Ovs(_))));
            }
            if side == NetnsSide::Host {
                self.links.retain(|link| !is_its(link));
            }
        }
        Ok(steps)
    }

    /// The steps for what outlived the target: a NIC that the kernel returned, or a veth pair's far
    /// end.
    fn orphaned_link_steps(&self, ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        let boot_id = ctx.boot_id()?;
        let mut there = self.inside.iter();
        if there.any(|inside| record.is_in_netns(boot_id, inside.cookie)) {
            return Ok(Vec::new());
        }
        if let Some(far) = record.peer_view()
            && let TargetState::Here(place) = target_state::query_for_record(ctx, &far)?
        {
            return Ok(vec![veth_step::step_in_peer_netns(
                &place.nsenter_command(),
                teardown::delete_link_step(&far),
            )]);
        }
        let mark = record.owner_mark();
        let is_it = |link: &&Link| link.alias.as_ref() == Some(&mark);
        let Some(found) = self.links.iter().find(is_it) else {
            return Ok(Vec::new());
        };
        if record.kind != LinkKind::Phys {
            return Ok(Vec::new());
        }
        let mut nic = physical_nic::record_to_moved_nic(record)?;
        nic.ifname = found.name.parse()?;
        let steps = [
            PhysicalNicStep::GoHome(nic.clone()),
            PhysicalNicStep::Unmark(nic),
        ];
        // These run on the host, so they need no prefix.
        let here = |step| veth_step::step_in_peer_netns("", Step::Phys(Box::new(step)));
        Ok(steps.map(here).into())
    }

    /// The steps that restore what a veth pair displaced at its far end.
    fn peer_restore_steps(ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        let Some(far) = record
            .peer_view()
            .filter(|far| !far.saved.sysctls.is_empty())
        else {
            return Ok(Vec::new());
        };
        let TargetState::Here(place) = target_state::query_for_record(ctx, &far)? else {
            return Ok(Vec::new());
        };
        let (inside, _) = NetnsSnapshot::read(&place.netns, |_| {
            displaced_config::list_saved_sysctl_keys(&far)
        })?;
        let steps = teardown::restore_routes_and_sysctls_steps(
            &far,
            &displaced_config::load_shared_sysctl_keys(ctx, &far)?,
            &inside,
        );
        let enter = place.nsenter_command();
        let steps = steps.into_iter();
        Ok(steps
            .map(|step| veth_step::step_in_peer_netns(&enter, step))
            .collect())
    }

    /// The steps that follow the deletion of an attachment's link. Updates the predicted state for
    /// the next one.
    fn simulate_cleanup(&mut self, ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        let mut steps = Self::peer_restore_steps(ctx, record)?;
        steps.extend(self.simulate_config_restore(ctx.boot_id()?, record));
        self.done += 1;
        if record.filters {
            let gone = self.records.get(..self.done).unwrap_or_default();
            let mut host = ctx.open_host_netlink()?;
            steps.extend(vlan_filtering::plan_disable_after_detach(
                ctx, &mut host, record, gone,
            )?);
        }
        let owners: Vec<_> = self.records.iter().map(|record| &record.owner).collect();
        let gone = owners.get(..self.done).unwrap_or_default();
        if record.nic.is_some() {
            let addresses = links::list_addresses(&mut ctx.open_host_netlink()?)?;
            let leaving =
                nic_side::plan_shim_and_vlan_cleanup(ctx, record, gone, &self.links, &addresses)?;
            self.drop_deleted_links(&leaving);
            steps.extend(leaving);
        } else if ctx.registry()?.are_only_link_users(gone, &record.link)? {
            steps.extend(self.bridge_cleanup_steps(ctx, record)?);
        }
        self.remaining.retain(|other| other.owner != record.owner);
        for heir in &mut self.remaining {
            heir.saved = displaced_config::compute_inherited_routes_and_sysctls(heir, record);
        }
        Ok(steps)
    }

    /// Drops the links that these steps delete from the predicted state.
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

    /// The steps that restore what the attachment displaced.
    fn simulate_config_restore(&mut self, boot_id: &str, record: &AttachmentRecord) -> Vec<Step> {
        let of_now = |now: &&AttachmentRecord| now.owner == record.owner;
        let record = self.remaining.iter().find(of_now).unwrap_or(record);
        let inside = self.inside.as_mut();
        let Some(inside) = inside.filter(|inside| record.is_in_netns(boot_id, inside.cookie))
        else {
            return Vec::new();
        };
        let shared = displaced_config::find_shared_sysctl_keys(&self.remaining, record);
        let steps = teardown::restore_routes_and_sysctls_steps(record, &shared, inside);
        steps::simulate_steps_on_snapshot(inside, &steps);
        steps
    }

    /// The steps for a bridge's last user: removing its rules unless other attachments need them,
    /// and the bridge if it is automatic and unused.
    fn bridge_cleanup_steps(&self, ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        if record.kind == LinkKind::Ovs {
            let gone = self.records.get(..self.done).unwrap_or_default();
            let unused = self.switched.is_unused_auto_bridge(record, gone);
            let last = ovs::delete_unused_bridge_step(record).filter(|_| unused);
            return Ok(last.into_iter().collect());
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
