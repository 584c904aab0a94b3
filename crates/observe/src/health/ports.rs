//! Finds the published ports that some clients cannot reach.

use std::collections::BTreeSet;

use crate::finding::{Finding, FindingCode};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{PortProtocol, join_with_commas};
use netpipe_sys::route::Route;
use netpipe_sys::{addr::InterfaceAddress, firewall, listeners};
use netpipe_tenants::ports::desired::to_l4_protocol;

/// On its own networks, Docker relays IPv6 clients to a container without IPv6.
fn find_ports_of_ipv4_only_containers(
    own: &[InterfaceAddress],
    has_ipv4: bool,
    mut all: Vec<AttachmentRecord>,
) -> Option<Finding> {
    let public: ipnetwork::IpNetwork = "2000::/3".parse().ok()?;
    own.iter()
        .find(|it| !has_ipv4 || public.contains(it.ip.ip()))?;
    all.retain(|it| it.publish.iter().any(|port| port.covers_ip_family(true)));
    all.retain(|it| it.addresses.iter().all(|own| own.is_ipv4()));
    let names = BTreeSet::from_iter(all.iter().flat_map(|it| &it.network));
    let name = *names.first()?;
    let names = join_with_commas(names.iter().map(|it| format!("`{it}`")));
    let detail = format!("IPv6 clients cannot reach the published ports in {names}");
    let fix = format!(
        "stop the network's containers, run `netpipe network add {name} --ipv6`, and start them; if Compose \
         creates the network, run `down`, set `enable_ipv6: true`, and run `up` instead. For IPv4 alone, publish at 0.0.0.0"
    );
    Some(
        FindingCode::PortWithoutIpv6
            .finding(name, detail)
            .with_fix(fix),
    )
}

pub fn check_port_conflicts_and_default_route(ctx: &Context) -> Result<Vec<Finding>> {
    let mut all = ctx.registry()?.attachments_publishing_ports()?;
    let mut found = Vec::new();
    if all.is_empty() {
        return Ok(found);
    }
    let family = |ipv6| links::list_addresses_and_routes(&mut ctx.open_host_netlink()?, ipv6);
    let (_, ipv4) = family(false)?;
    let (own, ipv6) = family(true).unwrap_or_default();
    let has_ipv4 = ipv4.iter().any(Route::is_default);
    if ipv6.iter().any(Route::is_default) {
        found.extend(find_ports_of_ipv4_only_containers(
            &own,
            has_ipv4,
            all.clone(),
        ));
    } else if !has_ipv4 {
        let detail =
            "the host has no default route, so only nearby clients reach its published ports";
        let fix = "ip route add default via GATEWAY";
        found.push(FindingCode::PortAtRisk.finding("", detail).with_fix(fix));
    }
    let translated = firewall::list_dnat_ports()?;
    // A program may have taken a port while no agent had bound it. The runtimes of plugins bind their own.
    all.retain(|it| it.engine_network.is_none() || it.is_docker_endpoint());
    for by in PortProtocol::ALL {
        let taken = listeners::list_bound_ports(to_l4_protocol(by));
        for (record, one) in all
            .iter()
            .flat_map(|it| std::iter::repeat(it).zip(&it.publish))
        {
            let port = one.host;
            let target = &record.owner.target;
            let is_translated = translated.contains(&(to_l4_protocol(by) as u8, port, port));
            if one.protocol == by && one.address.is_none() && is_translated {
                let detail = format!("another NAT rule may take port {port}/{by} from `{target}`");
                let fix =
                    format!("remove that rule; find it with: nft -a list ruleset | grep -w {port}");
                found.push(FindingCode::PortAtRisk.finding(port, detail).with_fix(fix));
            }
            if one.protocol == by
                && !one.fabric
                && taken.range(one.host_ports()).next().is_some()
                && let Some((port, holder)) = listeners::find_first_used_port_and_process(
                    to_l4_protocol(by),
                    one.address,
                    one.host_ports(),
                )
            {
                let detail = format!(
                    "{holder} has bound port {port}/{by}, so `{target}` cannot start again"
                );
                let fix = "give one of them another port";
                found.push(FindingCode::PortAtRisk.finding(port, detail).with_fix(fix));
            }
        }
    }
    Ok(found)
}
