//! Checks the addresses under which the host sees its tenants, against the host's routes and routing rules.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links, tenant_snat_range};
use netpipe_plan::router::names;
use netpipe_spec::subnets_overlap;
use netpipe_sys::route::policy_routing;
use netpipe_sys::route::routing_rule::RoutingRule;
use netpipe_tenants::lookup;
use netpipe_tenants::managed_network::ManagedNetworks;
use netpipe_tenants::nat::uplink_addressing;

const CHECK_NAME: &str = "uplinks";

/// A route to a wider range than this is unlikely to have a machine at a tenant's address.
const MIN_CONFLICT_PREFIX_LEN: u8 = 16;

pub fn check_snat_range_route_conflicts(ctx: &Context) -> Result<Vec<Finding>> {
    let served = &lookup::read_managed_networks(ctx)?;
    if !served.nat_config().has_ipv4_tenant_uplinks() {
        return Ok(Vec::new());
    }
    let range = served.uplinks;
    let mut host = ctx.open_host_netlink()?;
    let rules = policy_routing::list_rules_except_tenant_exits(&mut host)
        .or_fail_with(|| "cannot read the routing rules".into())?;
    let own = Vec::from_iter(
        links::list_addresses(&mut host)?
            .iter()
            .map(|it| it.ip.ip()),
    );
    let mut all = find_ip_rules_on_pre_nat_subnets(served, &rules, &own);
    let again = format!(
        "rm {} && netpipe check --repair",
        tenant_snat_range::state_file_path(ctx).display()
    );
    let mut routed = uplink_addressing::list_host_route_destinations(ctx)?;
    routed.retain(|to| range.is_private() && to.prefix() >= MIN_CONFLICT_PREFIX_LEN);
    let hidden = served.tenants.iter().find_map(|(tenant, number)| {
        let address = range.tenant_address(*number, false);
        Some((
            tenant,
            address,
            routed.iter().find(|to| to.contains(address))?,
        ))
    });
    let seen = format!("the host sees tenants in {}", range.subnet(false));
    all.push(match hidden {
        Some((tenant, address, to)) => {
            let detail =
                format!("{seen}, so tenant `{tenant}` hides {address} of the route to {to}");
            let fix = format!(
                "choose another range, which closes the tenants' connections to external networks: \
                 {again}"
            );
            FindingCode::RouteWrong
                .finding(tenant, detail)
                .with_fix(fix)
        }
        None if range.is_private() => Finding::ok(CHECK_NAME, seen),
        None => {
            let detail = format!("{seen}, which rules for private ranges miss");
            let fix =
                format!("match only the links `npr*` in your rules for tenants, then: {again}");
            Finding::info(CHECK_NAME, detail).with_fix(fix)
        }
    });
    Ok(all)
}

/// The routing rules that name a tenant's subnet as the source, which the host never sees. A rule that covers one of
/// the host's `own` addresses is meant for the host.
fn find_ip_rules_on_pre_nat_subnets(
    managed_networks: &ManagedNetworks,
    rules: &[RoutingRule],
    own: &[IpAddr],
) -> Vec<Finding> {
    let mut all = Vec::new();
    for (name, spec) in managed_networks
        .networks
        .iter()
        .filter(|(_, it)| it.has_outbound_nat())
    {
        let Some(&number) = spec
            .tenant
            .as_ref()
            .and_then(|it| managed_networks.tenants.get(it))
        else {
            continue;
        };
        for rule in rules {
            let is_meant = |from: &IpNetwork| {
                spec.subnets
                    .iter()
                    .any(|subnet| subnets_overlap(*subnet, *from))
                    && !own.iter().any(|ip| from.contains(*ip))
            };
            let Some(from) = rule.from.filter(is_meant) else {
                continue;
            };
            let uplink = names::host_uplink_ifname(number);
            let ipv6 = from.is_ipv6();
            let seen = managed_networks.uplinks.tenant_address(number, ipv6);
            let applies = |other: &RoutingRule| {
                (other.ipv6, other.table) == (ipv6, rule.table)
                    && (other.input.as_deref() == Some(uplink.as_str())
                        || other.from.is_some_and(|from| from.contains(seen)))
            };
            if !rules.iter().any(applies) {
                let detail = format!(
                    "the routing rule `from {from}` misses network `{name}`, whose packets the host sees from {seen}"
                );
                let ip = if ipv6 { "ip -6" } else { "ip" };
                let action = rule
                    .table
                    .map_or("prohibit".into(), |it| format!("table {it}"));
                let fix = format!("{ip} rule add iif {uplink} {action}");
                all.push(FindingCode::RouteWrong.finding(name, detail).with_fix(fix));
            }
        }
    }
    all
}
