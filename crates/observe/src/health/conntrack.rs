//! Checks the usage of the conntrack table, and the tenants' connection limits.

use crate::conntrack_usage::{
    RouterConntrackCounters, enlarge_table_hint, raise_tenant_limit_hint, table_full_message,
};
use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_sys::conntrack::{self, ConntrackUsage};
use netpipe_tenants::connection_rate_limit;
use netpipe_tenants::lookup;
use netpipe_tenants::managed_network::ManagedNetworks;

const CHECK_NAME: &str = "connections";

/// Checks the conntrack table and each tenant's limit. A host without tenants gets a finding only
/// if its table is full.
pub fn check_table_and_tenant_limits(ctx: &Context) -> Result<Vec<Finding>> {
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let mut findings = Vec::from_iter(
        conntrack::read_table_usage()
            .and_then(|usage| check_host_table_usage(usage, &managed_networks)),
    );
    if managed_networks.tenants.is_empty() {
        return Ok(findings);
    }

    let drops_by_uplink = connection_rate_limit::read_drops_by_uplink()
        .or_fail_with(|| "cannot read the counters".into())?;
    for (tenant, number) in &managed_networks.tenants {
        // Check the conntrack table of the tenant's router.
        let router = lookup::open_router_netns(ctx, tenant)?;
        let counters = router.as_ref().and_then(RouterConntrackCounters::read);
        let usage = counters.as_ref().and_then(|counters| counters.usage);
        if let Some(usage) = usage.filter(|usage| usage.is_nearly_full()) {
            let detail = format!(
                "in the router of tenant `{tenant}`, {}",
                table_full_message(usage)
            );
            let finding = FindingCode::ConnectionsDropped.finding(tenant, detail);
            findings.push(finding.with_fix(enlarge_table_hint(usage)));
        }

        // Check the tenant's limits on the number and the rate of connections.
        let limit = managed_networks.max_connections(tenant);
        let limit_drops = counters.map_or(0, |counters| counters.refused);
        let rate_drops = drops_by_uplink
            .get(names::host_uplink_ifname(*number).as_str())
            .copied();

        // The drop counters stay above zero after the drops have ended, so check separately whether
        // connections are being dropped now.
        let is_full = usage.is_some_and(|usage| usage.entries >= limit);
        let is_dropping = is_full || rate_drops.is_some_and(|count| count > 0);
        let code = FindingCode::ConnectionsAtRisk
            .replaced_if(is_dropping, FindingCode::ConnectionsDropped);

        let limit_text = format!("has reached its limit of {limit} connections");
        let mut messages = Vec::new();
        if limit_drops > 0 {
            messages.push(format!("{limit_text}: {limit_drops} were dropped"));
        }
        match rate_drops {
            None => {}
            Some(0) => messages.push(format!("{limit_text} in the last day")),
            Some(refused) => messages.push(format!(
                "opens connections too fast for the conntrack table: {refused} were dropped \
                         lately"
            )),
        }
        for message in messages {
            let finding = code.finding(tenant, format!("tenant `{tenant}` {message}"));
            findings.push(finding.with_fix(raise_tenant_limit_hint(tenant.as_str())));
        }
    }
    Ok(findings)
}

/// Checks whether the host's conntrack table is nearly full, or one tenant's limit exceeds half of
/// the table. Returns `None` if the table has room and there is no tenant.
fn check_host_table_usage(
    usage: ConntrackUsage,
    managed_networks: &ManagedNetworks,
) -> Option<Finding> {
    if usage.is_nearly_full() {
        let finding = FindingCode::ConnectionsDropped.finding("", table_full_message(usage));
        return Some(finding.with_fix(enlarge_table_hint(usage)));
    }

    let (max_connections, tenant) = managed_networks
        .tenants
        .keys()
        .map(|tenant| (managed_networks.max_connections(tenant), tenant))
        .max()?;
    let ConntrackUsage { entries, size } = usage;
    let table = format!("the conntrack table has {entries} of {size} entries");
    Some(if size > 0 && max_connections > size / 2 {
        let detail = format!("{table}, and tenant `{tenant}` alone may take {max_connections}");
        FindingCode::ConnectionsAtRisk
            .finding(tenant, detail)
            .with_fix(enlarge_table_hint(usage))
    } else {
        Finding::ok(
            CHECK_NAME,
            format!("{table}; no tenant may take more than {max_connections}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::FindingStatus;

    #[test]
    fn a_full_table_and_a_limit_that_could_fill_it_are_warnings() {
        let status = |entries, limit: Option<u32>| {
            let tenant = || "acme".parse().unwrap();
            let managed_networks = ManagedNetworks {
                tenants: limit.iter().map(|_| (tenant(), 1)).collect(),
                limits: limit
                    .iter()
                    .map(|max_connections| (tenant(), *max_connections))
                    .collect(),
                ..ManagedNetworks::default()
            };
            check_host_table_usage(
                ConntrackUsage {
                    entries,
                    size: 1000,
                },
                &managed_networks,
            )
            .map(|check| check.status)
        };
        assert_eq!(status(899, None), None);
        assert_eq!(status(900, None), Some(FindingStatus::Warn));
        assert_eq!(status(899, Some(500)), Some(FindingStatus::Ok));
        assert_eq!(status(0, Some(501)), Some(FindingStatus::Warn));
    }
}
