//! The checks of `netpipe status` for a full conntrack table, and for tenants at their connection
//! limit.
//!
//! A tenant's router enforces its limit, and the host also rate-limits the uplink of a tenant that
//! has reached it lately. A container sees mere timeouts, so the checks read the counters. Drops
//! that happen now are a problem, and earlier ones a warning.

use crate::conntrack_usage::{
    RouterConntrackCounters, enlarge_table_hint, raise_tenant_limit_hint, table_full_message,
};
use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_spec::TenantName;
use netpipe_sys::conntrack::{self, ConntrackUsage};
use netpipe_tenants::connection_rate_limit;
use netpipe_tenants::lookup;
use netpipe_tenants::managed_network::ManagedNetworks;

const CHECK_NAME: &str = "connections";

/// Checks the conntrack table and each tenant's limit. A host without tenants gets a finding only
/// if its table is nearly full.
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
        let uplink = names::host_uplink_ifname(*number);
        let recent_limit_hit =
            RecentLimitHit::from_drop_count(drops_by_uplink.get(uplink.as_str()).copied());
        let limit = managed_networks.max_connections(tenant);
        findings.extend(check_tenant_conntrack_limit(ctx, tenant, limit, recent_limit_hit)?);
    }
    Ok(findings)
}

/// What the host's rate limit says about a tenant. It applies only to tenants that have reached their
/// connection limit in the last day.
#[derive(Clone, Copy)]
enum RecentLimitHit {
    /// The tenant has not reached its limit lately, so the rate limit has no counter for it.
    No,
    /// The tenant has reached its limit, but the rate limit has dropped nothing.
    WithoutRateDrops,
    /// The rate limit has dropped this many connections lately.
    WithRateDrops(u64),
}

impl RecentLimitHit {
    fn from_drop_count(count: Option<u64>) -> Self {
        match count {
            None => Self::No,
            Some(0) => Self::WithoutRateDrops,
            Some(count) => Self::WithRateDrops(count),
        }
    }
}

fn check_tenant_conntrack_limit(
    ctx: &Context,
    tenant: &TenantName,
    limit: u32,
    recent_limit_hit: RecentLimitHit,
) -> Result<Vec<Finding>> {
    let router = lookup::open_router_netns(ctx, tenant)?;
    let counters = router.as_ref().and_then(RouterConntrackCounters::read);
    let usage = counters.as_ref().and_then(|counters| counters.usage);
    let limit_drops = counters.map_or(0, |counters| counters.refused);

    let mut findings = Vec::new();
    if let Some(usage) = usage
        && usage.is_nearly_full()
    {
        let detail = format!("in the router of tenant `{tenant}`, {}", table_full_message(usage));
        let finding = FindingCode::ConnectionsDropped.finding(tenant, detail);
        findings.push(finding.with_fix(enlarge_table_hint(usage)));
    }

    // `limit_drops` stays above zero after the drops have ended, so it does not show whether
    // connections are being dropped now.
    let is_at_limit = usage.is_some_and(|usage| usage.entries >= limit);
    let is_rate_limited = matches!(recent_limit_hit, RecentLimitHit::WithRateDrops(_));
    let code = if is_at_limit || is_rate_limited {
        FindingCode::ConnectionsDropped
    } else {
        FindingCode::ConnectionsAtRisk
    };
    for message in describe_limit_hits(limit, limit_drops, recent_limit_hit) {
        let finding = code.finding(tenant, format!("tenant `{tenant}` {message}"));
        findings.push(finding.with_fix(raise_tenant_limit_hint(tenant.as_str())));
    }
    Ok(findings)
}

/// Returns a phrase for each sign that a tenant has reached its `limit`. `limit_drops` is the number of
/// connections that its router has dropped for that reason.
fn describe_limit_hits(
    limit: u32,
    limit_drops: u64,
    recent_limit_hit: RecentLimitHit,
) -> Vec<String> {
    let limit_text = format!("has reached its limit of {limit} connections");
    let mut messages = Vec::new();
    if limit_drops > 0 {
        messages.push(format!("{limit_text}: {limit_drops} were dropped"));
    }
    match recent_limit_hit {
        RecentLimitHit::No => {}
        RecentLimitHit::WithoutRateDrops => messages.push(format!("{limit_text} in the last day")),
        RecentLimitHit::WithRateDrops(refused) => messages.push(format!(
            "opens connections too fast for the conntrack table: {refused} were dropped lately"
        )),
    }
    messages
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
        FindingCode::ConnectionsAtRisk.finding(tenant, detail).with_fix(enlarge_table_hint(usage))
    } else {
        Finding::ok(CHECK_NAME, format!("{table}; no tenant may take more than {max_connections}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::FindingStatus;

    #[test]
    fn a_full_table_and_a_limit_that_could_fill_it_are_reported() {
        let status = |entries, limit: Option<u32>| {
            let mut managed_networks = ManagedNetworks::default();
            if let Some(limit) = limit {
                let tenant: TenantName = "acme".parse().unwrap();
                managed_networks.tenants.insert(tenant.clone(), 1);
                managed_networks.limits.insert(tenant, limit);
            }
            check_host_table_usage(ConntrackUsage { entries, size: 1000 }, &managed_networks)
                .map(|check| check.status)
        };
        assert_eq!(status(899, None), None);
        assert_eq!(status(900, None), Some(FindingStatus::Warn));
        assert_eq!(status(899, Some(500)), Some(FindingStatus::Ok));
        assert_eq!(status(0, Some(501)), Some(FindingStatus::Warn));
    }
}
