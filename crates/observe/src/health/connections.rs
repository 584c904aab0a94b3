//! Checks the table of tracked connections, and the tenants' limits.

use crate::connections::{Counts, enlarge, full, raise_limit};
use crate::finding::{Code, Finding};
use netpipe_base::{Context as _, Result};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_sys::conntrack::{self, Usage};
use netpipe_tenants::lookup;
use netpipe_tenants::rate;
use netpipe_tenants::served::Networks;

const NAME: &str = "connections";

/// A host without tenants gets a line only if its table is full.
pub fn examine(ctx: &Context) -> Result<Vec<Finding>> {
    let served = lookup::networks(ctx)?;
    let mut all = Vec::from_iter(conntrack::usage().and_then(|usage| host(usage, &served)));
    if served.tenants.is_empty() {
        return Ok(all);
    }
    let on_host = rate::refused().or_failed(|| "cannot read the counters".into())?;
    for (tenant, number) in &served.tenants {
        let router = lookup::open_router(ctx, tenant)?;
        let counts = router.as_ref().and_then(Counts::of);
        let usage = counts.as_ref().and_then(|it| it.usage);
        if let Some(usage) = usage.filter(|usage| usage.is_full()) {
            let detail = format!("in the router of tenant `{tenant}`, {}", full(usage));
            let found = Code::ConnectionsDropped.about(tenant, detail);
            all.push(found.fix(enlarge(usage)));
        }
        let limit = format!(
            "has reached its limit of {} connections",
            served.max_connections(tenant)
        );
        let open = counts.map(|it| it.refused).filter(|refused| *refused > 0);
        let open = open.map(|refused| format!("{limit}: {refused} were dropped"));
        let lately = on_host.get(names::uplink(*number).as_str()).map(|refused| match refused {
            0 => format!("{limit} in the last day"),
            _ => format!("opens connections too fast for the conntrack table: {refused} were dropped lately"),
        });
        // The counters outlast the drops.
        let is_full = usage.is_some_and(|it| it.entries >= served.max_connections(tenant));
        let is_now = is_full || on_host.get(names::uplink(*number).as_str()) > Some(&0);
        for what in open.into_iter().chain(lately) {
            let code = Code::ConnectionsAtRisk.or_if(is_now, Code::ConnectionsDropped);
            let found = code.about(tenant, format!("tenant `{tenant}` {what}"));
            all.push(found.fix(raise_limit(tenant.as_str())));
        }
    }
    Ok(all)
}

fn host(usage: Usage, served: &Networks) -> Option<Finding> {
    if usage.is_full() {
        let found = Code::ConnectionsDropped.about("", full(usage));
        return Some(found.fix(enlarge(usage)));
    }
    let limits = served.tenants.keys();
    let (most, tenant) = limits.map(|it| (served.max_connections(it), it)).max()?;
    let Usage { entries, size } = usage;
    let table = format!("the conntrack table has {entries} of {size} entries");
    Some(if size > 0 && most > size / 2 {
        let detail = format!("{table}, and tenant `{tenant}` alone may take {most}");
        Code::ConnectionsAtRisk
            .about(tenant, detail)
            .fix(enlarge(usage))
    } else {
        Finding::ok(
            NAME,
            format!("{table}; no tenant may take more than {most}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Status;

    #[test]
    fn a_full_table_and_a_limit_that_could_fill_it_are_warnings() {
        let status = |entries, limit: Option<u32>| {
            let tenant = || "acme".parse().unwrap();
            let served = Networks {
                tenants: limit.iter().map(|_| (tenant(), 1)).collect(),
                limits: limit.iter().map(|most| (tenant(), *most)).collect(),
                ..Networks::default()
            };
            host(
                Usage {
                    entries,
                    size: 1000,
                },
                &served,
            )
            .map(|check| check.status)
        };
        assert_eq!(status(899, None), None);
        assert_eq!(status(900, None), Some(Status::Warn));
        assert_eq!(status(899, Some(500)), Some(Status::Ok));
        assert_eq!(status(0, Some(501)), Some(Status::Warn));
    }
}
