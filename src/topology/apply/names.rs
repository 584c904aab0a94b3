//! Replaces alternative link names in a file with the kernel's names, which records use.

use crate::error::Result;
use crate::ops::Context;
use crate::ops::context::links;
use crate::spec::{IfName, LinkArg, Topology};

/// The topology with the kernel's names for existing links.
pub(super) fn with_link_names(ctx: &Context, mut topology: Topology) -> Result<Topology> {
    let links = links::list(&mut ctx.host_netlink()?)?;
    links.iter().for_each(|link| ctx.names.learn(link));
    if links.iter().all(|link| link.other_names.is_empty()) {
        return Ok(topology);
    }
    for name in names(&mut topology) {
        *name = ctx.link_name(name)?;
    }
    Ok(topology)
}

/// All names of host links in a file.
fn names(topology: &mut Topology) -> Vec<&mut IfName> {
    let mut all = Vec::new();
    let networks = topology.networks.iter_mut();
    all.extend(networks.filter_map(|item| item.request.spec.bridge.as_mut()));
    for bridge in &mut topology.bridges {
        all.push(&mut bridge.name);
        all.extend(bridge.ports.iter_mut().map(|port| &mut port.name));
    }
    let tunnels = topology.tunnels.iter_mut();
    all.extend(tunnels.filter_map(|item| item.spec.bridge.as_mut()));
    for item in &mut topology.attachments {
        if let LinkArg::Link(link) = &mut item.link {
            all.extend([&mut link.name, &mut item.request.link.name]);
        }
    }
    all
}
