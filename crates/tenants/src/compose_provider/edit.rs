//! Handles a `docker compose up` after the user has changed the options of a service whose provider
//! is netpipe.
//!
//! Such a service declares a bridge, a network or a tunnel (its *objects*), and its record has a
//! *claim* on each. Suppose that the user removes the tunnel from the file, and gives the bridge
//! another address. This *edit* releases the tunnel, changes the bridge in place, and finally
//! creates any object that is new.
//!
//! An object may have other users. Whether the edit may change it depends on who they are:
//!
//! - None: the object is changed.
//! - A *sibling*, which is another service of the same project: the object is changed with a
//!   warning, as long as the sibling's options agree with the old or the new ones.
//! - Another project, a command such as `netpipe bridge add`, or a sibling that disagrees: the
//!   object is not changed. The edit fails unless the object fits the new options already.
//!
//! The record holds both the old and the new options until the edit is complete. After a failure or
//! a crash, the edit is undone by running it in the opposite direction. Start at
//! `apply_changed_options_or_roll_back`; `ServiceEdit::apply` does the work.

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

/// The operations that editing a service needs from higher-level crates.
pub trait OptionParserAndNetworkUpdater {
    /// Parses the options that are stored in a service's record.
    fn parse_options(&self, raw_options: &[String]) -> Result<DeclaredNetworkResources>;

    /// Changes a network, and updates its attachments to match.
    fn change_network(
        &self,
        ctx: &Context,
        name: &NetworkName,
        before: &NetworkRecord,
        after: &NetworkRecord,
    ) -> Result<()>;
}

/// Returns whether a service's options have changed, ignoring its reserved addresses.
pub fn has_changed_options(
    record: &ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
) -> bool {
    let is_object_option = |option: &&String| !option.starts_with("address=");
    record
        .raw_options
        .iter()
        .filter(is_object_option)
        .ne(declared.raw_options.iter().filter(is_object_option))
}

/// Applies a service's changed options, and restores the previous options on failure. The caller
/// must hold `lock_all_claims_on_host`.
pub(super) fn apply_changed_options_or_roll_back(
    ctx: &Context,
    updater: &dyn OptionParserAndNetworkUpdater,
    existing: &ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
) -> Result<ComposeUpOutcome> {
    let from = &read_recorded_service_options(ctx, updater, existing)?;
    let to = &resolve_link_altnames(ctx, declared.clone())?;
    let edit = ServiceEdit {
        ctx,
        updater,
        from,
        to,
    };
    edit.validate_object_changes(existing)?;

    let mut record = existing.clone();
    // Save the new options next to the old ones before changing anything, so that a killed edit can
    // be undone.
    record.edit = Some(declared.raw_options.clone());
    // A `leaving` service was taken down, but its record has stayed because an object was in use.
    // Such a service starts again like a new one.
    if existing.leaving {
        record.leaving = false;
        record.state = RecordState::Pending;
    }
    ctx.registry()?.update_record(existing, &record)?;

    let result =
        fault_injection::inject_if_due("the mark of the edit").and_then(|()| edit.apply(record));
    result.map_err(|error| edit.roll_back(existing, error))
}

/// Restores the recorded options of a service whose edit was killed. The caller must hold
/// `lock_all_claims_on_host`.
pub(super) fn restore_options_after_killed_edit(
    ctx: &Context,
    updater: &dyn OptionParserAndNetworkUpdater,
    record: ComposeServiceRecord,
) -> Result<ComposeServiceRecord> {
    let Some(edited) = &record.edit else {
        return Ok(record);
    };

    // Run the edit backwards: from the new options, which may be half applied, to the recorded
    // ones.
    let from = &resolve_link_altnames(ctx, updater.parse_options(edited)?)?;
    let to = &read_recorded_service_options(ctx, updater, &record)?;
    let edit = ServiceEdit {
        ctx,
        updater,
        from,
        to,
    };
    Ok(edit.apply(record)?.record)
}

/// A change of one service's objects from the options `from` to the options `to`.
struct ServiceEdit<'a> {
    ctx: &'a Context,
    updater: &'a dyn OptionParserAndNetworkUpdater,
    from: &'a DeclaredNetworkResources,
    to: &'a DeclaredNetworkResources,
}

impl ServiceEdit<'_> {
    /// Releases the objects that the new options drop, changes those that stay, creates the new
    /// ones, and commits the service's record.
    fn apply(&self, record: ComposeServiceRecord) -> Result<ComposeUpOutcome> {
        let repaired_record = self.recreate_missing_bridge(record)?;
        let is_dropped = |object: &NetworkBridgeOrTunnelName| {
            self.would_release_object(&repaired_record, object)
        };
        let (kept_record, removed) =
            down::delete_objects_no_longer_declared(self.ctx, &repaired_record, is_dropped)?;
        let changed = self.change_kept_objects(&kept_record)?;
        let completed = up::create_objects_and_commit_edit(self.ctx, &kept_record, self.to)?;
        Ok(ComposeUpOutcome {
            changed,
            removed,
            ..completed
        })
    }

    /// Recreates a bridge that a reboot has removed. Returns the record as reread afterwards,
    /// because the repair writes the bridge's new interface index into the record.
    fn recreate_missing_bridge(
        &self,
        record: ComposeServiceRecord,
    ) -> Result<ComposeServiceRecord> {
        if let Some(claim) = &record.bridge {
            bridge::repair::recreate_if_missing(self.ctx, &claim.name)?;
        }
        let reread = super::find_service_record(self.ctx, &record.project, &record.service)?;
        Ok(reread.unwrap_or(record))
    }

    /// Changes the objects whose options differ, unless another user is in the way. Returns a
    /// description of each changed object.
    fn change_kept_objects(&self, record: &ComposeServiceRecord) -> Result<Vec<String>> {
        // Reverse the order of removal, so that the bridge changes first. The network and the
        // tunnel depend on it.
        let in_removal_order = network_objects_of_compose_service(record);

        let mut changed = Vec::new();
        for (object, is_creator) in in_removal_order.into_iter().rev() {
            self.ctx.interrupt.fail_if_interrupted()?;
            // Skip an object whose options stay the same, or that other users keep from changing.
            if object_has_same_options_in_both(&object, self.from, self.to)
                || !self.find_blocking_users(record, &object)?.is_empty()
            {
                continue;
            }

            if !is_creator {
                // The service that created the object would not recognise the object after the
                // change, so allow the last user to remove it.
                mark_removable_by_last_user(self.ctx, &object)?;
            }
            self.change_object(record, &object)?;
            changed.push(object.to_string());
        }
        Ok(changed)
    }

    /// Returns whether the edit replaces or drops the bridge in the service's record.
    fn would_release_bridge(&self, record: &ComposeServiceRecord) -> bool {
        let Some(claim) = &record.bridge else {
            return false;
        };

        // The bridge is released if its name changes, or if it must switch between Linux and Open
        // vSwitch, which cannot happen in place. But a new kind in the options is no change if the
        // claimed bridge already has that kind.
        let is_ovs = |declared| declared_bridge_config(declared).map(|bridge| bridge.ovs);
        let declares_new_kind = is_ovs(self.to) != is_ovs(self.from);
        let bridge_has_new_kind = is_ovs(self.to) == Some(claim.ovs);
        let keeps_name = self.to.bridge_name() == Some(&claim.name);
        !keeps_name || (declares_new_kind && !bridge_has_new_kind)
    }

    /// Returns whether the edit releases `object`, as opposed to keeping it or changing it in
    /// place.
    fn would_release_object(
        &self,
        record: &ComposeServiceRecord,
        object: &NetworkBridgeOrTunnelName,
    ) -> bool {
        let drops_bridge = self.would_release_bridge(record);

        match object {
            NetworkBridgeOrTunnelName::Bridge(_) => drops_bridge,
            NetworkBridgeOrTunnelName::Network(name) => {
                self.to.network.as_ref().is_none_or(|(new, _)| new != name)
            }
            // Release the tunnel together with the bridge: a bridge cannot be removed while a
            // tunnel is its port.
            NetworkBridgeOrTunnelName::Tunnel(name) => {
                drops_bridge || self.to.tunnel.as_ref().is_none_or(|new| new.name != *name)
            }
        }
    }

    /// Returns the users of `object` that prevent this edit from changing it. An empty list means
    /// that the edit may go ahead.
    ///
    /// Other services of the same project count only if their options conflict with the edit. For a
    /// permanent object, such as a bridge from `netpipe bridge add` or one that netpipe did not
    /// create, returns just `ObjectUser::Command`.
    fn find_blocking_users(
        &self,
        record: &ComposeServiceRecord,
        object: &NetworkBridgeOrTunnelName,
    ) -> Result<Vec<ObjectUser>> {
        let usage = ObjectUsageReader::new(self.ctx).read_usage(object)?;
        if !usage.is_removed_with_last_user() {
            return Ok(vec![ObjectUser::Command]);
        }

        // Start with all users outside this project. The project's own services are examined below.
        let mut blocking_users = usage.users();
        blocking_users.retain(|user| match user {
            ObjectUser::Provider { project, .. } => *project != record.project,
            _ => true,
        });

        // Count a service of the same project as another user only if its options for the object
        // match neither the old nor the new options. Services may differ like this, because each
        // can declare its own addresses on a bridge, or VLANs on a tunnel.
        for sibling in super::list_other_active_services_on_host(self.ctx, record)? {
            let user = ObjectUser::from(&sibling);
            if sibling.project != record.project || !usage.users().contains(&user) {
                continue;
            }

            let sibling_options = read_recorded_service_options(self.ctx, self.updater, &sibling)?;
            // A service that declares the bridge without options cannot conflict with the edit.
            let agrees_with_edit = is_bridge_without_options(object, &sibling_options)
                || object_has_same_options_in_both(object, &sibling_options, self.from)
                || object_has_same_options_in_both(object, &sibling_options, self.to);
            if !agrees_with_edit {
                blocking_users.push(user);
            }
        }
        Ok(blocking_users)
    }

    /// Rejects the changes that are known to fail, before any traffic is disturbed.
    fn validate_object_changes(&self, record: &ComposeServiceRecord) -> Result<()> {
        let removable = super::list_objects_down_would_remove(self.ctx, record)?;
        for (object, _) in network_objects_of_compose_service(record) {
            if self.would_release_object(record, &object) {
                // Attached containers are an obstacle only if the released object would really be
                // removed, and not just left to its other users.
                if removable.contains(&object) {
                    self.require_no_attachments(record, &object)?;
                }
            } else if !object_has_same_options_in_both(&object, self.from, self.to) {
                self.validate_in_place_change(record, &object)?;
            }
        }
        Ok(())
    }

    /// Fails if containers are still attached to `object`, which the edit is about to remove.
    fn require_no_attachments(
        &self,
        record: &ComposeServiceRecord,
        object: &NetworkBridgeOrTunnelName,
    ) -> Result<()> {
        let is_used = match object {
            NetworkBridgeOrTunnelName::Bridge(name) => self.ctx.is_link_used(name)?,
            NetworkBridgeOrTunnelName::Network(name) => {
                let used_addresses = self.ctx.registry()?.used_addresses(Some(name))?;
                used_addresses
                    .iter()
                    .any(|(.., address_record)| address_record.owner.is_some())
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

    /// Validates a change to the options of an object that the service keeps.
    fn validate_in_place_change(
        &self,
        record: &ComposeServiceRecord,
        object: &NetworkBridgeOrTunnelName,
    ) -> Result<()> {
        let ctx = self.ctx;
        let blocking_users = self.find_blocking_users(record, object)?;
        if blocking_users.is_empty() {
            return self.validate_change_of_project_object(record, object);
        }

        // An object that has other users is never changed, so it must match the new options already.
        // The service keeps the object, so the new options declare it.
        let already_matches = match object {
            NetworkBridgeOrTunnelName::Network(name) => {
                // A network that matches needs no warning.
                if self.find_network_with_other_spec(name)?.is_none() {
                    return Ok(());
                }
                false
            }
            NetworkBridgeOrTunnelName::Tunnel(_) => self.shared_tunnel_needs_no_change(),
            NetworkBridgeOrTunnelName::Bridge(_) => {
                self.shared_bridge_needs_no_change(record, &blocking_users)
            }
        };

        let user_list = join_with_commas(&blocking_users);
        if already_matches {
            ctx.warn(format!(
                "{object} was not changed, because it also belongs to {user_list}"
            ));
            return Ok(());
        }

        Err(Error::conflict(format!(
            "the new options change {object}, which also belongs to {user_list}"
        ))
        .with_hint(
            "change it for all its users: add --exact to its line of `netpipe compose up \
                 --dry-run`",
        )
        .with_hint("or remove its other users first"))
    }

    /// Validates a change to an object that only services of this project use, and warns if other
    /// services are affected.
    fn validate_change_of_project_object(
        &self,
        record: &ComposeServiceRecord,
        object: &NetworkBridgeOrTunnelName,
    ) -> Result<()> {
        let ctx = self.ctx;
        let siblings = ObjectUsageReader::new(ctx)
            .read_usage(object)?
            .users_besides(&record.into());
        if !siblings.is_empty() {
            ctx.warn(format!(
                "the edit of {object} also affects {}, whose options must agree",
                join_with_commas(&siblings)
            ));
        }

        if let NetworkBridgeOrTunnelName::Network(name) = object
            && let Some((_, new_spec)) = &self.to.network
            && let Some(network) = self.find_network_with_other_spec(name)?
        {
            // The edit does not itself move or detach any attachment, so none is exempt from the
            // check.
            let moving_attachments = [];
            validate_network_change(ctx, name, &network, new_spec, &moving_attachments)
                .map_err(|error| error.with_hint(format!("or {COMPOSE_DOWN_FIRST_HINT}")))?;
        }
        Ok(())
    }

    /// Returns the record of the network `name` if its spec differs from the new options.
    fn find_network_with_other_spec(&self, name: &NetworkName) -> Result<Option<NetworkRecord>> {
        let Some((_, new_spec)) = &self.to.network else {
            return Ok(None);
        };
        let network = self.ctx.registry()?.network_record(name)?;
        Ok(network.filter(|network| network.spec != *new_spec))
    }

    /// Returns whether the tunnel fits the new options as it is: a dry run of adding it plans no
    /// steps.
    fn shared_tunnel_needs_no_change(&self) -> bool {
        let Some(spec) = &self.to.tunnel else {
            return false;
        };
        tunnel::dry_run_add(self.ctx, spec, tunnel::ExistingTunnelPolicy::Respect)
            .is_ok_and(|steps| steps.is_empty())
    }

    /// Returns whether the edit can go on without changing the bridge, which `other_users` also
    /// use.
    fn shared_bridge_needs_no_change(
        &self,
        record: &ComposeServiceRecord,
        other_users: &[ObjectUser],
    ) -> bool {
        // `up` never changes a bridge that a command created; it only checks that the bridge has
        // what the service needs.
        let is_created_by_command = other_users == [ObjectUser::Command]
            && record.bridge.as_ref().is_some_and(|claim| !claim.created);
        if is_created_by_command {
            return true;
        }

        let Some(config) = self.desired_bridge(record) else {
            return false;
        };
        bridge::dry_run_add(self.ctx, &config).is_ok_and(|steps| steps.is_empty())
    }

    /// Returns the bridge of the new options, but with the kind (Linux or Open vSwitch) that it
    /// already has.
    fn desired_bridge(&self, record: &ComposeServiceRecord) -> Option<DesiredBridgeConfig> {
        Some(DesiredBridgeConfig {
            ovs: record.bridge.as_ref()?.ovs,
            ..declared_bridge_config(self.to)?
        })
    }

    /// Gives one object its new options.
    fn change_object(
        &self,
        record: &ComposeServiceRecord,
        object: &NetworkBridgeOrTunnelName,
    ) -> Result<()> {
        match object {
            NetworkBridgeOrTunnelName::Bridge(name) => {
                // Skip a missing bridge: it is created later, with a claim that records the
                // creation.
                if let Some(config) = self.desired_bridge(record)
                    && super::is_ifname_used_on_host(self.ctx, name)?
                {
                    bridge::change::create_or_reconfigure_bridge(self.ctx, &config)?;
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

    /// Gives the network the new `spec`, after freeing the service's reserved addresses that `spec`
    /// makes unusable.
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

        let is_usable = |ip: IpAddr| {
            spec.subnets.iter().any(|subnet| subnet.contains(ip)) && !spec.gateways.contains(&ip)
        };
        for (ip, _) in registry.compose_reservations(record, name)? {
            if !is_usable(ip) {
                registry.free_compose_reservation(record, name, ip)?;
            }
        }

        let after = NetworkRecord {
            spec: spec.clone(),
            ..before.clone()
        };
        self.updater.change_network(self.ctx, name, &before, &after)
    }

    /// Undoes this edit after it has failed with `error`. Returns `error` with a hint that says
    /// whether the undo has succeeded.
    fn roll_back(&self, before: &ComposeServiceRecord, error: Error) -> Error {
        let undo = ServiceEdit {
            // Ignore signals during the undo, because a signal may be what made the edit fail.
            ctx: &self.ctx.to_uninterruptible(),
            updater: self.updater,
            from: self.to,
            to: self.from,
        };
        match undo.restore_service(before) {
            Ok(()) => error.with_hint("the service keeps its previous options"),
            Err(undo_error) => error.with_hint(format!(
                "the edit could not be undone ({undo_error}): run `netpipe check --repair`, or \
                     `docker compose down`"
            )),
        }
    }

    /// Runs this edit to undo a failed edit. `before` is the service's record from before the
    /// failed edit.
    fn restore_service(&self, before: &ComposeServiceRecord) -> Result<()> {
        let Some(record) = super::find_service_record(self.ctx, &before.project, &before.service)?
        else {
            return Ok(());
        };

        let restored = self.apply(record)?.record;
        // If the service had been taken down before the edit revived it, mark it as leaving again.
        if before.leaving {
            down::mark_service_record_for_removal(self.ctx, &restored)?;
        }
        Ok(())
    }
}

/// Returns a service's recorded options in a form that can restore the service.
///
/// Each `auto` address is replaced by the address that netpipe has chosen for it, and the objects
/// that `down` has already removed are left out.
fn read_recorded_service_options(
    ctx: &Context,
    updater: &dyn OptionParserAndNetworkUpdater,
    record: &ComposeServiceRecord,
) -> Result<DeclaredNetworkResources> {
    let mut options = resolve_link_altnames(ctx, updater.parse_options(&record.raw_options)?)?;
    options.raw_options.clone_from(&record.raw_options);
    // Take the network's spec as saved in the service's record, instead of from the parsed options.
    if let Some((name, spec)) = &mut options.network
        && let Some(claim) = &record.network
        && *name == claim.name
    {
        spec.clone_from(&claim.spec);
    }
    if record.leaving {
        drop_released_objects(&mut options, record);
    }

    fill_in_auto_addresses(ctx, record, &mut options)?;
    Ok(options)
}

/// Removes from `options` what `docker compose down` has already released: the service's addresses,
/// and each object that its record no longer lists.
fn drop_released_objects(options: &mut DeclaredNetworkResources, record: &ComposeServiceRecord) {
    if record.bridge.is_none() {
        options.bridge = None;
    }
    if record.network.is_none() {
        options.network = None;
    }
    if record.tunnel.is_none() {
        options.tunnel = None;
    }
    options.addresses.clear();
}

/// Replaces each `auto` address in `options` with the address that is reserved under its label.
fn fill_in_auto_addresses(
    ctx: &Context,
    record: &ComposeServiceRecord,
    options: &mut DeclaredNetworkResources,
) -> Result<()> {
    let Some((name, _)) = &options.network else {
        return Ok(());
    };
    let mut reservations = ctx.registry()?.compose_reservations(record, name)?;
    // A reservation that an option names by its address cannot be the choice of an `auto`.
    reservations.retain(|(ip, _)| options.addresses.iter().all(|fixed| fixed.ip != Some(*ip)));

    // Give each `auto` address the first remaining reservation with its label.
    for address in &mut options.addresses {
        if address.ip.is_none()
            && let Some(position) = reservations
                .iter()
                .position(|(_, label)| *label == address.label)
        {
            let (ip, _) = reservations.remove(position);
            address.ip = Some(ip);
        }
    }
    Ok(())
}

/// Returns whether `object` is a bridge that `declared` declares without any options.
fn is_bridge_without_options(
    object: &NetworkBridgeOrTunnelName,
    declared: &DeclaredNetworkResources,
) -> bool {
    let NetworkBridgeOrTunnelName::Bridge(name) = object else {
        return false;
    };
    let default_config = DesiredBridgeConfig {
        compose: true,
        ..DesiredBridgeConfig::with_defaults(name)
    };
    declared_bridge_config(declared) == Some(default_config)
}

/// Returns the configuration of the bridge that a service declares. Returns `None` if the service
/// declares no bridge, or if the options are invalid, which `up` reports later.
fn declared_bridge_config(declared: &DeclaredNetworkResources) -> Option<DesiredBridgeConfig> {
    let bridge = declared.bridge.as_ref()?;
    build_bridge_request(bridge, bridge.is_ovs()).ok()
}

/// Returns whether `object` has the same options in `a` and `b`. The order of list items is
/// ignored, because a service's record stores them sorted.
fn object_has_same_options_in_both(
    object: &NetworkBridgeOrTunnelName,
    a: &DeclaredNetworkResources,
    b: &DeclaredNetworkResources,
) -> bool {
    let sorted_bridge = |declared| {
        let mut bridge = declared_bridge_config(declared)?;
        bridge.addresses.sort();
        bridge.ports.sort();
        Some(bridge)
    };
    let sorted_tunnel = |declared: &DeclaredNetworkResources| {
        let mut tunnel = declared.tunnel.clone()?;
        // A single `remote` and a list with that one peer count as the same.
        tunnel.peers.extend(tunnel.remote.take());
        tunnel.peers.sort();
        tunnel.addresses.sort_by_key(|address| address.ip);
        tunnel.routes.sort();
        Some(tunnel)
    };

    match object {
        NetworkBridgeOrTunnelName::Bridge(_) => sorted_bridge(a) == sorted_bridge(b),
        NetworkBridgeOrTunnelName::Network(_) => a.network == b.network,
        NetworkBridgeOrTunnelName::Tunnel(_) => sorted_tunnel(a) == sorted_tunnel(b),
    }
}
