//! Checks the table of tracked connections, and the tenants' limits.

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

/// A host without tenants gets a line only if its table is full.
pub fn check_table_and_tenant_limits(ctx: &Context) -> Result<Vec<Finding>> {
    let served = lookup::read_managed_networks(ctx)?;
    let mut all = Vec::from_iter(
        conntrack::read_table_usage().and_then(|usage| check_host_table_usage(usage, &served)),
    );
    if served.tenants.is_empty() {
        return Ok(all);
    }
    let on_host = connection_rate_limit::read_drops_by_uplink()
        .or_fail_with(|| "cannot read the counters".into())?;
    for (tenant, number) in &served.tenants {
        let router = lookup::open_router_netns(ctx, tenant)?;
        let counts = router.as_ref().and_then(RouterConntrackCounters::read);
        let usage = counts.as_ref().and_then(|it| it.usage);
        if let Some(usage) = usage.filter(|usage| usage.is_nearly_full()) {
            let detail = format!(
                "in the router of tenant `{tenant}`, {}",
                table_full_message(usage)
            );
            let found = FindingCode::ConnectionsDropped.finding(tenant, detail);
            all.push(found.with_fix(enlarge_table_hint(usage)));
        }
        let limit = format!(
            "has reached its limit of {} connections",
            served.max_connections(tenant)
        );
        let open = counts.map(|it| it.refused).filter(|refused| *refused > 0);
        let open = open.map(|refused| format!("{limit}: {refused} were dropped"));
        let lately = on_host.get(names::host_uplink_ifname(*number).as_str()).map(|refused| match refused {
            0 => format!("{limit} in the last day"),
            _ => format!("opens connections too fast for the conntrack table: {refused} were dropped lately"),
        });
        // The counters outlast the drops.
        let is_full = usage.is_some_and(|it| it.entries >= served.max_connections(tenant));
        let is_now = is_full || on_host.get(names::host_uplink_ifname(*number).as_str()) > Some(&0);
        for what in open.into_iter().chain(lately) {
            let code =
                FindingCode::ConnectionsAtRisk.replaced_if(is_now, FindingCode::ConnectionsDropped);
            let found = code.finding(tenant, format!("tenant `{tenant}` {what}"));
            all.push(found.with_fix(raise_tenant_limit_hint(tenant.as_str())));
        }
    }
    Ok(all)
}

fn check_host_table_usage(
    usage: ConntrackUsage,
    managed_networks: &ManagedNetworks,
) -> Option<Finding> {
    if usage.is_nearly_full() {
        let found = FindingCode::ConnectionsDropped.finding("", table_full_message(usage));
        return Some(found.with_fix(enlarge_table_hint(usage)));
    }
    let limits = managed_networks.tenants.keys();
    let (most, tenant) = limits
        .map(|it| (managed_networks.max_connections(it), it))
        .max()?;
    let ConntrackUsage { entries, size } = usage;
    let table = format!("the conntrack table has {entries} of {size} entries");
    Some(if size > 0 && most > size / 2 {
        let detail = format!("{table}, and tenant `{tenant}` alone may take {most}");
        FindingCode::ConnectionsAtRisk
            .finding(tenant, detail)
            .with_fix(enlarge_table_hint(usage))
    } else {
        Finding::ok(
            CHECK_NAME,
            format!("{table}; no tenant may take more than {most}"),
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
            let served = ManagedNetworks {
                tenants: limit.iter().map(|_| (tenant(), 1)).collect(),
                limits: limit.iter().map(|most| (tenant(), *most)).collect(),
                ..ManagedNetworks::default()
            };
            check_host_table_usage(
                ConntrackUsage {
                    entries,
                    size: 1000,
                },
                &served,
            )
            .map(|check| check.status)
        };
        assert_eq!(status(899, None), None);
        assert_eq!(status(900, None), Some(FindingStatus::Warn));
        assert_eq!(status(899, Some(500)), Some(FindingStatus::Ok));
        assert_eq!(status(0, Some(501)), Some(FindingStatus::Warn));
    }
}
