//! From arguments to a validated request. The command line and all engines come this way.

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_spec::{
    AddressSpec, AttachLinkArgs, AttachRequest, LinkArg, LinkSpec, Target, has_ovs_prefix,
};
use netpipe_tenants::ipam::network::{self, ResolvedAttachLinkArg};

/// Looks up the link, and checks that the options agree with it and with each other.
pub fn build_request(ctx: &Context, target: Target, args: AttachLinkArgs) -> Result<AttachRequest> {
    build_for_resolved_link(
        target,
        network::resolve_attach_link_arg(ctx, args.link.clone())?,
        args,
    )
}

/// The request for a link that was looked up.
pub(super) fn build_for_resolved_link(
    target: Target,
    meant: ResolvedAttachLinkArg,
    args: AttachLinkArgs,
) -> Result<AttachRequest> {
    let mut request = AttachRequest::new(target, meant.link, args.addresses);
    request.config = args.options;
    request.peer = meant.peer;
    if let Some(network) = meant.network {
        request.network.get_or_insert(network);
        if request.addresses.is_empty() {
            request.addresses.push(AddressSpec::Auto);
        }
    }
    request.inherit_network_vlan(meant.vlan)?;
    request.default_route |= meant.gives_default_route && request.metric.is_some();
    let of_peer = [
        ("--peer-ifname", request.peer_ifname.is_some()),
        ("--peer-address", !request.peer_addresses.is_empty()),
        ("--peer-mac", request.peer_mac.is_some()),
    ];
    if let (None, Some((option, _))) = (&request.peer, of_peer.iter().find(|(_, given)| *given)) {
        let link = &request.link;
        let needs = format!("{option} needs the link `veth:TARGET`, not `{link}`");
        return Err(
            Error::usage(needs).with_hint("specify the other target as the link: `veth:TARGET`")
        );
    }
    super::host_target::validate_and_adapt_request(&mut request)?;
    request.validated()
}

/// Reads a bare LINK as `net:NAME` if it would fail as the name of a link. Only then is the store read.
pub fn resolve_link_arg_as_network(
    ctx: &Context,
    mut args: AttachLinkArgs,
) -> Result<AttachLinkArgs> {
    let LinkArg::Link(LinkSpec { kind: None, name }) = &args.link else {
        return Ok(args);
    };
    // Only a network needs no address.
    if !args.addresses.is_empty() {
        let is_created = name.as_str().starts_with("br") || has_ovs_prefix(name);
        if is_created || ctx.has_host_link(name)? {
            return Ok(args);
        }
    }

    let name = name.as_str().parse()?;
    if ctx.records.store_exists()
        && let Some(network) = ctx.registry()?.network(&name)?
        && (network.bridge.is_some() || network.is_routed())
    {
        args.link = LinkArg::Network(name);
    }
    Ok(args)
}
