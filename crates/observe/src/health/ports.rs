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

/// Finds published ports that IPv6 clients cannot reach, because the container has only IPv4. Users
/// may not expect this, because Docker proxies IPv6 clients on its own networks. `host_addresses`
/// are the host's IPv6 addresses, and `has_ipv4_route` says whether the host has an IPv4 default
/// route.
fn find_ports_of_ipv4_only_containers(
    host_addresses: &[InterfaceAddress],
    has_ipv4_route: bool,
    mut records: Vec<AttachmentRecord>,
) -> Option<Finding> {
    let global_unicast: ipnetwork::IpNetwork = "2000::/3".parse().ok()?;
    let has_public_ipv6 = host_addresses
        .iter()
        .any(|address| global_unicast.contains(address.ip.ip()));
    let is_ipv6_only = !has_ipv4_route && !host_addresses.is_empty();
    if !has_public_ipv6 && !is_ipv6_only {
        return None;
    }

    // Keep the attachments that publish a port for IPv6 but have only IPv4 addresses.
    records.retain(|record| {
        record
            .publish
            .iter()
            .any(|port| port.covers_ip_family(true))
    });
    records.retain(|record| record.addresses.iter().all(|address| address.is_ipv4()));
    let names = BTreeSet::from_iter(records.iter().flat_map(|record| &record.network));
    let name = *names.first()?;
    let names = join_with_commas(names.iter().map(|name| format!("`{name}`")));

    let detail = format!("IPv6 clients cannot reach the published ports in {names}");
    let fix = format!(
        "stop the network's containers, run `netpipe network add {name} --ipv6`, and start \
         them; if Compose creates the network, run `down`, set `enable_ipv6: true`, and run \
         `up` instead. For IPv4 alone, publish at 0.0.0.0"
    );
    Some(
        FindingCode::PortWithoutIpv6
            .finding(name, detail)
            .with_fix(fix),
    )
}

pub fn check_port_conflicts_and_default_route(ctx: &Context) -> Result<Vec<Finding>> {
    let records = ctx.registry()?.attachments_publishing_ports()?;
    let mut findings = Vec::new();
    if records.is_empty() {
        return Ok(findings);
    }

    let read_family = |ipv6| links::list_addresses_and_routes(&mut ctx.open_host_netlink()?, ipv6);
    let (_, ipv4_routes) = read_family(false)?;
    let (ipv6_addresses, ipv6_routes) = read_family(true).unwrap_or_default();
    let has_ipv4_route = ipv4_routes.iter().any(Route::is_default);
    if ipv6_routes.iter().any(Route::is_default) {
        findings.extend(find_ports_of_ipv4_only_containers(
            &ipv6_addresses,
            has_ipv4_route,
            records.clone(),
        ));
    } else if !has_ipv4_route {
        let detail =
            "the host has no default route, so only nearby clients reach its published ports";
        let fix = "ip route add default via GATEWAY";
        findings.push(FindingCode::PortAtRisk.finding("", detail).with_fix(fix));
    }

    findings.extend(find_port_conflicts(records)?);
    Ok(findings)
}

/// Finds published ports that another NAT rule or a program of the host also uses.
fn find_port_conflicts(mut records: Vec<AttachmentRecord>) -> Result<Vec<Finding>> {
    let dnat_ports = firewall::list_dnat_ports()?;
    // Look for programs that bound a published port while no agent was reserving it. Skip CNI and
    // netavark attachments, because their runtimes bind the ports themselves.
    records.retain(|record| record.engine_network.is_none() || record.is_docker_endpoint());

    let mut findings = Vec::new();
    for protocol in PortProtocol::ALL {
        let l4_protocol = to_l4_protocol(protocol);
        let bound_ports = listeners::list_bound_ports(l4_protocol);
        let mappings = records
            .iter()
            .flat_map(|record| std::iter::repeat(record).zip(&record.publish))
            .filter(|(_, mapping)| mapping.protocol == protocol);

        for (record, mapping) in mappings {
            let port = mapping.host_port;
            let target = &record.owner.target;
            let is_translated = dnat_ports.contains(&(l4_protocol as u8, port, port));
            if mapping.address.is_none() && is_translated {
                let detail =
                    format!("another NAT rule may take port {port}/{protocol} from `{target}`");
                let fix =
                    format!("remove that rule; find it with: nft -a list ruleset | grep -w {port}");
                findings.push(FindingCode::PortAtRisk.finding(port, detail).with_fix(fix));
            }

            if !mapping.fabric
                && bound_ports.range(mapping.host_ports()).next().is_some()
                && let Some((port, process)) = listeners::find_first_used_port_and_process(
                    l4_protocol,
                    mapping.address,
                    mapping.host_ports(),
                )
            {
                let detail = format!(
                    "{process} has bound port {port}/{protocol}, so `{target}` cannot start again"
                );
                let fix = "give one of them another port";
                findings.push(FindingCode::PortAtRisk.finding(port, detail).with_fix(fix));
            }
        }
    }
    Ok(findings)
}
