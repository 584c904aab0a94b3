//! Decides what an edit of a service's options does to each of its objects: release it, change it, or fail.
//!
//! An object is changed only if its other users are services of the same project, whose options agree with the
//! old or the new ones. Any other object must fit the new options as it is.

use super::objects::{self, CHANGE_FOR_ALL_USERS_HINT, resolve_bridge_altname};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::bridge::DesiredBridgeConfig;
use netpipe_plugins::compose::parse_recorded_options;
use netpipe_registry::compose::ComposeServiceRecord;
use netpipe_spec::{DeclaredNetworkResources, ProviderBridge, join_with_commas};
use netpipe_tenants::compose_provider::{addresses, find_service_record, release};
use netpipe_tenants::ipam::guard_setters::save_requester_of_unchanged_guards;
use netpipe_tenants::ipam::network_update::validate_network_change;
use netpipe_tenants::object_claims::SharedObjectName::{self, Bridge, Network, Tunnel};
use netpipe_tenants::object_claims::{
    ObjectUsageReader, ObjectUser, mark_removable_by_last_user, network_objects_of_compose_service,
};

const COMPOSE_DOWN_FIRST_HINT: &str = "take the project down first: docker compose down";

/// A change of a service's options. Without an edit, `from` and `to` are equal.
pub(super) struct ServiceEdit<'a> {
    pub ctx: &'a Context,
    pub from: &'a DeclaredNetworkResources,
    pub to: &'a DeclaredNetworkResources,
}

impl ServiceEdit<'_> {
    /// Rejects an edit that is known to fail, before any traffic is disturbed.
    pub fn validate(&self, record: &ComposeServiceRecord) -> Result<()> {
        for object in release::list_resources_deleted_on_release(self.ctx, record)? {
            if !self.does_edit_drop_object(record, &object) {
                continue;
            }
            if matches!(object, Network(_))
                && let Some(reason) =
                    release::explain_if_others_restricted_network(self.ctx, record)?
            {
                let message = format!("the new options cannot remove {reason}");
                return Err(Error::conflict(message));
            }
            if has_attachments(self.ctx, &object)? {
                let hint = if record.leaving {
                    "see `netpipe list`; detach them"
                } else {
                    COMPOSE_DOWN_FIRST_HINT
                };
                let message = format!("the new options remove {object}, which has attachments");
                return Err(Error::conflict(message).with_hint(hint));
            }
        }

        for (object, is_creator) in self.list_edited_objects(record) {
            let blocking_users = self.find_blocking_users(record, &object)?;
            if blocking_users.is_empty() {
                self.validate_change(record, &object)?;
                continue;
            }

            // `up` never changes a command's bridge, and checks later that it has what the service needs.
            let is_bridge_of_command = matches!(object, Bridge(_))
                && !is_creator
                && blocking_users == [ObjectUser::Command];
            let users = join_with_commas(&blocking_users);
            let fits =
                || objects::object_already_matches_declaration(self.ctx, record, self.to, &object);
            if !is_bridge_of_command && !fits().unwrap_or(false) {
                let message =
                    format!("the new options change {object}, which also belongs to {users}");
                return Err(Error::conflict(message)
                    .with_hint(CHANGE_FOR_ALL_USERS_HINT)
                    .with_hint("or remove its other users first"));
            }
            self.ctx.warn(format!("{object} was not changed, because it also belongs to {users}"));
        }
        Ok(())
    }

    fn validate_change(
        &self,
        record: &ComposeServiceRecord,
        object: &SharedObjectName,
    ) -> Result<()> {
        let ctx = self.ctx;
        let siblings =
            ObjectUsageReader::new(ctx).read_usage(object)?.users_besides(&record.into());
        if !siblings.is_empty() {
            let siblings = join_with_commas(&siblings);
            ctx.warn(format!(
                "the edit of {object} also affects {siblings}, whose options must agree"
            ));
        }

        if let (Network(name), Some((_, spec))) = (object, &self.to.network)
            && let Some(network) = ctx.registry()?.network_record(name)?
        {
            let moving_attachments = [];
            validate_network_change(ctx, name, &network, spec, &moving_attachments)
                .map_err(|error| error.with_hint(format!("or {COMPOSE_DOWN_FIRST_HINT}")))?;
        }
        Ok(())
    }

    /// Releases the objects that the new options drop, and describes what that has removed.
    pub fn release_dropped_objects(
        &self,
        record: &mut ComposeServiceRecord,
    ) -> Result<Vec<String>> {
        let before = record.clone();
        let outcome = release::release_selected_service_resources(self.ctx, record, |object| {
            self.does_edit_drop_object(&before, object)
        })?;
        match outcome.still_in_use.first() {
            None => Ok(outcome.removed),
            Some(reason) => Err(Error::conflict(format!(
                "objects of its previous options are still in use: {reason}"
            ))
            .with_hint("see `netpipe list` and `netpipe ip list`; remove what uses them")),
        }
    }

    /// Returns the objects that the edit changes in place, after removing what would be in its way.
    pub fn remove_obstacles_and_list_edited_objects(
        &self,
        record: &ComposeServiceRecord,
    ) -> Result<Vec<SharedObjectName>> {
        let mut edited = Vec::new();
        for (object, is_creator) in self.list_edited_objects(record) {
            if !self.find_blocking_users(record, &object)?.is_empty() {
                continue;
            }

            // The creator would take the changed object for somebody else's, and leave it.
            if !is_creator {
                mark_removable_by_last_user(self.ctx, &object)?;
            }
            if let (Network(name), Some((_, spec))) = (&object, &self.to.network) {
                addresses::free_reserved_ips_invalid_in_new_spec(self.ctx, record, name, spec)?;
            }
            // A network's record may not say who has set its guards. Those in the old options are the service's.
            if let (Network(name), Some((_, old_spec))) = (&object, &self.from.network)
                && let Some(network) = self.ctx.registry()?.network_record(name)?
            {
                save_requester_of_unchanged_guards(self.ctx, name, &network, old_spec)?;
            }
            edited.push(object);
        }
        Ok(edited)
    }

    /// Lists the objects that the service keeps with other options, each with whether it is their creator.
    pub fn list_edited_objects(
        &self,
        record: &ComposeServiceRecord,
    ) -> Vec<(SharedObjectName, bool)> {
        let mut objects = network_objects_of_compose_service(record);
        objects.retain(|(object, _)| {
            !self.does_edit_drop_object(record, object)
                && !has_same_options(object, self.from, self.to)
        });
        objects
    }

    pub fn does_edit_drop_object(
        &self,
        record: &ComposeServiceRecord,
        object: &SharedObjectName,
    ) -> bool {
        // A bridge cannot switch between Linux and Open vSwitch in place.
        let drops_bridge = record.bridge.as_ref().is_some_and(|claim| {
            let was_ovs = self.from.bridge.as_ref().map(ProviderBridge::is_ovs);
            let is_ovs = self.to.bridge.as_ref().map(ProviderBridge::is_ovs);
            self.to.bridge_name() != Some(&claim.name)
                || (is_ovs != was_ovs && is_ovs != Some(claim.ovs))
        });

        match object {
            Bridge(_) => drops_bridge,
            Network(name) => self.to.network.as_ref().is_none_or(|(new, _)| new != name),
            // A bridge cannot be removed while a tunnel is its port.
            Tunnel(name) => {
                drops_bridge || self.to.tunnel.as_ref().is_none_or(|new| new.name != *name)
            }
        }
    }

    /// Lists the users that keep the edit from changing `object`. A permanent object has only `Command`.
    pub fn find_blocking_users(
        &self,
        record: &ComposeServiceRecord,
        object: &SharedObjectName,
    ) -> Result<Vec<ObjectUser>> {
        let usage = ObjectUsageReader::new(self.ctx).read_usage(object)?;
        if !usage.is_removed_with_last_user() {
            return Ok(vec![ObjectUser::Command]);
        }

        let mut blocking_users = Vec::new();
        for user in usage.users_besides(&record.into()) {
            let agrees = match &user {
                // Each host of a project gets the edit with its own `up`.
                ObjectUser::Provider { host, project, service } if *project == record.project => {
                    *host != record.host
                        || self.is_other_service_config_compatible(
                            find_service_record(self.ctx, project, service)?,
                            object,
                        )?
                }
                _ => false,
            };
            if !agrees {
                blocking_users.push(user);
            }
        }
        Ok(blocking_users)
    }

    /// Services may differ, because each can declare its own addresses on a bridge, or VLANs on a tunnel.
    fn is_other_service_config_compatible(
        &self,
        sibling: Option<ComposeServiceRecord>,
        object: &SharedObjectName,
    ) -> Result<bool> {
        let Some(sibling) = sibling else {
            return Ok(true);
        };
        let options = &read_recorded_options(self.ctx, &sibling)?;
        let only_names_bridge = matches!(object, Bridge(name)
            if build_sorted_bridge(options) == Some(DesiredBridgeConfig::with_defaults(name)));
        Ok(only_names_bridge
            || has_same_options(object, options, self.from)
            || has_same_options(object, options, self.to))
    }
}

/// Returns whether a service's options have changed, apart from its reserved addresses.
pub(super) fn has_changed_options(
    record: &ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
) -> bool {
    let is_object_option = |option: &&String| !option.starts_with("address=");
    let recorded = record.raw_options.iter().filter(is_object_option);
    recorded.ne(declared.raw_options.iter().filter(is_object_option))
}

/// Returns the options that would restore a service: with the addresses that `auto` has chosen, and without
/// what `down` has released.
pub(super) fn read_recorded_options(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<DeclaredNetworkResources> {
    let mut options = parse_recorded_options(&record.raw_options)?;
    // The recorded options are sorted, but the order of subnets matters.
    if let (Some((name, spec)), Some(claim)) = (&mut options.network, &record.network)
        && *name == claim.name
    {
        spec.clone_from(&claim.spec);
    }
    if record.leaving {
        options.bridge.take_if(|_| record.bridge.is_none());
        options.network.take_if(|_| record.network.is_none());
        options.tunnel.take_if(|_| record.tunnel.is_none());
        options.addresses.clear();
    }

    options.addresses = addresses::replace_auto_with_reserved_ips(ctx, record, &options)?;
    resolve_bridge_altname(ctx, options)
}

/// Returns whether `object` has the same options in `a` and `b`, whatever the order of a link's lists.
fn has_same_options(
    object: &SharedObjectName,
    a: &DeclaredNetworkResources,
    b: &DeclaredNetworkResources,
) -> bool {
    let build_sorted_tunnel = |declared: &DeclaredNetworkResources| {
        let mut tunnel = declared.tunnel.clone()?;
        tunnel.peers.extend(tunnel.remote.take());
        tunnel.peers.sort();
        tunnel.addresses.sort_by_key(|address| address.ip);
        tunnel.routes.sort();
        Some(tunnel)
    };

    match object {
        Bridge(_) => build_sorted_bridge(a) == build_sorted_bridge(b),
        Network(_) => a.network == b.network,
        Tunnel(_) => build_sorted_tunnel(a) == build_sorted_tunnel(b),
    }
}

fn build_sorted_bridge(declared: &DeclaredNetworkResources) -> Option<DesiredBridgeConfig> {
    let bridge = declared.bridge.as_ref()?;
    let item = bridge.options.clone().into_validated_topology_bridge(&bridge.link).ok()?;
    let mut config = DesiredBridgeConfig::from(&item);
    config.addresses.sort();
    config.ports.sort();
    Some(config)
}

fn has_attachments(ctx: &Context, object: &SharedObjectName) -> Result<bool> {
    match object {
        Bridge(name) => ctx.is_link_used_by_any_attachment(name),
        Network(name) => {
            let addresses = ctx.registry()?.used_addresses(Some(name))?;
            Ok(addresses.iter().any(|(.., address)| address.owner.is_some()))
        }
        Tunnel(_) => Ok(false),
    }
}
