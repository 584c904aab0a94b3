//! The checks of `netpipe status` for published ports that some clients cannot reach.

use std::collections::BTreeSet;

use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, command};
use netpipe_context::{Context, links};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{PortMapping, PortProtocol, Target, join_with_commas};
use netpipe_sys::firewall::{self, IpFamily};
use netpipe_sys::route::Route;
use netpipe_sys::{addr::InterfaceAddress, listeners};
use netpipe_tenants::ports::desired::to_l4_protocol;

pub fn check_published_ports(ctx: &Context) -> Result<Vec<Finding>> {
    let records = ctx.registry()?.attachments_publishing_ports()?;
    let mut findings = Vec::new();
    if records.is_empty() {
        return Ok(findings);
    }

    let read_family = |family: IpFamily| {
        links::list_addresses_and_routes(&mut ctx.open_host_netlink()?, family == IpFamily::V6)
    };
    let (_, ipv4_routes) = read_family(IpFamily::V4)?;
    let (ipv6_addresses, ipv6_routes) = read_family(IpFamily::V6).unwrap_or_default();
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
    let has_public_ipv6 =
        host_addresses.iter().any(|address| global_unicast.contains(address.ip.ip()));
    let is_ipv6_only = !has_ipv4_route && !host_addresses.is_empty();
    // IPv6 clients are to be expected only if the host has a public IPv6 address, or cannot be
    // reached by IPv4.
    if !has_public_ipv6 && !is_ipv6_only {
        return None;
    }

    let ipv6 = true;
    records.retain(|record| record.publish.iter().any(|port| port.covers_ip_family(ipv6)));
    records.retain(|record| record.addresses.iter().all(|address| address.is_ipv4()));
    let networks = BTreeSet::from_iter(records.iter().flat_map(|record| &record.network));
    let name = *networks.first()?;
    let names = join_with_commas(networks.iter().map(|network| format!("`{network}`")));

    let detail = format!("IPv6 clients cannot reach the published ports in {names}");
    let fix = format!(
        "stop the network's containers, run `{}`, and start them; if Compose creates the network, \
         run `down`, set `enable_ipv6: true`, and run `up` instead. For IPv4 alone, publish at \
         0.0.0.0",
        command!("netpipe network add", name, "--ipv6")
    );
    Some(FindingCode::PortWithoutIpv6.finding(name, detail).with_fix(fix))
}

fn find_port_conflicts(mut records: Vec<AttachmentRecord>) -> Result<Vec<Finding>> {
    let dnat_ports = firewall::list_dnat_ports()?;
    // The runtimes of CNI and netavark bind their containers' ports themselves, which is no
    // conflict.
    let is_cni_or_netavark =
        |record: &AttachmentRecord| record.engine_network.is_some() && !record.is_docker_endpoint();
    records.retain(|record| !is_cni_or_netavark(record));

    let mut findings = Vec::new();
    for protocol in PortProtocol::ALL {
        let l4_protocol = to_l4_protocol(protocol);
        let bound_ports = listeners::list_bound_ports(l4_protocol);
        // `dnat_ports` has the protocol's number, and the first and last port of each rule.
        let has_dnat_rule = |port: u16| dnat_ports.contains(&(l4_protocol as u8, port, port));

        for record in &records {
            let target = &record.owner.target;
            for mapping in record.publish.iter().filter(|mapping| mapping.protocol == protocol) {
                if mapping.address.is_none() && has_dnat_rule(mapping.host_port) {
                    findings.push(foreign_dnat_on_port_finding(mapping, target));
                }
                findings.extend(check_port_bound_by_program(mapping, target, &bound_ports));
            }
        }
    }
    Ok(findings)
}

fn foreign_dnat_on_port_finding(mapping: &PortMapping, target: &Target) -> Finding {
    let port = mapping.host_port;
    let protocol = mapping.protocol;
    let detail = format!("another NAT rule may take port {port}/{protocol} from `{target}`");
    let fix = format!(
        "remove that rule; find it with: {}",
        command!("nft -a list ruleset | grep -w", port)
    );
    FindingCode::PortAtRisk.finding(port, detail).with_fix(fix)
}

/// Returns a finding if a program on the host has bound one of the mapping's ports, which it can do
/// while netpipe's agent is not reserving them. `bound_ports` are all bound ports of the mapping's
/// protocol.
fn check_port_bound_by_program(
    mapping: &PortMapping,
    target: &Target,
    bound_ports: &BTreeSet<u16>,
) -> Option<Finding> {
    // A port that every host of the fabric publishes has a check of its own.
    if mapping.fabric {
        return None;
    }
    // Search for the process only if some port of the mapping is bound.
    bound_ports.range(mapping.host_ports()).next()?;

    let protocol = mapping.protocol;
    let (port, process) = listeners::find_first_used_port_and_process(
        to_l4_protocol(protocol),
        mapping.address,
        mapping.host_ports(),
    )?;
    let detail =
        format!("{process} has bound port {port}/{protocol}, so `{target}` cannot start again");
    let fix = "give one of them another port";
    Some(FindingCode::PortAtRisk.finding(port, detail).with_fix(fix))
}
