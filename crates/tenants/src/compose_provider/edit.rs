//! Changes a Compose service from its recorded options to edited ones.
//!
//! The record has both sets of options until the edit is complete. The undo, after a failure or a crash, is the same
//! edit in the other direction.

use std::net::IpAddr;

use super::up::{self, ComposeUpOutcome, build_bridge_request};
use super::{down, resolve_link_altnames};
use crate::ipam::network_update::validate_network_change;
use crate::object_claims::{
    NetworkBridgeOrTunnelName, ObjectUsageReader, ObjectUser, mark_removable_by_last_user,
    network_objects_of_compose_service,
};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_exec::fault_injection;
use netpipe_host::bridge::{self, DesiredBridgeConfig};
use netpipe_host::tunnel;
use netpipe_registry::compose::ComposeServiceRecord;
use netpipe_registry::record::{NetworkRecord, RecordState};
use netpipe_spec::{DeclaredNetworkResources, NetworkName, NetworkSpec, join_with_commas};

const COMPOSE_DOWN_FIRST_HINT: &str = "take the project down first: docker compose down";

/// What an edit needs from the crates above this one.
pub trait OptionParserAndNetworkUpdater {
    /// Reads the options in a service's record.
    fn parse_options(&self, asked: &[String]) -> Result<DeclaredNetworkResources>;

    /// Changes a network together with its members.
    fn change_network(
        &self,
        ctx: &Context,
        name: &NetworkName,
        before: &NetworkRecord,
        after: &NetworkRecord,
    ) -> Result<()>;
}

/// Whether a service's options change in more than its reserved addresses.
pub fn has_changed_options(
    known: &ComposeServiceRecord,
    wanted: &DeclaredNetworkResources,
) -> bool {
    let is_of_object = |option: &&String| !option.starts_with("address=");
    known
        .asked
        .iter()
        .filter(is_of_object)
        .ne(wanted.asked.iter().filter(is_of_object))
}

/// Applies an edit, all or nothing. The caller holds the lock.
pub(super) fn apply_changed_options_or_roll_back(
    ctx: &Context,
    support: &dyn OptionParserAndNetworkUpdater,
    known: &ComposeServiceRecord,
    wanted: &DeclaredNetworkResources,
) -> Result<ComposeUpOutcome> {
    let from = &read_recorded_service_options(ctx, support, known)?;
    let to = &resolve_link_altnames(ctx, wanted.clone())?;
    let edit = ServiceEdit {
        ctx,
        support,
        from,
        to,
    };
    edit.validate_object_changes(known)?;

    let mut record = known.clone();
    record.edit = Some(wanted.asked.clone());
    if known.leaving {
        record.leaving = false;
        record.state = RecordState::Pending;
    }
    ctx.registry()?.update_record(known, &record)?;

    fault_injection::inject_if_due("the mark of the edit").and_then(|()| edit.apply(record)).map_err(|error| {
        let ctx = &ctx.to_uninterruptible();
        let undo = ServiceEdit { ctx, support, from: to, to: from };
        match undo.restore_service(known) {
            Ok(()) => error.with_hint("the service keeps its previous options"),
            Err(why) => error.with_hint(format!("the edit could not be undone ({why}): run `netpipe check --repair`, or `docker compose down`")),
        }
    })
}

/// Returns a service whose edit was killed to its recorded options. The caller holds the lock.
pub(super) fn restore_options_after_killed_edit(
    ctx: &Context,
    support: &dyn OptionParserAndNetworkUpdater,
    record: ComposeServiceRecord,
) -> Result<ComposeServiceRecord> {
    let Some(edited) = &record.edit else {
        return Ok(record);
    };
    let from = &resolve_link_altnames(ctx, support.parse_options(edited)?)?;
    let to = &read_recorded_service_options(ctx, support, &record)?;
    Ok(ServiceEdit {
        ctx,
        support,
        from,
        to,
    }
    .apply(record)?
    .record)
}

/// The recorded options, with the addresses that `auto` has chosen, and without what `down` has removed.
fn read_recorded_service_options(
    ctx: &Context,
    support: &dyn OptionParserAndNetworkUpdater,
    record: &ComposeServiceRecord,
) -> Result<DeclaredNetworkResources> {
    let mut former = resolve_link_altnames(ctx, support.parse_options(&record.asked)?)?;
    former.asked.clone_from(&record.asked);
    if let Some(((name, spec), claim)) = former.network.as_mut().zip(record.network.as_ref())
        && *name == claim.name
    {
        spec.clone_from(&claim.spec);
    }
    if record.leaving {
        former.bridge.take_if(|_| record.bridge.is_none());
        former.network.take_if(|_| record.network.is_none());
        former.tunnel.take_if(|_| record.tunnel.is_none());
        former.addresses.clear();
    }

    if let Some((name, _)) = &former.network {
        let mut held = ctx.registry()?.compose_reservations(record, name)?;
        held.retain(|(ip, _)| former.addresses.iter().all(|fixed| fixed.ip != Some(*ip)));
        for auto in former
            .addresses
            .iter_mut()
            .filter(|address| address.ip.is_none())
        {
            let position = held.iter().position(|(_, label)| *label == auto.label);
            auto.ip = position.map(|position| held.remove(position).0);
        }
    }
    Ok(former)
}

/// The bridge that a service asks for, in a form that can be compared. `up` reports invalid options.
fn declared_bridge_config(segment: &DeclaredNetworkResources) -> Option<DesiredBridgeConfig> {
    let asked = segment.bridge.as_ref()?;
    build_bridge_request(asked, asked.is_ovs()).ok()
}

/// Ignores the order of the lists that a service's record has only sorted.
fn object_has_same_options_in_both(
    object: &NetworkBridgeOrTunnelName,
    one: &DeclaredNetworkResources,
    other: &DeclaredNetworkResources,
) -> bool {
    let sorted_bridge = |segment| {
        let mut bridge = declared_bridge_config(segment)?;
        bridge.addresses.sort();
        bridge.ports.sort();
        Some(bridge)
    };
    let sorted_tunnel = |segment: &DeclaredNetworkResources| {
        let mut tunnel = segment.tunnel.clone()?;
        tunnel.peers.extend(tunnel.remote.take());
        tunnel.peers.sort();
        tunnel.addresses.sort_by_key(|address| address.ip);
        tunnel.routes.sort();
        Some(tunnel)
    };

    match object {
        NetworkBridgeOrTunnelName::Bridge(_) => sorted_bridge(one) == sorted_bridge(other),
        NetworkBridgeOrTunnelName::Network(_) => one.network == other.network,
        NetworkBridgeOrTunnelName::Tunnel(_) => sorted_tunnel(one) == sorted_tunnel(other),
    }
}

struct ServiceEdit<'a> {
    ctx: &'a Context,
    support: &'a dyn OptionParserAndNetworkUpdater,
    from: &'a DeclaredNetworkResources,
    to: &'a DeclaredNetworkResources,
}

impl ServiceEdit<'_> {
    /// Whether the service gives an object up, and does not change it in place.
    fn would_release_object(
        &self,
        record: &ComposeServiceRecord,
        object: &NetworkBridgeOrTunnelName,
    ) -> bool {
        let is_ovs = |segment| declared_bridge_config(segment).map(|bridge| bridge.ovs);
        let drops_bridge = record.bridge.as_ref().is_some_and(|claim| {
            let changes_kind =
                is_ovs(self.from) != is_ovs(self.to) && is_ovs(self.to) != Some(claim.ovs);
            changes_kind || self.to.bridge_name() != Some(&claim.name)
        });
        match object {
            NetworkBridgeOrTunnelName::Bridge(_) => drops_bridge,
            NetworkBridgeOrTunnelName::Network(name) => {
                self.to.network.as_ref().is_none_or(|(new, _)| new != name)
            }
            // A bridge cannot be removed while a tunnel is its port.
            NetworkBridgeOrTunnelName::Tunnel(name) => {
                drops_bridge || self.to.tunnel.as_ref().is_none_or(|new| new.name != *name)
            }
        }
    }

    /// The users for whom an object must stay as it is.
    fn find_other_users(
        &self,
        record: &ComposeServiceRecord,
        object: &NetworkBridgeOrTunnelName,
    ) -> Result<Vec<ObjectUser>> {
        let usage = ObjectUsageReader::new(self.ctx).read_usage(object)?;
        if !usage.is_removed_with_last_user() {
            return Ok(vec![ObjectUser::Command]);
        }

        let mut others = usage.users();
        others.retain(|user| !matches!(user, ObjectUser::Provider { project, .. } if *project == record.project));
        // The project's services may each ask for their own addresses on a bridge, or VLANs on a tunnel.
        for sibling in super::list_other_active_services_on_host(self.ctx, record)? {
            let user = ObjectUser::from(&sibling);
            if sibling.project != record.project || !usage.users().contains(&user) {
                continue;
            }
            let its = read_recorded_service_options(self.ctx, self.support, &sibling)?;
            let only_names_it = matches!(object, NetworkBridgeOrTunnelName::Bridge(name)
                if declared_bridge_config(&its) == Some(DesiredBridgeConfig { compose: true, ..DesiredBridgeConfig::with_defaults(name) }));
            if !only_names_it
                && !object_has_same_options_in_both(object, &its, self.from)
                && !object_has_same_options_in_both(object, &its, self.to)
            {
                others.push(user);
            }
        }
        Ok(others)
    }

    /// Refuses what is known to fail, before any traffic is disturbed.
    fn validate_object_changes(&self, record: &ComposeServiceRecord) -> Result<()> {
        let removable = super::list_objects_down_would_remove(self.ctx, record)?;
        for (object, _) in network_objects_of_compose_service(record) {
            if self.would_release_object(record, &object) {
                if removable.contains(&object) {
                    self.require_no_attachments(record, &object)?;
                }
            } else if !object_has_same_options_in_both(&object, self.from, self.to) {
                self.validate_in_place_change(record, &object)?;
            }
        }
        Ok(())
    }

    fn require_no_attachments(
        &self,
        record: &ComposeServiceRecord,
        object: &NetworkBridgeOrTunnelName,
    ) -> Result<()> {
        let is_used = match object {
            NetworkBridgeOrTunnelName::Bridge(name) => self.ctx.is_link_used(name)?,
            NetworkBridgeOrTunnelName::Network(name) => {
                let taken = self.ctx.registry()?.used_addresses(Some(name))?;
                taken.iter().any(|(.., held)| held.owner.is_some())
            }
            NetworkBridgeOrTunnelName::Tunnel(_) => false,
        };
        if !is_used {
            return Ok(());
        }

        let hint = if record.leaving {
            "see `netpipe list`; detach them"
        } else {
            COMPOSE_DOWN_FIRST_HINT
        };
        Err(Error::conflict(format!(
            "the new options remove {object}, which has attachments"
        ))
        .with_hint(hint))
    }

    fn validate_in_place_change(
        &self,
        record: &ComposeServiceRecord,
        object: &NetworkBridgeOrTunnelName,
    ) -> Result<()> {
        let ctx = self.ctx;
        let others = self.find_other_users(record, object)?;
        if others.is_empty() {
            let siblings = ObjectUsageReader::new(ctx)
                .read_usage(object)?
                .users_besides(&record.into());
            if !siblings.is_empty() {
                ctx.warn(format!(
                    "the edit of {object} also affects {}, whose options must agree",
                    join_with_commas(&siblings)
                ));
            }
        }

        let is_fulfilled = match (object, &self.to.network, &self.to.tunnel) {
            (NetworkBridgeOrTunnelName::Network(name), Some((_, spec)), _) => {
                let differing = ctx
                    .registry()?
                    .network_record(name)?
                    .filter(|known| known.spec != *spec);
                match differing {
                    None => return Ok(()),
                    Some(known) if others.is_empty() => {
                        return validate_network_change(ctx, name, &known, spec, &[])
                            .map(drop)
                            .map_err(|error| {
                                error.with_hint(format!("or {COMPOSE_DOWN_FIRST_HINT}"))
                            });
                    }
                    Some(_) => false,
                }
            }
            _ if others.is_empty() => return Ok(()),
            (NetworkBridgeOrTunnelName::Tunnel(_), _, Some(spec)) => {
                tunnel::dry_run_add(ctx, spec, false).is_ok_and(|steps| steps.is_empty())
            }
            // `up` never changes such a bridge, and checks that it has what the service needs.
            _ if others == [ObjectUser::Command]
                && record.bridge.as_ref().is_some_and(|claim| !claim.made) =>
            {
                true
            }
            _ => self.desired_bridge(record).is_some_and(|wanted| {
                bridge::dry_run_add(ctx, &wanted).is_ok_and(|steps| steps.is_empty())
            }),
        };

        let others = join_with_commas(&others);
        if is_fulfilled {
            ctx.warn(format!(
                "{object} stays as it is, because it also belongs to {others}"
            ));
            return Ok(());
        }
        Err(Error::conflict(format!("the new options change {object}, which also belongs to {others}"))
            .with_hint("change it for all its users: add --exact to its line of `netpipe compose up --dry-run`")
            .with_hint("or remove its other users first"))
    }

    fn desired_bridge(&self, record: &ComposeServiceRecord) -> Option<DesiredBridgeConfig> {
        Some(DesiredBridgeConfig {
            ovs: record.bridge.as_ref()?.ovs,
            ..declared_bridge_config(self.to)?
        })
    }

    fn apply(&self, mut record: ComposeServiceRecord) -> Result<ComposeUpOutcome> {
        // A bridge that a reboot has removed gets another index, which its repair writes into the claim.
        if let Some(claim) = &record.bridge {
            bridge::repair::recreate_if_missing(self.ctx, &claim.name)?;
        }
        record = super::find_service_record(self.ctx, &record.project, &record.service)?
            .unwrap_or(record);

        let (record, removed) =
            down::delete_objects_no_longer_declared(self.ctx, &record, |object| {
                self.would_release_object(&record, object)
            })?;

        // The bridge comes first, because the others depend on it.
        let mut changed = Vec::new();
        for (object, made) in network_objects_of_compose_service(&record)
            .into_iter()
            .rev()
        {
            self.ctx.interrupt.fail_if_interrupted()?;
            if !object_has_same_options_in_both(&object, self.from, self.to)
                && self.find_other_users(&record, &object)?.is_empty()
            {
                if !made {
                    // Its creator would take the changed object for somebody else's.
                    mark_removable_by_last_user(self.ctx, &object)?;
                }
                self.change_object(&record, &object)?;
                changed.push(object.to_string());
            }
        }

        let completed = up::create_objects_and_commit_edit(self.ctx, &record, self.to)?;
        Ok(ComposeUpOutcome {
            changed,
            removed,
            ..completed
        })
    }

    fn change_object(
        &self,
        record: &ComposeServiceRecord,
        object: &NetworkBridgeOrTunnelName,
    ) -> Result<()> {
        match object {
            NetworkBridgeOrTunnelName::Bridge(name) => {
                // A missing bridge is created later, under a claim that says so.
                if let Some(wanted) = self.desired_bridge(record)
                    && super::is_ifname_used_on_host(self.ctx, name)?
                {
                    bridge::change::create_or_reconfigure_bridge(self.ctx, &wanted)?;
                }
            }
            NetworkBridgeOrTunnelName::Network(name) => {
                if let Some((_, spec)) = &self.to.network {
                    self.change_network(record, name, spec)?;
                }
            }
            NetworkBridgeOrTunnelName::Tunnel(_) => {
                if let Some(spec) = &self.to.tunnel {
                    crate::guarded_host_tunnel::apply_exact_options(self.ctx, spec)?;
                }
            }
        }
        Ok(())
    }

    fn change_network(
        &self,
        record: &ComposeServiceRecord,
        name: &NetworkName,
        spec: &NetworkSpec,
    ) -> Result<()> {
        let registry = self.ctx.registry()?;
        let Some(before) = registry.network_record(name)? else {
            return Ok(());
        };

        let fits = |ip: IpAddr| {
            spec.subnets.iter().any(|subnet| subnet.contains(ip)) && !spec.gateways.contains(&ip)
        };
        for (ip, _) in registry.compose_reservations(record, name)? {
            if !fits(ip) {
                registry.free_compose_reservation(record, name, ip)?;
            }
        }

        let after = NetworkRecord {
            spec: spec.clone(),
            ..before.clone()
        };
        self.support.change_network(self.ctx, name, &before, &after)
    }

    /// Runs this edit as the undo of a failed one, which found the service as `before`.
    fn restore_service(&self, before: &ComposeServiceRecord) -> Result<()> {
        let Some(record) = super::find_service_record(self.ctx, &before.project, &before.service)?
        else {
            return Ok(());
        };
        let restored = self.apply(record)?.record;
        if before.leaving {
            down::mark_service_record_for_removal(self.ctx, &restored)?;
        }
        Ok(())
    }
}
