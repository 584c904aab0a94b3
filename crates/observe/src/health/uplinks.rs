//! Checks the host's routes and routing rules against the tenants' source NAT (SNAT) addresses.
//!
//! A tenant's router translates outbound traffic to one address from the SNAT range, and sends the
//! traffic to the host through a veth pair, the uplink.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links, tenant_snat_range};
use netpipe_plan::router::names;
use netpipe_spec::subnets_overlap;
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::route::policy_routing;
use netpipe_sys::route::routing_rule::RoutingRule;
use netpipe_tenants::lookup;
use netpipe_tenants::managed_network::ManagedNetworks;
use netpipe_tenants::nat::uplink_addressing;

const CHECK_NAME: &str = "uplinks";

/// The minimum prefix length at which a host route counts as conflicting with a tenant's NAT
/// address. Wider routes are ignored, because a real machine is unlikely to use exactly that
/// address.
const MIN_CONFLICT_PREFIX_LEN: u8 = 16;

/// Finds `ip rule` entries that fail to match a tenant's traffic because NAT has changed its source
/// address. Also finds host routes that overlap a tenant's SNAT address.
pub fn check_snat_range_route_conflicts(ctx: &Context) -> Result<Vec<Finding>> {
    let managed_networks = &lookup::read_managed_networks(ctx)?;
    if !managed_networks.nat_config().has_ipv4_tenant_uplinks() {
        return Ok(Vec::new());
    }

    let range = managed_networks.snat_range;
    let mut netlink = ctx.open_host_netlink()?;
    let rules = policy_routing::list_rules_except_tenant_exits(&mut netlink)
        .or_fail_with(|| "cannot read the routing rules".into())?;
    let host_addresses = Vec::from_iter(
        links::list_addresses(&mut netlink)?
            .iter()
            .map(|address| address.ip.ip()),
    );
    let mut findings = find_ip_rules_on_pre_nat_subnets(managed_networks, &rules, &host_addresses);

    let reset_command = format!(
        "rm {} && netpipe check --repair",
        tenant_snat_range::state_file_path(ctx).display()
    );
    // Find the first tenant whose SNAT address lies inside one of the host's routes.
    let mut destinations = uplink_addressing::list_host_route_destinations(ctx)?;
    destinations.retain(|destination| {
        range.is_private() && destination.prefix() >= MIN_CONFLICT_PREFIX_LEN
    });
    let route_conflict = managed_networks
        .tenants
        .iter()
        .find_map(|(tenant, number)| {
            let address = range.tenant_address(*number, IpFamily::V4);
            let destination = destinations
                .iter()
                .find(|destination| destination.contains(address))?;
            Some((tenant, address, destination))
        });

    let summary = format!("the host sees tenants in {}", range.subnet(IpFamily::V4));
    findings.push(match route_conflict {
        Some((tenant, address, destination)) => {
            let detail = format!(
                "{summary}, so tenant `{tenant}` hides {address} of the route to {destination}"
            );
            let fix = format!(
                "choose another range, which closes the tenants' connections to external networks: \
                 {reset_command}"
            );
            FindingCode::RouteWrong
                .finding(tenant, detail)
                .with_fix(fix)
        }
        None if range.is_private() => Finding::ok(CHECK_NAME, summary),
        None => {
            let detail = format!("{summary}, which rules for private ranges miss");
            let fix = format!(
                "match only the links `npr*` in your rules for tenants, then: {reset_command}"
            );
            Finding::info(CHECK_NAME, detail).with_fix(fix)
        }
    });
    Ok(findings)
}

/// Finds routing rules that match a tenant's subnet as the source. Such a rule has no effect,
/// because the host sees the tenant's packets only after NAT. Rules that cover one of
/// `host_addresses` are meant for the host, and are ignored.
fn find_ip_rules_on_pre_nat_subnets(
    managed_networks: &ManagedNetworks,
    rules: &[RoutingRule],
    host_addresses: &[IpAddr],
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, spec) in managed_networks
        .networks
        .iter()
        .filter(|(_, spec)| spec.has_outbound_nat())
    {
        let Some(&number) = spec
            .tenant
            .as_ref()
            .and_then(|tenant| managed_networks.tenants.get(tenant))
        else {
            continue;
        };

        for rule in rules {
            let targets_network = |from: &IpNetwork| {
                spec.subnets
                    .iter()
                    .any(|subnet| subnets_overlap(*subnet, *from))
                    && !host_addresses.iter().any(|ip| from.contains(*ip))
            };
            let Some(from) = rule.from.filter(targets_network) else {
                continue;
            };

            // The rule is harmless if another rule sends the tenant's translated packets to the
            // same table.
            let uplink = names::host_uplink_ifname(number);
            let ipv6 = from.is_ipv6();
            let translated_ip = managed_networks
                .snat_range
                .tenant_address(number, IpFamily::from_is_ipv6(ipv6));
            let covers_tenant = |other: &RoutingRule| {
                let has_same_table = other.ipv6 == ipv6 && other.table == rule.table;
                let matches_uplink = other.input.as_deref() == Some(uplink.as_str());
                let matches_source = other.from.is_some_and(|from| from.contains(translated_ip));
                has_same_table && (matches_uplink || matches_source)
            };
            if !rules.iter().any(covers_tenant) {
                let detail = format!(
                    "the routing rule `from {from}` misses network `{name}`, whose packets the \
                     host sees from {translated_ip}"
                );
                let ip = if ipv6 { "ip -6" } else { "ip" };
                let action = rule
                    .table
                    .map_or("prohibit".into(), |table| format!("table {table}"));
                let fix = format!("{ip} rule add iif {uplink} {action}");
                findings.push(FindingCode::RouteWrong.finding(name, detail).with_fix(fix));
            }
        }
    }
    findings
}
