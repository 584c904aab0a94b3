//! Guesses what the user meant when `netpipe attach TARGET LINK` names something that does not
//! exist, and suggests a command line that would work.

use super::spelling;
use crate::{Context, RequestOrigin, links};
use netpipe_base::{Error, ErrorKind, command};
use netpipe_containers::{EngineClient, engine_socket};
use netpipe_spec::{AttachRequest, IfName, LinkSpec, Target, VlanId, name_starts_with_ovs};
use netpipe_sys::netlink::NetlinkSocket;

// The positions of the arguments in `netpipe attach TARGET LINK`.
const TARGET_POSITION: usize = 0;
const LINK_POSITION: usize = 1;

/// Formats the user's `attach` command line with a different target and link. If the request was not
/// typed as a command, builds a minimal command line instead.
fn format_attach_command(
    ctx: &Context,
    request: &AttachRequest,
    target: &str,
    link: &str,
) -> String {
    if let RequestOrigin::Typed(find_command_line) = ctx.origin
        && let Some(typed) = find_command_line()
    {
        return typed.format_command_with_replaced_args(&[
            (TARGET_POSITION, target),
            (LINK_POSITION, link),
        ]);
    }
    command!("netpipe attach", target, link, ..&request.addresses).into()
}

/// Returns whether `name` is a link of the host, or the name of a bridge that netpipe would create.
fn is_host_link_or_new_bridge_name(netlink: &mut NetlinkSocket, name: &IfName) -> bool {
    name.as_str().starts_with("br")
        || name_starts_with_ovs(name)
        || links::find(netlink, name).is_ok_and(|link| link.is_some())
}

/// Adds a hint to a "target not found" error. It suggests another engine, a similar name, or
/// swapping the arguments, because pipework takes the link first.
pub fn add_missing_target_hint(ctx: &Context, request: &AttachRequest, error: Error) -> Error {
    let name = match &request.target {
        Target::Container(name) => name,
        Target::Netns(_) => return spelling::add_similar_netns_hint(ctx, &request.target, error),
        _ => return error,
    };

    if error.kind() == ErrorKind::NotFound
        && let Some(other) = find_other_engine_with_container(ctx, name)
    {
        return error.replace_hints(format!(
            "another engine has it: pass {}",
            command!("--engine", format!("unix://{other}"))
        ));
    }

    let is_unknown = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable);
    if is_unknown && let Some(hint) = suggest_swapping_arguments(ctx, request, name) {
        return error.replace_hints(hint);
    }
    error
}

/// Returns a hint if the container's name looks like a link, and the link's name does not.
fn suggest_swapping_arguments(
    ctx: &Context,
    request: &AttachRequest,
    container: &str,
) -> Option<String> {
    // A link with an explicit kind, such as `bridge:lan`, was clearly meant as a link.
    let LinkSpec { kind: None, name: link_argument } = &request.link else {
        return None;
    };
    let container_as_link: IfName = container.parse().ok()?;
    let mut netlink = ctx.open_host_netlink().ok()?;

    let looks_swapped = is_host_link_or_new_bridge_name(&mut netlink, &container_as_link)
        && !is_host_link_or_new_bridge_name(&mut netlink, link_argument);
    if !looks_swapped {
        return None;
    }
    let line = format_attach_command(ctx, request, link_argument.as_str(), container);
    Some(format!("the target comes before the link: {line}"))
}

/// Returns the default socket of another engine that has a container called `name`.
fn find_other_engine_with_container(ctx: &Context, name: &str) -> Option<String> {
    let current_socket = ctx.connect_engine().ok()?.canonical_socket_path();
    let mut others = engine_socket::sockets_to_watch(None)
        .ok()?
        .into_iter()
        .filter_map(|socket| EngineClient::from_url(socket.to_str()).ok())
        .filter(|engine| !engine.is_at_socket(&current_socket));
    others.find_map(|mut engine| {
        let container = engine.find_container(name, &ctx.interrupt);
        container.is_ok().then(|| engine.canonical_socket_path())
    })
}

/// Looks for a target called `name`, of the same kind as the request's target: a named namespace,
/// or else a container.
fn find_same_kind_target_by_name(
    ctx: &Context,
    request: &AttachRequest,
    name: &IfName,
) -> Option<Target> {
    let other = match &request.target {
        Target::Netns(_) => Target::Netns(name.to_string()),
        _ => Target::Container(name.to_string()),
    };
    let wait_timeout = None;
    match ctx.resolve_target(&other, wait_timeout) {
        Ok(_) => Some(other),
        // The container exists, but is not running.
        Err(error) if error.kind() == ErrorKind::Failed => Some(other),
        Err(_) => None,
    }
}

/// Adds a hint to a "link not found" error if the name is that of a network, a container, or a VLAN
/// that does not exist yet.
pub fn add_missing_link_hint(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &AttachRequest,
    error: Error,
) -> Error {
    let LinkSpec { kind: None, name } = &request.link else {
        return error;
    };
    if error.kind() != ErrorKind::NotFound {
        return error;
    }

    let target = request.target.to_string();
    let command_with_link = |link: &str| format_attach_command(ctx, request, &target, link);
    let hint = if is_attachable_network(ctx, name) {
        let line = command_with_link(&format!("net:{name}"));
        format!("for the network of that name: {line}")
    } else if let Some((nic, vlan)) = parse_as_vlan_of_existing_nic(netlink, name) {
        let line = command_with_link(nic.as_str());
        format!("for VLAN {vlan} of `{nic}`: {line} --vlan {vlan}")
    } else if let Some(other) = find_same_kind_target_by_name(ctx, request, name) {
        let line = command_with_link(&format!("veth:{other}"));
        format!("for a veth pair to `{other}`: {line}")
    } else {
        return error;
    };
    error.replace_hints(hint)
}

fn is_attachable_network(ctx: &Context, name: &IfName) -> bool {
    if let Ok(network_name) = name.as_str().parse()
        && let Ok(registry) = ctx.registry()
        && let Ok(Some(network)) = registry.network(&network_name)
    {
        return network.has_link();
    }
    false
}

/// Splits a name such as `eth0.10` into a NIC and a VLAN, if the host has that NIC.
fn parse_as_vlan_of_existing_nic(
    netlink: &mut NetlinkSocket,
    name: &IfName,
) -> Option<(IfName, VlanId)> {
    let (nic_text, vlan_text) = name.as_str().rsplit_once('.')?;
    let nic: IfName = nic_text.parse().ok()?;
    let vlan: VlanId = vlan_text.parse().ok()?;
    let nic_exists = links::find(netlink, &nic).is_ok_and(|link| link.is_some());
    nic_exists.then_some((nic, vlan))
}
