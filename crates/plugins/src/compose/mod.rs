//! The protocol of a Docker Compose *provider*: a program that Compose runs in place of a container
//! (docs/extension.md in Compose). Its messages are progress lines for the user, and environment
//! variables for the dependent services. `topology::provider` does the work of `up`.

pub mod caller;
pub mod metadata;
mod option_names;
pub mod options;
mod recorded_options;
mod stale_attachments;

pub use recorded_options::parse_recorded_options;
pub use stale_attachments::free_attachments_of_deleted_containers;

use std::fmt::Display;

use netpipe_base::{Result, command};
use netpipe_context::Context;
use netpipe_context::messages::with_error_context;
use netpipe_spec::{
    ComposeName, DeclaredNetworkResources, comma_list_or_dash, reservation_label_to_env_name,
};
use netpipe_tenants::compose_provider::{self, addresses, release};
use netpipe_tenants::object_claims::{SharedObjectName, lock_all_claims_on_host};

/// One line of the provider's output to Compose.
pub enum ProviderMessage {
    Info(String),
    Error(String),
    /// An environment variable, as `NAME=VALUE`, for the services that depend on the provider's
    /// service.
    SetEnv(String),
}

impl ProviderMessage {
    fn new_env_var_message(name: &str, value: impl Display) -> Self {
        Self::SetEnv(format!("{name}={value}"))
    }

    pub fn build_info_message_per_item(
        verb: &str,
        items: impl IntoIterator<Item = impl Display>,
    ) -> Vec<Self> {
        Vec::from_iter(items.into_iter().map(|item| Self::Info(format!("{verb} {item}"))))
    }

    /// Formats an error and its hints as one line, because Compose shows only one.
    pub fn error(message: &str, hints: &[String]) -> Self {
        Self::Error(if hints.is_empty() {
            message.to_owned()
        } else {
            format!("{message} ({})", hints.join("; "))
        })
    }

    pub fn type_and_text(&self) -> (&str, &str) {
        match self {
            Self::Info(text) => ("info", text),
            Self::Error(text) => ("error", text),
            Self::SetEnv(text) => ("setenv", text),
        }
    }
}

/// Returns the variables for the dependent services, which need them at each `up`. Before the service is up,
/// the MTU and the `auto` addresses are missing.
pub fn list_env_messages(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
    declared: &DeclaredNetworkResources,
) -> Result<Vec<ProviderMessage>> {
    // netpipe may have chosen the subnet and gateway of a tenant's network.
    let mut resolved = declared.clone();
    if let Some((name, spec)) = &mut resolved.network
        && spec.tenant.is_some()
        && let Some(stored) = ctx.registry()?.network(name)?
    {
        *spec = stored;
    }

    let mut messages = build_resource_env_messages(&resolved);
    if let Some(spec) = &declared.tunnel
        && let Some(tunnel) = netpipe_host::tunnel::find(ctx, &spec.name)?
    {
        messages.push(ProviderMessage::new_env_var_message("MTU", tunnel.mtu));
    }

    let reservations = match compose_provider::find_service_record(ctx, project, service)? {
        Some(record) => addresses::replace_auto_with_reserved_ips(ctx, &record, declared)?,
        None => declared.addresses.clone(),
    };
    for (number, reservation) in (1..).zip(reservations) {
        let Some(ip) = reservation.ip else {
            continue;
        };
        messages.push(ProviderMessage::new_env_var_message(&format!("ADDRESS_{number}"), ip));
        if let Some(label) = &reservation.label {
            let name = format!("ADDRESS_{}", reservation_label_to_env_name(label));
            messages.push(ProviderMessage::new_env_var_message(&name, ip));
        }
    }
    Ok(messages)
}

fn build_resource_env_messages(declared: &DeclaredNetworkResources) -> Vec<ProviderMessage> {
    let mut messages = Vec::new();
    let bridge = declared.bridge_name().or_else(|| declared.network.as_ref()?.1.bridge.as_ref());
    if let Some(bridge) = &bridge {
        messages.push(ProviderMessage::new_env_var_message("BRIDGE", bridge));
    }
    if let Some((name, spec)) = &declared.network {
        messages.push(ProviderMessage::new_env_var_message("NETWORK", name));
        let subnets = comma_list_or_dash(declared.subnets());
        messages.push(ProviderMessage::new_env_var_message("SUBNET", subnets));
        if !spec.gateways.is_empty() {
            let gateways = comma_list_or_dash(&spec.gateways);
            messages.push(ProviderMessage::new_env_var_message("GATEWAY", gateways));
        }
    }

    // `LINK` is the argument with which `netpipe attach` connects a container.
    if let Some(bridge) = &bridge {
        let link = match &declared.network {
            Some((name, _)) => format!("net:{name}"),
            None => bridge.to_string(),
        };
        messages.push(ProviderMessage::new_env_var_message("LINK", link));
    }
    if let Some(vlan) = &declared.vlan {
        messages.push(ProviderMessage::new_env_var_message("VLAN", vlan));
    }
    if let Some(tunnel) = &declared.tunnel {
        messages.push(ProviderMessage::new_env_var_message("TUNNEL", &tunnel.name));
    }
    messages
}

/// Handles Compose's `down`: removes the service's resources, and reports those that stay.
pub fn handle_down(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
) -> Result<Vec<ProviderMessage>> {
    let outcome = with_error_context(&format!("cannot take down `{project}/{service}`"), || {
        if let Some(record) =
            compose_provider::find_service_or_reject_other_netns(ctx, project, service)?
            && record.tunnel.is_some()
        {
            free_attachments_of_deleted_containers(ctx, &record);
        }

        let _lock = lock_all_claims_on_host(ctx)?;
        let record = compose_provider::find_service_or_reject_other_netns(ctx, project, service)?;
        ctx.interrupt.fail_if_interrupted()?;
        record.map(|record| release::release_all_resources_of_service(ctx, record)).transpose()
    })?;
    netpipe_tenants::sync_nat_with_host_routing(ctx);

    let outcome = outcome.unwrap_or_default();
    let mut messages = ProviderMessage::build_info_message_per_item("removed", outcome.removed);
    messages.extend(ProviderMessage::build_info_message_per_item("left", outcome.handed_over));
    messages
        .extend(ProviderMessage::build_info_message_per_item("goes later:", outcome.still_in_use));
    Ok(messages)
}

/// Returns the netpipe commands equivalent to `down`.
pub fn dry_run_down(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
) -> Result<Vec<String>> {
    let mut commands = Vec::new();
    let Some(record) = &compose_provider::find_service_record(ctx, project, service)? else {
        return Ok(commands);
    };
    if let Some(claim) = &record.network {
        for (ip, _) in ctx.registry()?.list_compose_reserved_addresses(record, &claim.name)? {
            commands.push(command!("netpipe ip release", claim.name, ip).to_string());
        }
    }

    let mut objects = release::list_resources_deleted_on_release(ctx, record)?;
    if release::explain_if_others_restricted_network(ctx, record)?.is_some() {
        objects.retain(|object| !matches!(object, SharedObjectName::Network(_)));
    }
    commands.extend(objects.iter().map(format_delete_command));
    Ok(commands)
}

pub fn format_delete_command(object: &SharedObjectName) -> String {
    match object {
        SharedObjectName::Tunnel(name) => command!("netpipe tunnel del", name),
        SharedObjectName::Network(name) => command!("netpipe network del", name),
        SharedObjectName::Bridge(name) => command!("netpipe bridge del", name),
    }
    .to_string()
}

pub fn build_stop_reply(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
) -> Result<Vec<ProviderMessage>> {
    let text = match compose_provider::find_service_record(ctx, project, service)? {
        Some(_) => "stays until it is taken down",
        None => "not up",
    };
    Ok(vec![ProviderMessage::Info(text.into())])
}
