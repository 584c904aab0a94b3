//! Rejects an attach request whose options do not fit its kind of link, or whose interface name is
//! taken.
//!
//! These checks depend on the host and the target, so they cannot run when the command line is
//! parsed.

use crate::link::nic;
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_registry::nic_link::NicSubinterfaceRecord;
use netpipe_registry::record::AttachmentId;
use netpipe_spec::{AttachRequest, BridgeOrPortFlag, IfName, LinkKind};

/// Checks the options against the kind of link, and returns the settings if the link is a macvlan
/// or ipvlan. Call this before checks for conflicts, so that a usage error takes precedence.
pub(super) fn validate_link_options(
    request: &AttachRequest,
    attach_point: &AttachPoint,
) -> Result<Option<NicSubinterfaceRecord>> {
    let subinterface = nic::build_nic_subinterface_record(request, attach_point)?;
    check_options_fit_link_kind(request, attach_point.kind())?;
    Ok(subinterface)
}

fn check_options_fit_link_kind(request: &AttachRequest, kind: LinkKind) -> Result<()> {
    const IPOIB_DESCRIPTION: &str = "a child of an InfiniBand interface";
    let reject = |option: &str, applies_to: &str| {
        let link = request.format_link_arg();
        Err(Error::usage(format!(
            "{option} applies only to {applies_to}, and `{link}` is a {kind}"
        )))
    };

    if let Some(flag) = request.bridge_flags.first()
        && kind != LinkKind::Bridge
    {
        return reject(&format!("the flag `{flag}`"), "a Linux bridge");
    }

    reject_options_unsupported_by_kind(request, kind)?;

    if request.take_default_route && kind != LinkKind::Phys {
        return reject("--take-default-route", "a network interface that moves");
    }

    if kind == LinkKind::Ipoib {
        return Ok(());
    }
    if request.pkey.is_some() {
        return reject("--pkey", IPOIB_DESCRIPTION);
    }
    if request.ipoib_options().mode.is_some() {
        return reject("--mode", IPOIB_DESCRIPTION);
    }
    Ok(())
}

fn reject_options_unsupported_by_kind(request: &AttachRequest, kind: LinkKind) -> Result<()> {
    let has_vlan = request.port_vlan().is_some();
    match kind {
        LinkKind::Ipoib if request.mac.is_some() => {
            Err(Error::usage("--mac cannot be used with an InfiniBand interface")
                .with_hint("its address has 20 bytes and cannot be chosen"))
        }
        LinkKind::Ipoib if has_vlan => {
            Err(Error::usage("--vlan and --trunk cannot be used with an InfiniBand interface")
                .with_hint("InfiniBand has partitions instead: pass --pkey"))
        }
        LinkKind::Phys if has_vlan => Err(Error::usage(
            "--vlan cannot be used with a network interface that moves into the target",
        )
        .with_hint(
            "move a VLAN of it: `ip link add link eth1 name eth1.10 type vlan id 10`, then \
                 `phys:eth1.10`",
        )),
        _ => Ok(()),
    }
}

/// Rejects port isolation on a bridge that has a mesh tunnel to other hosts. The tunnel's ports are
/// isolated too, and a bridge forwards nothing between two isolated ports.
pub(super) fn reject_isolation_on_mesh(ctx: &Context, request: &AttachRequest) -> Result<()> {
    if !request.bridge_flags.contains(&BridgeOrPortFlag::Isolated) {
        return Ok(());
    }

    for tunnel in ctx.registry()?.tunnels()? {
        if tunnel.has_bridge_port_per_remote_host()
            && tunnel.bridge.as_ref() == Some(&request.link.name)
        {
            let message = format!("an isolated port cannot use the mesh `{}`", tunnel.name);
            return Err(Error::conflict(message).with_hint("leave `portIsolation` out"));
        }
    }
    Ok(())
}

pub(super) fn check_ifname_free(open_target: &OpenTarget<'_>, ifname: &IfName) -> Result<()> {
    if open_target.netns_state.link(ifname).is_none() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "the target already has an interface `{ifname}` that netpipe does not manage"
    ))
    .with_hint("specify another name with --ifname"))
}

/// Rejects an interface name that is recorded as the peer end of a veth pair, even if that link is
/// currently missing.
pub(super) fn reject_ifname_taken_by_veth_peer(
    open_target: &OpenTarget<'_>,
    new_id: &AttachmentId,
) -> Result<()> {
    let mut veths = open_target.peer_veth_ends.iter();
    let Some((ifname, recorded_end)) = veths.find(|(name, _)| *name == new_id.ifname) else {
        return Ok(());
    };

    Err(Error::conflict(format!(
        "`{ifname}` of `{}` is the other end of the veth pair of `{}` of `{}`",
        new_id.target, recorded_end.ifname, recorded_end.target
    ))
    .with_hint(format!(
        "specify another name with --ifname, or detach that: {}",
        command!("netpipe detach", recorded_end.target, recorded_end.ifname)
    )))
}
