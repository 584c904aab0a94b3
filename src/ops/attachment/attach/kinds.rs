//! The options that only some kinds of link can have.

use crate::error::{Error, Result};
use crate::registry::lease::{LeaseKind, Leasing};
use crate::spec::{Attachment, IfName, LinkKind, Mac, NicMode};

pub fn refuse_others_options(request: &Attachment, kind: LinkKind) -> Result<()> {
    let Attachment {
        ipoib,
        take_default_route,
        vlan,
        mac,
        ..
    } = request;
    let of_another = |option: &str, what: &str| {
        Err(Error::usage(format!(
            "{option} is for {what}, and `{}` is a {kind}",
            request.plug()
        )))
    };
    if let Some(flag) = request
        .bridge_flags
        .first()
        .filter(|_| kind != LinkKind::Bridge)
    {
        return of_another(&format!("the flag `{flag}`"), "a Linux bridge");
    }
    match kind {
        LinkKind::Ipoib if mac.is_some() => {
            Err(Error::usage("--mac is not for an InfiniBand interface")
                .hint("its address has 20 bytes and cannot be chosen"))
        }
        LinkKind::Phys if vlan.is_some() => Err(Error::usage(
            "--vlan is not for a network interface that moves into the target",
        )
        .hint("move a VLAN of it: `ip link add link eth1 name eth1.10 type vlan id 10`, then `phys:eth1.10`")),
        LinkKind::Ipoib if vlan.is_some() => Err(Error::usage(
            "--vlan and --trunk are not for an InfiniBand interface",
        )
        .hint("InfiniBand has partitions instead: give --pkey")),
        LinkKind::Ipoib => Ok(()),
        _ if ipoib.pkey.is_some() => of_another("--pkey", "a child of an InfiniBand interface"),
        _ if ipoib.mode.is_some() => of_another("--mode", "a child of an InfiniBand interface"),
        LinkKind::Phys => Ok(()),
        _ if *take_default_route => of_another("--take-default-route", "a network interface that \
                                                                        moves"),
        _ => Ok(()),
    }
}

/// The kinds of lease that the request needs.
pub fn leasing(request: &Attachment, kind: LinkKind) -> Result<Leasing> {
    let asks: Vec<LeaseKind> = request.addresses.iter().filter_map(LeaseKind::of).collect();
    let Some(first) = asks.first() else {
        return Ok(Leasing {
            unprobed: !request.probe,
            ..Leasing::default()
        });
    };
    if kind == LinkKind::Ipoib {
        return Err(
            Error::usage(format!("`{first}` is for Ethernet links")).hint("give a fixed address")
        );
    }
    if request.nic.mode.is_some_and(NicMode::is_routed) {
        return Err(Error::usage(format!(
            "`{first}` needs broadcasts, which do not reach an ipvlan in mode l3 or l3s"
        ))
        .hint("give it a fixed address, or --mode l2"));
    }
    Ok(Leasing {
        asks,
        told: request.dhcp.clone(),
        unprobed: !request.probe,
        // At a container's start no foreground process could renew the leases.
        held: request.at_start.is_some(),
        ..Leasing::default()
    })
}

/// Refuses `--host-ifname` for a link kind without a host end.
pub fn no_host_end(request: &Attachment, kind: LinkKind) -> Result<Option<(IfName, Mac)>> {
    match &request.host_ifname {
        None => Ok(None),
        Some(_) => Err(Error::usage(format!(
            "--host-ifname is for a bridge: a {kind} has no end on the host"
        ))),
    }
}
