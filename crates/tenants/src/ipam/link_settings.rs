//! Checks a network's `--parent` and `--mtu` against this host's links and its fabric.

use netpipe_base::{Error, Result, command};
use netpipe_context::{Context, links};
use netpipe_host::bridge::mtu_limits::{self, BridgeMtuSnapshot};
use netpipe_plan::mtu::DEFAULT_MTU;
use netpipe_plan::mtu::routed::RoutedMtuSubject;
use netpipe_spec::{IfName, Mtu, NetworkSpec};

/// Refuses a missing card, and an MTU that the network's link cannot carry. What `existing` already
/// has is not checked again, because another host's links may differ.
pub(super) fn check_parent_and_mtu(
    ctx: &Context,
    spec: &NetworkSpec,
    existing: Option<&NetworkSpec>,
) -> Result<()> {
    let is_unchanged = |old: &NetworkSpec| {
        (old.host_link(), old.mtu, old.is_carried_by_fabric())
            == (spec.host_link(), spec.mtu, spec.is_carried_by_fabric())
    };
    if existing.is_some_and(is_unchanged) {
        return Ok(());
    }

    if let Some(card) = &spec.parent {
        return require_parent_nic_exists_and_fits_mtu(ctx, card, spec.mtu);
    }
    let Some(Mtu(mtu)) = spec.mtu else {
        return Ok(());
    };
    if let Some(bridge) = &spec.bridge {
        require_mtu_fits_bridge(ctx, bridge, mtu)?;
    }
    require_mtu_fits_fabric(ctx, spec, mtu)
}

fn require_parent_nic_exists_and_fits_mtu(
    ctx: &Context,
    card: &IfName,
    mtu: Option<Mtu>,
) -> Result<()> {
    let Some(link) = links::find(&mut ctx.open_host_netlink()?, card)? else {
        return Err(Error::not_found(format!("no such network card: {card}"))
            .with_hint("see `ip link`; for a VLAN, specify its card, and --vlan N"));
    };
    match mtu {
        Some(Mtu(mtu)) if mtu > link.mtu => {
            Err(mtu_too_large_error(mtu, &format!("`{card}`"), link.mtu)
                .with_hint(format!("or first run: {}", command!("ip link set", card, "mtu", mtu))))
        }
        _ => Ok(()),
    }
}

fn require_mtu_fits_bridge(ctx: &Context, name: &IfName, mtu: u32) -> Result<()> {
    let Some(bridge) = BridgeMtuSnapshot::read(ctx, name)? else {
        return Ok(());
    };
    let limits = bridge.to_limits_for_one_link();
    mtu_limits::reject_port_raising_foreign_bridge_mtu(&limits, name, Some(mtu))?;

    let limit = limits.cap_mtu_to_largest_nic_mtu(mtu);
    if limit < mtu {
        return Err(mtu_too_large_error(mtu, &format!("any card of `{name}`"), limit)
            .with_hint("or first raise the card's MTU with `ip link set`"));
    }
    Ok(())
}

fn require_mtu_fits_fabric(ctx: &Context, spec: &NetworkSpec, mtu: u32) -> Result<()> {
    let is_in_fabric = spec.is_routed() || spec.is_carried_by_fabric();
    let Some(overlay) = ctx.local_fabric_overlay_config().filter(|_| is_in_fabric) else {
        return Ok(());
    };
    let has_ipv6 = spec.subnets.iter().any(|subnet| subnet.is_ipv6());
    let mut limit = overlay.choose_mtu(RoutedMtuSubject::Network { has_ipv6 });
    // A VLAN's containers have the default MTU anyway, and learn the path's by ICMP.
    if !spec.is_routed() {
        limit = limit.max(DEFAULT_MTU);
    }
    if limit < mtu {
        return Err(mtu_too_large_error(mtu, "the fabric", limit)
            .with_hint("or first raise the MTU of the links between the hosts"));
    }
    Ok(())
}

fn mtu_too_large_error(mtu: u32, carrier: &str, limit: u32) -> Error {
    Error::conflict(format!("an MTU of {mtu} is more than {carrier} carries"))
        .with_hint(format!("pass --mtu {limit} or less"))
}
