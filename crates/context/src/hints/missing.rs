//! Suggests a working command line when a command names an object that does not exist.

use super::spelling;
use crate::{Context, Origin, links};
use netpipe_base::{Error, Kind};
use netpipe_containers::{Engine, endpoint};
use netpipe_spec::{Attachment, IfName, LinkSpec, Target, VlanId, is_ovs_name};
use netpipe_sys::netlink::NetlinkSocket;

/// The typed command line with another target and link.
fn line(ctx: &Context, request: &Attachment, target: &str, link: &str) -> String {
    if let Origin::Typed(find) = ctx.origin
        && let Some(typed) = find()
    {
        return typed.with(&[(0, target), (1, link)]);
    }
    let addresses = request.addresses.iter();
    let addresses: String = addresses.map(|address| format!(" {address}")).collect();
    format!("netpipe attach {target} {link}{addresses}")
}

/// Whether a name is a link of the host, or a bridge that would be created.
fn is_link(netlink: &mut NetlinkSocket, name: &IfName) -> bool {
    name.as_str().starts_with("br")
        || is_ovs_name(name)
        || links::find(netlink, name).is_ok_and(|found| found.is_some())
}

/// Adds a hint to "target not found": another engine, a similar name, or pipework's argument order,
/// which has the link first.
pub fn target(ctx: &Context, request: &Attachment, error: Error) -> Error {
    let is_unknown = matches!(error.kind(), Kind::NotFound | Kind::Unreachable);
    if let Target::Container(name) = &request.target
        && error.kind() == Kind::NotFound
        && let Some(other) = other_engine(ctx, name)
    {
        return error.hint_instead(format!(
            "another engine has it: pass --engine unix://{other}"
        ));
    }
    if matches!(request.target, Target::Netns(_)) {
        return spelling::explain(ctx, &request.target, error);
    }
    let (
        Target::Container(name),
        LinkSpec {
            kind: None,
            name: guest,
        },
    ) = (&request.target, &request.link)
    else {
        return error;
    };
    let (Ok(link), Ok(mut netlink)) = (name.parse(), ctx.host_netlink()) else {
        return error;
    };
    if !is_unknown || !is_link(&mut netlink, &link) || is_link(&mut netlink, guest) {
        return error;
    }
    let line = line(ctx, request, guest.as_str(), name);
    error.hint_instead(format!("the target comes before the link: {line}"))
}

/// The default socket of another engine that has a container of that name.
fn other_engine(ctx: &Context, name: &str) -> Option<String> {
    let own = ctx.engine().ok()?.address();
    let sockets = endpoint::all(None).ok()?.into_iter();
    let engines = sockets.filter_map(|socket| Engine::connect(socket.to_str()).ok());
    let mut others = engines.filter(|engine| !engine.is_at(&own));
    others.find_map(|mut engine| {
        let found = engine.container(name, &ctx.interrupt);
        found.is_ok().then(|| engine.address())
    })
}

/// The existing target of that name and of the same kind as the request's.
fn other_target(ctx: &Context, request: &Attachment, name: &IfName) -> Option<Target> {
    let other = match &request.target {
        Target::Netns(_) => Target::Netns(name.to_string()),
        _ => Target::Container(name.to_string()),
    };
    match ctx.place(&other, None) {
        Ok(_) => Some(other),
        // It exists but is not running.
        Err(error) if error.kind() == Kind::Failed => Some(other),
        Err(_) => None,
    }
}

/// Adds a hint to "link not found" if the name is a network, a container, or an uncreated VLAN.
pub fn link(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &Attachment,
    error: Error,
) -> Error {
    let LinkSpec { kind: None, name } = &request.link else {
        return error;
    };
    if error.kind() != Kind::NotFound {
        return error;
    }
    let target = request.target.to_string();
    let line = |link: &str| line(ctx, request, &target, link);
    let network = name.as_str().parse().ok();
    let network = network.and_then(|name| ctx.registry().ok()?.network(&name).ok()?);
    if network.is_some_and(|network| network.bridge.is_some() || network.is_routed()) {
        let line = line(&format!("net:{name}"));
        return error.hint_instead(format!("for the network of that name: {line}"));
    }
    if let Some((nic, vlan)) = name.as_str().rsplit_once('.')
        && let (Ok(nic), Ok(vlan)) = (nic.parse::<IfName>(), vlan.parse::<VlanId>())
        && links::find(netlink, &nic).is_ok_and(|found| found.is_some())
    {
        let line = line(nic.as_str());
        return error.hint_instead(format!("for VLAN {vlan} of `{nic}`: {line} --vlan {vlan}"));
    }
    match other_target(ctx, request, name) {
        Some(other) => {
            let line = line(&format!("veth:{other}"));
            error.hint_instead(format!("for a veth pair to `{other}`: {line}"))
        }
        None => error,
    }
}
