//! Docker networks that lead to a served network, whose gateway is netpipe's.

use ipnetwork::IpNetwork;

use super::options::Wanted;
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::ipam::network;
use crate::spec::{LinkArg, NetworkName, NetworkSpec};

/// The served network that is this link.
pub(super) fn of(ctx: &Context, link: &LinkArg) -> Result<Option<(NetworkName, NetworkSpec)>> {
    let LinkArg::Network(name) = link else {
        return Ok(None);
    };
    let spec = network::find(ctx, name)?.filter(NetworkSpec::is_served);
    Ok(spec.map(|spec| (name.clone(), spec)))
}

/// Refuses a new network of Docker's that contradicts the served one. `gateways` are the user's.
pub(super) fn check(
    (name, spec): &(NetworkName, NetworkSpec),
    wanted: &Wanted,
    gateways: &[IpNetwork],
) -> Result<()> {
    if wanted.internal && spec.has_way_out() {
        return Err(Error::usage(format!("network `{name}` has a way out"))
            .hint("leave --internal out, or use a network that was added with it"));
    }
    match gateways.iter().find(|it| !spec.gateways.contains(&it.ip())) {
        None => Ok(()),
        Some(other) => {
            let why = format!("{} is not the gateway of network `{name}`", other.ip());
            Err(Error::usage(why).hint("leave --gateway out"))
        }
    }
}
