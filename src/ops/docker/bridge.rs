//! The bridge of a network of Docker's: there from the network's creation on, as that of Docker's own
//! networks is, so that no container has to wait for it.

use crate::error::Result;
use crate::ops::Context;
use crate::ops::context::links;
use crate::ops::host::bridge::{self, NewBridge};
use crate::spec::{AttachOptions, IfName, LinkArg, LinkKind, LinkSpec, VlanProtocol};

/// The network's bridge if it is to be removed with the network: if it is missing, or was made for
/// another network of Docker's.
pub fn claimed(ctx: &Context, link: &LinkArg) -> Result<Option<IfName>> {
    let LinkArg::Link(LinkSpec {
        kind: Some(LinkKind::Bridge),
        name,
    }) = link
    else {
        return Ok(None);
    };
    let mut others = ctx.registry()?.docker_networks()?.into_iter();
    let is_own = others.any(|other| other.bridge.as_ref() == Some(name))
        || links::find(&mut ctx.host_netlink()?, name)?.is_none();
    Ok(is_own.then(|| name.clone()))
}

/// Makes it for the options of a network, unless it is there.
pub fn make(ctx: &Context, name: &IfName, options: &AttachOptions) -> Result<()> {
    if links::find(&mut ctx.host_netlink()?, name)?.is_some() {
        return Ok(());
    }
    let has_vlans = options.vlan.is_some() || options.trunk.is_some();
    let wanted = NewBridge {
        name: name.clone(),
        addresses: Vec::new(),
        mtu: None,
        mac: None,
        stp: false,
        vlans: has_vlans.then_some(VlanProtocol::Dot1q),
        ports: Vec::new(),
        ovs: false,
        datapath: None,
        compose: false,
    };
    bridge::add(ctx, &wanted).map(drop)
}

/// Removes it with its last network, unless somebody else is on it.
pub fn remove(ctx: &Context, name: &IfName) -> Result<()> {
    let found = bridge::find(ctx, name)?;
    // Somebody may have given it an address since.
    let is_taken =
        found.is_some_and(|found| !found.ports.is_empty() || !found.addresses.is_empty());
    match is_taken || ctx.is_link_used(name)? {
        true => Ok(()),
        false => bridge::del(ctx, name, false).map(drop),
    }
}
