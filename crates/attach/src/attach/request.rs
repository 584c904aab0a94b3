//! Turns the arguments of an attach into a validated request. The command line and all engines use
//! this module.

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_spec::{
    AddressSpec, AttachLinkArgs, AttachRequest, IfName, LinkArg, LinkSpec, NetworkName, Target,
    name_starts_with_ovs,
};
use netpipe_tenants::ipam::network::{self, ResolvedAttachLinkArg};

pub fn build_request(ctx: &Context, target: Target, args: AttachLinkArgs) -> Result<AttachRequest> {
    build_attach_request_from_args(
        target,
        network::resolve_attach_link_arg(ctx, args.link.clone())?,
        args,
    )
}

pub(super) fn build_attach_request_from_args(
    target: Target,
    resolved_link: ResolvedAttachLinkArg,
    args: AttachLinkArgs,
) -> Result<AttachRequest> {
    let mut request = AttachRequest::new(target, resolved_link.link, args.addresses);
    request.config = args.options;
    request.config.move_default_routes_to_gateways(&request.addresses);
    request.peer = resolved_link.peer;
    if let Some(network) = resolved_link.network {
        request.network.get_or_insert(network);
        if request.addresses.is_empty() {
            request.addresses.push(AddressSpec::Auto);
            request.implies_auto = true;
        }
    }
    request.inherit_network_vlan(resolved_link.vlan)?;
    // Validation rejects `--metric` without a default route. The network provides one anyway, so
    // request it explicitly.
    if resolved_link.gives_default_route && request.metric.is_some() {
        request.default_route = true;
    }

    reject_peer_options_without_peer(&request)?;
    super::host_target::validate_host_request_and_set_ifname(&mut request)?;
    request.validated()
}

fn reject_peer_options_without_peer(request: &AttachRequest) -> Result<()> {
    if request.peer.is_some() {
        return Ok(());
    }

    let option = if request.peer_ifname.is_some() {
        "--peer-ifname"
    } else if !request.peer_addresses.is_empty() {
        "--peer-address"
    } else if request.peer_mac.is_some() {
        "--peer-mac"
    } else {
        return Ok(());
    };
    let link = &request.link;
    let message = format!("{option} needs the link `veth:TARGET`, not `{link}`");
    Err(Error::usage(message).with_hint("specify the other target as the link: `veth:TARGET`"))
}

/// Reinterprets a bare `LINK` argument as `net:NAME` if a network with a link has that name.
///
/// If the request has addresses, and the host has or would create a link with that name, the
/// argument stays a link and the store is not read.
pub fn resolve_link_arg_as_network(
    ctx: &Context,
    mut args: AttachLinkArgs,
) -> Result<AttachLinkArgs> {
    let LinkArg::Link(LinkSpec { kind: None, name }) = &args.link else {
        return Ok(args);
    };
    // With addresses, a host link of this name takes precedence over a network. A request without
    // addresses is valid only for a network.
    if !args.addresses.is_empty() && is_or_will_be_host_link(ctx, name)? {
        return Ok(args);
    }

    let network_name: NetworkName = name.as_str().parse()?;
    if ctx.records.store_exists()
        && let Some(network) = ctx.registry()?.network(&network_name)?
        && network.has_link()
    {
        args.link = LinkArg::Network(network_name);
    }
    Ok(args)
}

/// Returns whether the host has this link, or its name makes netpipe create it as a bridge.
fn is_or_will_be_host_link(ctx: &Context, name: &IfName) -> Result<bool> {
    let is_bridge_name = name.as_str().starts_with("br") || name_starts_with_ovs(name);
    Ok(is_bridge_name || ctx.has_host_link(name)?)
}
