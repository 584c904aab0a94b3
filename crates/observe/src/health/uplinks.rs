//! The checks of `netpipe status` for host routes and routing rules that clash with the tenants'
//! source NAT (SNAT).
//!
//! The host sees only a tenant's address from the SNAT range, so `ip rule add from 10.1.0.0/24`
//! does not match its network; the fix is a rule for the uplink. The range can also be link-local,
//! which the user's rules for private ranges then miss.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, ResultExt as _, command, path_word};
use netpipe_context::{Context, links, tenant_snat_range};
use netpipe_plan::router::names;
use netpipe_spec::{NetworkName, NetworkSpec, subnets_overlap};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::route::policy_routing;
use netpipe_sys::route::routing_rule::RoutingRule;
use netpipe_tenants::lookup;
use netpipe_tenants::managed_network::ManagedNetworks;
use netpipe_tenants::nat::uplink_addressing;

const CHECK_NAME: &str = "uplinks";

/// The minimum prefix length at which a host route counts as conflicting with a tenant's NAT
/// address. Wider routes are ignored, because a real machine in so large a network is unlikely to
/// have exactly the tenant's address.
const MIN_CONFLICT_PREFIX_LEN: u8 = 16;

pub fn check_snat_range_route_conflicts(ctx: &Context) -> Result<Vec<Finding>> {
    let managed_networks = &lookup::read_managed_networks(ctx)?;
    if !managed_networks.nat_config().has_ipv4_tenant_uplinks() {
        return Ok(Vec::new());
    }

    let mut netlink = ctx.open_host_netlink()?;
    let rules = policy_routing::list_rules_except_tenant_exits(&mut netlink)
        .or_fail_with(|| "cannot read the routing rules".into())?;
    let host_addresses =
        Vec::from_iter(links::list_addresses(&mut netlink)?.iter().map(|address| address.ip.ip()));
    let mut findings = find_ip_rules_on_pre_nat_subnets(managed_networks, &rules, &host_addresses);
    findings.push(check_snat_range_private_and_unrouted(ctx, managed_networks)?);
    Ok(findings)
}

/// Checks that the SNAT range is private, and that no tenant's SNAT address lies inside one of the
/// host's routes. Otherwise the tenant would get the packets meant for a real machine with the same
/// address.
fn check_snat_range_private_and_unrouted(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
) -> Result<Finding> {
    let range = managed_networks.snat_range;
    let reset_command = command!(
        "rm",
        path_word(&tenant_snat_range::state_file_path(ctx)),
        "&& netpipe check --repair"
    )
    .to_string();
    let mut destinations = uplink_addressing::list_host_route_destinations(ctx)?;
    destinations.retain(|destination| destination.prefix() >= MIN_CONFLICT_PREFIX_LEN);
    let summary = format!("the host sees tenants in {}", range.subnet(IpFamily::V4));

    if !range.is_private() {
        let detail = format!("{summary}, which rules for private ranges miss");
        let fix =
            format!("match only the links `npr*` in your rules for tenants, then: {reset_command}");
        return Ok(Finding::info(CHECK_NAME, detail).with_fix(fix));
    }

    for (tenant, number) in &managed_networks.tenants {
        let address = range.tenant_address(*number, IpFamily::V4);
        if let Some(destination) =
            destinations.iter().find(|destination| destination.contains(address))
        {
            let detail = format!(
                "{summary}, so tenant `{tenant}` hides {address} of the route to {destination}"
            );
            let fix = format!(
                "choose another range, which closes the tenants' connections to external networks: \
                 {reset_command}"
            );
            return Ok(FindingCode::RouteWrong.finding(tenant, detail).with_fix(fix));
        }
    }
    Ok(Finding::ok(CHECK_NAME, summary))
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
    for (name, spec) in &managed_networks.networks {
        let Some(tenant) = &spec.tenant else {
            continue;
        };
        let Some(&number) = managed_networks.tenants.get(tenant) else {
            continue;
        };
        if !spec.has_outbound_nat() {
            continue;
        }

        for rule in rules {
            if let Some(from) = rule.from
                && does_rule_source_target_network(from, spec, host_addresses)
            {
                let traffic = TranslatedTraffic::post_snat_traffic_of_tenant(
                    managed_networks,
                    number,
                    from.is_ipv6(),
                );
                // `rule` is harmless if some rule for the same routing table matches the packets
                // after NAT.
                let is_covered =
                    rules.iter().any(|other| other.table == rule.table && traffic.matches(other));
                if !is_covered {
                    findings.push(ip_rule_missing_snat_traffic_finding(rule, from, name, &traffic));
                }
            }
        }
    }
    findings
}

fn does_rule_source_target_network(
    source: IpNetwork,
    spec: &NetworkSpec,
    host_addresses: &[IpAddr],
) -> bool {
    let overlaps_network = spec.subnets.iter().any(|subnet| subnets_overlap(*subnet, source));
    overlaps_network && !host_addresses.iter().any(|ip| source.contains(*ip))
}

/// How the host sees a tenant's packets of one IP family.
struct TranslatedTraffic {
    uplink: String,
    source: IpAddr,
    ipv6: bool,
}

impl TranslatedTraffic {
    fn post_snat_traffic_of_tenant(
        managed_networks: &ManagedNetworks,
        number: u16,
        ipv6: bool,
    ) -> Self {
        Self {
            uplink: names::host_uplink_ifname(number).as_str().to_owned(),
            source: managed_networks
                .snat_range
                .tenant_address(number, IpFamily::from_is_ipv6(ipv6)),
            ipv6,
        }
    }

    fn matches(&self, rule: &RoutingRule) -> bool {
        let matches_uplink = rule.input.as_ref() == Some(&self.uplink);
        let matches_source = rule.from.is_some_and(|from| from.contains(self.source));
        rule.ipv6 == self.ipv6 && (matches_uplink || matches_source)
    }
}

fn ip_rule_missing_snat_traffic_finding(
    rule: &RoutingRule,
    from: IpNetwork,
    name: &NetworkName,
    traffic: &TranslatedTraffic,
) -> Finding {
    let translated_ip = traffic.source;
    let detail = format!(
        "the routing rule `from {from}` misses network `{name}`, whose packets the host sees from \
             {translated_ip}"
    );

    // Suggest a rule with the same action that matches the tenant's uplink (`iif`) instead of the
    // source. A rule without a table is taken to reject packets.
    let ip = if traffic.ipv6 { "ip -6" } else { "ip" };
    let uplink = &traffic.uplink;
    let action = match rule.table {
        Some(table) => format!("table {table}"),
        None => "prohibit".into(),
    };
    let fix = format!("{ip} rule add iif {uplink} {action}");
    FindingCode::RouteWrong.finding(name, detail).with_fix(fix)
}
