//! Suggests a working command line when a command names an object that does not exist.

use super::spelling;
use crate::{Context, RequestOrigin, links};
use netpipe_base::{Error, ErrorKind};
use netpipe_containers::{EngineClient, engine_socket};
use netpipe_spec::{AttachRequest, IfName, LinkSpec, Target, VlanId, has_ovs_prefix};
use netpipe_sys::netlink::NetlinkSocket;

/// Formats the user's `attach` command line with a different target and link.
fn format_attach_command(
    ctx: &Context,
    request: &AttachRequest,
    target: &str,
    link: &str,
) -> String {
    if let RequestOrigin::Typed(find_command_line) = ctx.origin
        && let Some(typed) = find_command_line()
    {
        return typed.format_with_replacements(&[(0, target), (1, link)]);
    }
    let addresses: String = request
        .addresses
        .iter()
        .map(|address| format!(" {address}"))
        .collect();
    format!("netpipe attach {target} {link}{addresses}")
}

/// Returns whether `name` is a link of the host, or the name of a bridge that netpipe would create.
fn is_host_link_or_new_bridge_name(netlink: &mut NetlinkSocket, name: &IfName) -> bool {
    name.as_str().starts_with("br")
        || has_ovs_prefix(name)
        || links::find(netlink, name).is_ok_and(|link| link.is_some())
}

/// Adds a hint to a "target not found" error. It suggests another engine, a similar name, or
/// swapping the arguments, because pipework takes the link first.
pub fn add_missing_target_hint(ctx: &Context, request: &AttachRequest, error: Error) -> Error {
    let is_unknown = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable);
    if let Target::Container(name) = &request.target
        && error.kind() == ErrorKind::NotFound
        && let Some(other) = find_other_engine_with_container(ctx, name)
    {
        return error.replace_hints(format!(
            "another engine has it: pass --engine unix://{other}"
        ));
    }

    if matches!(request.target, Target::Netns(_)) {
        return spelling::add_similar_netns_hint(ctx, &request.target, error);
    }

    // Suggest swapping the arguments if the target looks like a link, and the link does not.
    let Target::Container(name) = &request.target else {
        return error;
    };
    let LinkSpec {
        kind: None,
        name: link_argument,
    } = &request.link
    else {
        return error;
    };
    let (Ok(target_as_link), Ok(mut netlink)) = (name.parse(), ctx.open_host_netlink()) else {
        return error;
    };
    let looks_swapped = is_unknown
        && is_host_link_or_new_bridge_name(&mut netlink, &target_as_link)
        && !is_host_link_or_new_bridge_name(&mut netlink, link_argument);
    if !looks_swapped {
        return error;
    }

    let line = format_attach_command(ctx, request, link_argument.as_str(), name);
    error.replace_hints(format!("the target comes before the link: {line}"))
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

/// Returns the target called `name` if it exists, as a namespace if the request's target is one,
/// and otherwise as a container.
fn find_target_named(ctx: &Context, request: &AttachRequest, name: &IfName) -> Option<Target> {
    let other = match &request.target {
        Target::Netns(_) => Target::Netns(name.to_string()),
        _ => Target::Container(name.to_string()),
    };
    match ctx.resolve_target(&other, None) {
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
    let network = name.as_str().parse().ok();
    let network = network.and_then(|name| ctx.registry().ok()?.network(&name).ok()?);
    if network.is_some_and(|network| network.bridge.is_some() || network.is_routed()) {
        let line = command_with_link(&format!("net:{name}"));
        return error.replace_hints(format!("for the network of that name: {line}"));
    }

    if let Some((nic, vlan)) = name.as_str().rsplit_once('.')
        && let (Ok(nic), Ok(vlan)) = (nic.parse::<IfName>(), vlan.parse::<VlanId>())
        && links::find(netlink, &nic).is_ok_and(|link| link.is_some())
    {
        let line = command_with_link(nic.as_str());
        return error.replace_hints(format!("for VLAN {vlan} of `{nic}`: {line} --vlan {vlan}"));
    }

    match find_target_named(ctx, request, name) {
        Some(other) => {
            let line = command_with_link(&format!("veth:{other}"));
            error.replace_hints(format!("for a veth pair to `{other}`: {line}"))
        }
        None => error,
    }
}
