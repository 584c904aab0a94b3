//! Rejects a request whose options do not fit its kind of link, or whose interface name is taken.

use crate::link::nic;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_registry::nic_link::MacvlanOrIpvlanRecord;
use netpipe_registry::record::AttachmentId;
use netpipe_spec::{AttachRequest, BridgeOrPortFlag, IfName, LinkKind};

/// Checks the options against the kind of link, and returns those of a link on a NIC. This is the
/// first check of a draft, so that a usage error takes precedence over a conflict.
pub(super) fn validate_link_options(
    request: &AttachRequest,
    attach_point: &AttachPoint,
) -> Result<Option<MacvlanOrIpvlanRecord>> {
    let on_nic = nic::build_macvlan_or_ipvlan_record(request, attach_point)?;
    check_options_fit_link_kind(request, attach_point.kind())?;
    Ok(on_nic)
}

/// Refuses options that are for another kind of link.
fn check_options_fit_link_kind(request: &AttachRequest, kind: LinkKind) -> Result<()> {
    const IPOIB_DESCRIPTION: &str = "a child of an InfiniBand interface";
    let is_for = |option: &str, what: &str| {
        let link = request.format_link_arg();
        Err(Error::usage(format!(
            "{option} is for {what}, and `{link}` is a {kind}"
        )))
    };
    if let Some(flag) = request.bridge_flags.first()
        && kind != LinkKind::Bridge
    {
        return is_for(&format!("the flag `{flag}`"), "a Linux bridge");
    }
    let has_vlan = request.port_vlan().is_some();
    match kind {
        LinkKind::Ipoib if request.mac.is_some() => {
            Err(Error::usage("--mac is not for an InfiniBand interface")
                .with_hint("its address has 20 bytes and cannot be chosen"))
        }
        LinkKind::Phys if has_vlan => Err(Error::usage(
            "--vlan is not for a network interface that moves into the target",
        )
        .with_hint("move a VLAN of it: `ip link add link eth1 name eth1.10 type vlan id 10`, then `phys:eth1.10`")),
        LinkKind::Ipoib if has_vlan => Err(Error::usage(
            "--vlan and --trunk are not for an InfiniBand interface",
        )
        .with_hint("InfiniBand has partitions instead: pass --pkey")),
        LinkKind::Ipoib => Ok(()),
        _ if request.pkey.is_some() => is_for("--pkey", IPOIB_DESCRIPTION),
        _ if request.ipoib_options().mode.is_some() => is_for("--mode", IPOIB_DESCRIPTION),
        LinkKind::Phys => Ok(()),
        _ if request.take_default_route => is_for("--take-default-route", "a network interface that moves"),
        _ => Ok(()),
    }
}

/// The ports of a mesh are isolated too, and a bridge forwards nothing between two such ports.
pub(super) fn reject_isolation_on_mesh(ctx: &Context, request: &AttachRequest) -> Result<()> {
    if !request.bridge_flags.contains(&BridgeOrPortFlag::Isolated) {
        return Ok(());
    }
    for tunnel in ctx.registry()?.tunnels()? {
        if tunnel.is_mesh() && tunnel.bridge.as_ref() == Some(&request.link.name) {
            let why = format!("an isolated port cannot use the mesh `{}`", tunnel.name);
            return Err(Error::conflict(why).with_hint("leave `portIsolation` out"));
        }
    }
    Ok(())
}

pub(super) fn check_ifname_free(open_target: &OpenTarget<'_>, ifname: &IfName) -> Result<()> {
    if open_target.inside.link(ifname).is_none() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "the target already has `{ifname}`, which is not netpipe's"
    ))
    .with_hint("specify another name with --ifname"))
}

/// Refuses the name of a veth pair's recorded far end, even if that link is missing.
pub(super) fn reject_ifname_taken_by_veth_peer(
    open_target: &OpenTarget<'_>,
    owner: &AttachmentId,
) -> Result<()> {
    let mut veths = open_target.veths.iter();
    let Some((ifname, near)) = veths.find(|(name, _)| *name == owner.ifname) else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "`{ifname}` of `{}` is the other end of the veth pair of `{}` of `{}`",
        owner.target, near.ifname, near.target
    ))
    .with_hint(format!(
        "specify another name with --ifname, or detach that: netpipe detach {} {}",
        near.target, near.ifname
    )))
}
