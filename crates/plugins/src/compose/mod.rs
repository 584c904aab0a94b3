//! netpipe as a Docker Compose *provider*: a program that Compose runs in place of a container
//! (docs/extension.md in Compose). Start at `handle_up` and `handle_down`.
//!
//! A project's containers may need a bridge or a tunnel on the host, which Compose cannot create
//! itself. The user then declares a service with `provider:`, whose options describe a bridge, a
//! network, a tunnel and reserved addresses, each of them optional. `docker compose up` runs
//! netpipe to create or update those resources, and `docker compose down` runs it to remove them.
//!
//! The work itself is done in `compose_provider`. This file turns the outcome into the messages
//! that Compose understands. Some are progress lines for the user. Others set environment variables
//! for the services that depend on the provider's service, such as `BRIDGE=br0`, `LINK=net:lan` or
//! `ADDRESS_1` for the first reserved address.

pub mod metadata;
mod option_names;
pub mod options;
mod service_edit;

pub use service_edit::ClapOptionParserAndNetworkUpdater;

use netpipe_base::{Result, command};
use netpipe_context::Context;
use netpipe_registry::compose::{ComposeServiceRecord, NetworkAndIp};
use netpipe_spec::{
    ComposeName, DeclaredNetworkResources, comma_list_or_dash, reservation_label_to_env_name,
};
use netpipe_tenants::compose_provider;
use netpipe_tenants::object_claims::NetworkBridgeOrTunnelName;

/// One line of the provider's output to Compose.
pub enum ProviderMessage {
    Info(String),
    Error(String),
    /// An environment variable, as `NAME=VALUE`, for the services that depend on the provider's
    /// service.
    SetEnv(String),
}

impl ProviderMessage {
    /// Builds the message that sets the environment variable `name`.
    fn set_env(name: &str, value: impl std::fmt::Display) -> Self {
        Self::SetEnv(format!("{name}={value}"))
    }

    /// Formats an error and its hints as one line, because Compose shows only one.
    pub fn error(message: &str, hints: &[String]) -> Self {
        Self::Error(if hints.is_empty() {
            message.to_owned()
        } else {
            format!("{message} ({})", hints.join("; "))
        })
    }

    /// Returns the `type` and `message` fields of the JSON line.
    pub fn type_and_text(&self) -> (&str, &str) {
        match self {
            Self::Info(text) => ("info", text),
            Self::Error(text) => ("error", text),
            Self::SetEnv(text) => ("setenv", text),
        }
    }
}

/// Handles Compose's `up`: creates or updates the service's resources, and returns the messages for
/// Compose.
///
/// The messages include the environment variables even if nothing changed, because dependent
/// services need them each time.
pub fn handle_up(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
    declared: &DeclaredNetworkResources,
) -> Result<Vec<ProviderMessage>> {
    free_stale_attachments_if_options_changed(ctx, project, service, declared)?;
    let outcome = compose_provider::ensure_service_network_objects(
        ctx,
        &ClapOptionParserAndNetworkUpdater,
        project,
        service,
        declared,
    )?;
    // The host's links and addresses may have changed, and netpipe's NAT depends on them.
    netpipe_tenants::sync_nat_with_host_routing(ctx);

    let mut messages = Vec::new();
    messages.extend(describe_each("removed", &outcome.removed));
    messages.extend(describe_each("changed", &outcome.changed));
    messages.extend(describe_each("made", &outcome.created));

    messages.extend(build_resource_env_messages(declared));
    if let Some(mtu) = &outcome.mtu {
        messages.push(ProviderMessage::set_env("MTU", mtu));
    }
    for (index, (label, ip)) in outcome.addresses.iter().enumerate() {
        let number = index + 1;
        messages.push(ProviderMessage::set_env(&format!("ADDRESS_{number}"), ip));
        if let Some(label) = label {
            let name = format!("ADDRESS_{}", reservation_label_to_env_name(label));
            messages.push(ProviderMessage::set_env(&name, ip));
        }
    }
    Ok(messages)
}

/// Releases the interfaces that netpipe still has on record for removed containers, if the user has
/// changed an option of the service other than `address`. Skips other projects' containers.
///
/// Those records could block the change. A failure to release them is only a warning.
fn free_stale_attachments_if_options_changed(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
    declared: &DeclaredNetworkResources,
) -> Result<()> {
    if let Some(record) = compose_provider::find_service_record(ctx, project, service)?
        && compose_provider::has_changed_options(&record, declared)
        && let Err(error) = service_edit::free_attachments_of_deleted_containers(ctx, &record)
    {
        ctx.warn(format!(
            "cannot release the attachments of removed containers: {error}"
        ));
    }
    Ok(())
}

/// Returns the environment variables that describe the declared bridge, network and tunnel.
fn build_resource_env_messages(declared: &DeclaredNetworkResources) -> Vec<ProviderMessage> {
    let mut messages = Vec::new();
    let bridge = declared.bridge_name();
    if let Some(bridge) = &bridge {
        messages.push(ProviderMessage::set_env("BRIDGE", bridge));
    }
    if let Some((name, spec)) = &declared.network {
        messages.push(ProviderMessage::set_env("NETWORK", name));
        let subnets = comma_list_or_dash(declared.subnets());
        messages.push(ProviderMessage::set_env("SUBNET", subnets));
        if !spec.gateways.is_empty() {
            let gateways = comma_list_or_dash(&spec.gateways);
            messages.push(ProviderMessage::set_env("GATEWAY", gateways));
        }
    }

    // `LINK` is the argument with which `netpipe attach` connects a container.
    if let Some(bridge) = &bridge {
        let link = match &declared.network {
            Some((name, _)) => format!("net:{name}"),
            None => bridge.to_string(),
        };
        messages.push(ProviderMessage::set_env("LINK", link));
    }
    if let Some(vlan) = &declared.vlan {
        messages.push(ProviderMessage::set_env("VLAN", vlan));
    }
    if let Some(tunnel) = &declared.tunnel {
        messages.push(ProviderMessage::set_env("TUNNEL", &tunnel.name));
    }
    messages
}

/// Handles Compose's `down`: removes the service's resources, and reports those that stay.
pub fn handle_down(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
) -> Result<Vec<ProviderMessage>> {
    let outcome = compose_provider::remove_service_network_objects(ctx, project, service)?;
    netpipe_tenants::sync_nat_with_host_routing(ctx);
    let mut messages = Vec::new();
    messages.extend(describe_each("removed", &outcome.removed));
    // If a container uses one of the reserved addresses, that address stays with the container.
    messages.extend(describe_each("left", &outcome.handed_over));
    // A resource that is still in use is removed later.
    messages.extend(describe_each("goes later:", &outcome.still_in_use));
    Ok(messages)
}

/// Returns the netpipe commands equivalent to `down`.
pub fn dry_run_down(ctx: &Context, record: &ComposeServiceRecord) -> Result<Vec<String>> {
    let mut commands = Vec::new();
    for NetworkAndIp { network, ip } in compose_provider::list_reserved_addresses(ctx, record)? {
        commands.push(command!("netpipe ip release", network, ip).to_string());
    }

    for object in compose_provider::list_objects_down_would_remove(ctx, record)? {
        commands.push(match object {
            NetworkBridgeOrTunnelName::Tunnel(name) => {
                command!("netpipe tunnel del", name).to_string()
            }
            NetworkBridgeOrTunnelName::Network(name) => {
                command!("netpipe network del", name).to_string()
            }
            NetworkBridgeOrTunnelName::Bridge(name) => {
                command!("netpipe bridge del", name).to_string()
            }
        });
    }
    Ok(commands)
}

/// Handles Compose's `stop`, which changes nothing: only reports whether the service is up.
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

/// Builds one info message for each resource, starting with `verb`.
fn describe_each(verb: &str, resources: &[String]) -> impl Iterator<Item = ProviderMessage> {
    resources
        .iter()
        .map(move |resource| ProviderMessage::Info(format!("{verb} {resource}")))
}
