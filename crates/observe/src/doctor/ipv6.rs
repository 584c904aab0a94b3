//! Finds the published ports that the host's IPv6 clients cannot reach. On its own networks, Docker relays those.

use std::collections::BTreeSet;

use super::Check;
use netpipe_context::{Context, links};
use netpipe_spec::listed;
use netpipe_sys::route::Route;

pub fn closed_ports(ctx: &Context) -> Option<Check> {
    let family = |ipv6| links::of_family(&mut ctx.host_netlink().ok()?, ipv6).ok();
    let (own, _) = family(true).filter(|(_, all)| all.iter().any(Route::is_default))?;
    let has_ipv4 = family(false)?.1.iter().any(Route::is_default);
    let public: ipnetwork::IpNetwork = "2000::/3".parse().ok()?;
    own.iter()
        .find(|it| !has_ipv4 || public.contains(it.ip.ip()))?;
    let mut all = ctx.registry().ok()?.attachments().ok()?.records;
    all.retain(|it| it.publish.iter().any(|port| port.serves(true)));
    all.retain(|it| it.addresses.iter().all(|own| own.is_ipv4()));
    let names = BTreeSet::from_iter(all.iter().flat_map(|it| &it.network));
    let name = *names.first()?;
    let names = listed(names.iter().map(|it| format!("`{it}`")));
    let detail = format!("IPv6 clients cannot reach the published ports in {names}");
    let fix = format!(
        "stop the network's containers, run `netpipe network add {name} --ipv6`, and start them; if Compose \
         creates the network, run `down`, set `enable_ipv6: true`, and run `up` instead. For IPv4 alone, publish at 0.0.0.0"
    );
    Some(Check::warn("IPv6", detail).fix(fix).risk())
}
