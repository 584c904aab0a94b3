//! Checks the table of tracked connections, and the tenants' limits.

use super::Check;
use crate::connections::{Counts, enlarge, full, raise_limit};
use netpipe_context::Context;
use netpipe_sys::conntrack::{self, Usage};
use netpipe_tenants::lookup;
use netpipe_tenants::served::Networks;

const NAME: &str = "connections";

/// A host without tenants gets a line only if its table is full.
pub fn examine(ctx: &Context, has_store: bool) -> Vec<Check> {
    let served = has_store.then(|| lookup::networks(ctx).ok()).flatten();
    let served = served.unwrap_or_default();
    let mut all = Vec::from_iter(conntrack::usage().and_then(|usage| host(usage, &served)));
    for tenant in served.tenants.keys() {
        let router = lookup::open_router(ctx, tenant).ok().flatten();
        let Some(counts) = router.as_ref().and_then(Counts::of) else {
            continue;
        };
        if let Some(usage) = counts.usage.filter(|usage| usage.is_full()) {
            let detail = format!("in the router of tenant `{tenant}`, {}", full(usage));
            all.push(Check::warn(NAME, detail).fix(enlarge(usage)));
        }
        if counts.refused > 0 {
            let (most, refused) = (served.max_connections(tenant), counts.refused);
            let detail = format!(
                "tenant `{tenant}` has reached its limit of {most} connections, or opens them too fast: {refused} were dropped"
            );
            all.push(Check::warn(NAME, detail).fix(raise_limit(tenant.as_str())));
        }
    }
    all
}

fn host(usage: Usage, served: &Networks) -> Option<Check> {
    if usage.is_full() {
        return Some(Check::warn(NAME, full(usage)).fix(enlarge(usage)));
    }
    let limits = served.tenants.keys();
    let (most, tenant) = limits.map(|it| (served.max_connections(it), it)).max()?;
    let Usage { entries, size } = usage;
    let table = format!("the conntrack table has {entries} of {size} entries");
    Some(if size > 0 && most > size / 2 {
        let detail = format!("{table}, and tenant `{tenant}` alone may take {most}");
        Check::warn(NAME, detail).fix(enlarge(usage))
    } else {
        Check::ok(
            NAME,
            format!("{table}; no tenant may take more than {most}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Status;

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
