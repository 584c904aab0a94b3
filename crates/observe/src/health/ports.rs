//! Finds the published ports that some clients cannot reach.

use std::collections::BTreeSet;

use crate::finding::{Code, Finding};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Protocol, listed};
use netpipe_sys::listeners;
use netpipe_sys::route::Route;
use netpipe_tenants::ports::wanted::transport;

/// On its own networks, Docker relays IPv6 clients to a container without IPv6.
fn closed_to_ipv6(ctx: &Context, mut all: Vec<AttachmentRecord>) -> Option<Finding> {
    let family = |ipv6| links::of_family(&mut ctx.host_netlink().ok()?, ipv6).ok();
    let (own, _) = family(true).filter(|(_, all)| all.iter().any(Route::is_default))?;
    let has_ipv4 = family(false)?.1.iter().any(Route::is_default);
    let public: ipnetwork::IpNetwork = "2000::/3".parse().ok()?;
    own.iter()
        .find(|it| !has_ipv4 || public.contains(it.ip.ip()))?;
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
    Some(Code::PortWithoutIpv6.about(name, detail).fix(fix))
}

pub fn examine(ctx: &Context) -> Result<Vec<Finding>> {
    let mut all = ctx.registry()?.published()?;
    let mut found = Vec::from_iter(closed_to_ipv6(ctx, all.clone()));
    // A program may have taken a port while no agent had bound it. The runtimes of plugins bind their own.
    all.retain(|it| it.engine_network.is_none() || it.is_dockers());
    for by in Protocol::ALL {
        let taken = listeners::get_ports(transport(by));
        for (record, one) in all
            .iter()
            .flat_map(|it| std::iter::repeat(it).zip(&it.publish))
        {
            if one.protocol == by
                && !one.fabric
                && taken.range(one.host_ports()).next().is_some()
                && let Some((port, holder)) =
                    listeners::holder(transport(by), one.address, one.host_ports())
            {
                let detail = format!(
                    "{holder} has bound port {port}/{by}, so `{}` cannot start again",
                    record.owner.target
                );
                let fix = "give one of them another port";
                found.push(Code::PortAtRisk.about(port, detail).fix(fix));
            }
        }
    }
    Ok(found)
}
