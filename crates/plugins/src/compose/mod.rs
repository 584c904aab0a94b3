//! netpipe as a provider of Docker Compose (docs/extension.md of Compose): options in, messages out.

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

/// One line for Compose.
pub enum ProviderMessage {
    Info(String),
    Error(String),
    /// `NAME=VALUE`, for the services that depend on this one.
    SetEnv(String),
}

impl ProviderMessage {
    /// An error with its hints on one line: Compose shows no more.
    pub fn error(message: &str, hints: &[String]) -> Self {
        Self::Error(if hints.is_empty() {
            message.to_owned()
        } else {
            format!("{message} ({})", hints.join("; "))
        })
    }

    /// The fields `type` and `message`.
    pub fn type_and_text(&self) -> (&str, &str) {
        match self {
            Self::Info(text) => ("info", text),
            Self::Error(text) => ("error", text),
            Self::SetEnv(text) => ("setenv", text),
        }
    }
}

/// Creates what is missing. The variables are set on every call: dependents need them each time.
pub fn handle_up(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
    wanted: &DeclaredNetworkResources,
) -> Result<Vec<ProviderMessage>> {
    if let Some(known) = compose_provider::find_service_record(ctx, project, service)?
        && compose_provider::has_changed_options(&known, wanted)
        && let Err(error) = service_edit::free_attachments_of_deleted_containers(ctx, &known)
    {
        ctx.warn(format!(
            "cannot release the attachments of removed containers: {error}"
        ));
    }
    let up = compose_provider::ensure_service_network_objects(
        ctx,
        &ClapOptionParserAndNetworkUpdater,
        project,
        service,
        wanted,
    )?;
    netpipe_tenants::sync_nat_with_host_routing(ctx);

    let mut all: Vec<_> = build_info_message_per_resource("removed", &up.removed)
        .chain(build_info_message_per_resource("changed", &up.changed))
        .chain(build_info_message_per_resource("made", &up.made))
        .collect();
    let mut set =
        |name: &str, value: String| all.push(ProviderMessage::SetEnv(format!("{name}={value}")));
    let bridge = wanted.bridge_name();
    bridge
        .iter()
        .for_each(|bridge| set("BRIDGE", bridge.to_string()));
    if let Some((name, spec)) = &wanted.network {
        set("NETWORK", name.to_string());
        set("SUBNET", comma_list_or_dash(wanted.subnets()));
        if !spec.gateways.is_empty() {
            set("GATEWAY", comma_list_or_dash(&spec.gateways));
        }
    }
    match (&wanted.network, bridge) {
        (Some((name, _)), Some(_)) => set("LINK", format!("net:{name}")),
        (None, Some(bridge)) => set("LINK", bridge.to_string()),
        (_, None) => {}
    }
    let tunnel = wanted.tunnel.iter().map(|tunnel| &tunnel.name);
    wanted
        .vlan
        .iter()
        .for_each(|vlan| set("VLAN", vlan.to_string()));
    tunnel.for_each(|name| set("TUNNEL", name.to_string()));
    up.mtu.iter().for_each(|mtu| set("MTU", mtu.to_string()));
    for (nth, (label, ip)) in (1..).zip(&up.addresses) {
        set(&format!("ADDRESS_{nth}"), ip.to_string());
        if let Some(label) = label {
            set(
                &format!("ADDRESS_{}", reservation_label_to_env_name(label)),
                ip.to_string(),
            );
        }
    }
    Ok(all)
}

pub fn handle_down(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
) -> Result<Vec<ProviderMessage>> {
    let done = compose_provider::remove_service_network_objects(ctx, project, service)?;
    netpipe_tenants::sync_nat_with_host_routing(ctx);
    let all = build_info_message_per_resource("removed", &done.removed)
        .chain(build_info_message_per_resource("left", &done.left));
    Ok(all
        .chain(build_info_message_per_resource("goes later:", &done.stays))
        .collect())
}

/// The netpipe commands equivalent to `down`.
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
    things: &[String],
) -> impl Iterator<Item = ProviderMessage> {
    things
        .iter()
        .map(move |thing| ProviderMessage::Info(format!("{verb} {thing}")))
}
