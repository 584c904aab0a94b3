//! netpipe as a Docker Compose provider (docs/extension.md in Compose): takes a service's options,
//! and returns messages for Compose.
//!
//! A provider service runs no container. Its resources are a bridge, a network, a tunnel and
//! reserved addresses, each of them optional.

pub mod metadata;
mod option_names;
pub mod options;
mod service_edit;

pub use service_edit::ClapOptionParserAndNetworkUpdater;

use netpipe_base::Result;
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
/// Compose. The messages include the environment variables even if nothing changed, because
/// dependent services need them each time.
pub fn handle_up(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
    declared: &DeclaredNetworkResources,
) -> Result<Vec<ProviderMessage>> {
    // Attachments of removed containers could block a change of the options, so release them first.
    if let Some(record) = compose_provider::find_service_record(ctx, project, service)?
        && compose_provider::has_changed_options(&record, declared)
        && let Err(error) = service_edit::free_attachments_of_deleted_containers(ctx, &record)
    {
        ctx.warn(format!(
            "cannot release the attachments of removed containers: {error}"
        ));
    }

    let outcome = compose_provider::ensure_service_network_objects(
        ctx,
        &ClapOptionParserAndNetworkUpdater,
        project,
        service,
        declared,
    )?;
    netpipe_tenants::sync_nat_with_host_routing(ctx);

    // Report what changed, and then the variables for the dependent services.
    let mut messages: Vec<_> = build_info_message_per_resource("removed", &outcome.removed)
        .chain(build_info_message_per_resource("changed", &outcome.changed))
        .chain(build_info_message_per_resource("made", &outcome.created))
        .collect();

    messages.extend(build_resource_env_messages(declared));
    let mut set_env = |name: &str, value: String| {
        messages.push(ProviderMessage::SetEnv(format!("{name}={value}")));
    };
    if let Some(mtu) = &outcome.mtu {
        set_env("MTU", mtu.to_string());
    }

    for (number, (label, ip)) in (1..).zip(&outcome.addresses) {
        set_env(&format!("ADDRESS_{number}"), ip.to_string());
        if let Some(label) = label {
            set_env(
                &format!("ADDRESS_{}", reservation_label_to_env_name(label)),
                ip.to_string(),
            );
        }
    }
    Ok(messages)
}

/// Returns the environment variables that describe the declared bridge, network and tunnel.
fn build_resource_env_messages(declared: &DeclaredNetworkResources) -> Vec<ProviderMessage> {
    let mut messages = Vec::new();
    let mut set_env = |name: &str, value: String| {
        messages.push(ProviderMessage::SetEnv(format!("{name}={value}")));
    };

    let bridge = declared.bridge_name();
    if let Some(bridge) = &bridge {
        set_env("BRIDGE", bridge.to_string());
    }
    if let Some((name, spec)) = &declared.network {
        set_env("NETWORK", name.to_string());
        set_env("SUBNET", comma_list_or_dash(declared.subnets()));
        if !spec.gateways.is_empty() {
            set_env("GATEWAY", comma_list_or_dash(&spec.gateways));
        }
    }

    match (&declared.network, bridge) {
        (Some((name, _)), Some(_)) => set_env("LINK", format!("net:{name}")),
        (None, Some(bridge)) => set_env("LINK", bridge.to_string()),
        (_, None) => {}
    }
    if let Some(vlan) = &declared.vlan {
        set_env("VLAN", vlan.to_string());
    }
    if let Some(tunnel) = &declared.tunnel {
        set_env("TUNNEL", tunnel.name.to_string());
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
    Ok(build_info_message_per_resource("removed", &outcome.removed)
        .chain(build_info_message_per_resource(
            "left",
            &outcome.handed_over,
        ))
        .chain(build_info_message_per_resource(
            "goes later:",
            &outcome.still_in_use,
        ))
        .collect())
}

/// Returns the netpipe commands equivalent to `down`.
pub fn dry_run_down(ctx: &Context, record: &ComposeServiceRecord) -> Result<Vec<String>> {
    let mut commands = Vec::new();
    for NetworkAndIp { network, ip } in compose_provider::list_reserved_addresses(ctx, record)? {
        commands.push(format!("netpipe ip release {network} {ip}"));
    }

    for object in compose_provider::list_objects_down_would_remove(ctx, record)? {
        commands.push(match object {
            NetworkBridgeOrTunnelName::Tunnel(name) => format!("netpipe tunnel del {name}"),
            NetworkBridgeOrTunnelName::Network(name) => format!("netpipe network del {name}"),
            NetworkBridgeOrTunnelName::Bridge(name) => format!("netpipe bridge del {name}"),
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

fn build_info_message_per_resource(
    verb: &str,
    resources: &[String],
) -> impl Iterator<Item = ProviderMessage> {
    resources
        .iter()
        .map(move |resource| ProviderMessage::Info(format!("{verb} {resource}")))
}
