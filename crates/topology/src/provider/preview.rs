//! The dry run of a service's `up`. It does not fail for an edit that `up` would refuse, because the
//! refusal sends the user here for the commands.

use super::edit::{self, ServiceEdit, read_recorded_options};
use super::objects;
use netpipe_base::{Result, ShellCommand, command};
use netpipe_context::Context;
use netpipe_plugins::compose::format_delete_command;
use netpipe_plugins::compose::options::{ProviderOptions, format_add_commands};
use netpipe_registry::compose::{ComposeServiceRecord, NetworkScopedIp};
use netpipe_spec::{ComposeName, DeclaredNetworkResources, IpReservationSpec, join_with_commas};
use netpipe_tenants::compose_provider::{addresses, find_service_record, release};
use netpipe_tenants::object_claims::SharedObjectName::{self, Network};

#[derive(Debug, Default)]
pub struct ServicePreview {
    /// The recorded options that the service no longer has, as `name=value`.
    pub dropped_options: Vec<String>,
    pub commands: Vec<String>,
}

/// Returns the commands that are equivalent to `up`, for a service's `options` and what they have `declared`.
pub fn preview_service(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
    options: &ProviderOptions,
    declared: &DeclaredNetworkResources,
) -> Result<ServicePreview> {
    let mut declared = objects::resolve_bridge_altname(ctx, declared.clone())?;
    objects::inherit_omitted_bridge_and_tenant(ctx, project, service, &mut declared)?;
    let mut additions = format_add_commands(options, &declared);
    let mut requests = declared.addresses.clone();
    let mut preview = ServicePreview::default();

    if let Some(record) = &find_service_record(ctx, project, service)? {
        let to = &objects::complete_network(ctx, declared.clone())?;
        preview.dropped_options.clone_from(&record.raw_options);
        preview.dropped_options.retain(|option| !declared.raw_options.contains(option));

        requests = preview.add_ip_release_commands_to_preview(ctx, record, to)?;
        if edit::has_changed_options(record, to) {
            let from = &read_recorded_options(ctx, record)?;
            preview.add_edit_commands_to_preview(
                &ServiceEdit { ctx, from, to },
                record,
                &mut additions,
            )?;
        }
    }

    let commands = &mut preview.commands;
    commands.extend(additions.iter().map(|(_, command)| command.to_string()));
    if let Some((name, _)) = &declared.network {
        for request in requests {
            let ip = request.ip.map_or_else(|| "auto".into(), |ip| ip.to_string());
            commands.push(command!("netpipe ip reserve", name, ip).to_string());
        }
    }
    Ok(preview)
}

impl ServicePreview {
    /// Adds the releases of the reservations that go, and returns the requests that have none yet.
    fn add_ip_release_commands_to_preview(
        &mut self,
        ctx: &Context,
        record: &ComposeServiceRecord,
        to: &DeclaredNetworkResources,
    ) -> Result<Vec<IpReservationSpec>> {
        let mut released = addresses::list_reserved_addresses(ctx, record)?;
        let mut missing = Vec::new();
        if let Some((name, spec)) = &to.network {
            let resolved = addresses::replace_auto_with_reserved_ips(ctx, record, to)?;
            for (request, resolved) in to.addresses.iter().zip(resolved) {
                let ip =
                    resolved.ip.filter(|ip| addresses::is_non_gateway_ip_in_subnets(spec, *ip));
                let address = ip.map(|ip| NetworkScopedIp::new(name, ip));
                match released.iter().position(|old| Some(old) == address.as_ref()) {
                    Some(position) => drop(released.remove(position)),
                    None => missing.push(request.clone()),
                }
            }
        }

        for NetworkScopedIp { network, ip } in released {
            self.commands.push(command!("netpipe ip release", network, ip).to_string());
        }
        Ok(missing)
    }

    /// Adds the removals of the objects that go, and gives `--exact` to the `additions` of those that change.
    fn add_edit_commands_to_preview(
        &mut self,
        edit: &ServiceEdit<'_>,
        record: &ComposeServiceRecord,
        additions: &mut [(SharedObjectName, ShellCommand)],
    ) -> Result<()> {
        let ServiceEdit { ctx, from, to } = *edit;
        for object in release::list_resources_deleted_on_release(ctx, record)? {
            if !edit.does_edit_drop_object(record, &object) {
                continue;
            }
            if matches!(object, Network(_))
                && let Some(reason) = release::explain_if_others_restricted_network(ctx, record)?
            {
                ctx.warn(format!("`up` does not remove {reason}"));
            } else {
                self.commands.push(format_delete_command(&object));
            }
        }

        let edited = edit.list_edited_objects(record);
        for (object, command) in additions {
            if edited.iter().all(|(other, _)| other != object) {
                continue;
            }
            let users = edit.find_blocking_users(record, object)?;
            if !users.is_empty() {
                let users = join_with_commas(&users);
                ctx.warn(format!(
                    "`up` does not change {object}, because it also belongs to {users}"
                ));
                continue;
            }

            let mut exact = command.clone().literal("--exact");
            if let (Network(_), Some((_, old)), Some((_, new))) =
                (&*object, &from.network, &to.network)
            {
                for guard in old.list_security_guards_that_are_set() {
                    exact = exact.append_literal_if(
                        !new.has_guard(guard),
                        guard.cli_option_that_removes_guard(),
                    );
                }
            }
            *command = exact;
        }
        Ok(())
    }
}
