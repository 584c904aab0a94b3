//! Checks the fabric as `netpipe fabric status` does. Its faults are warnings, because this host still works.

use super::{Check, Status};
use crate::fabric::{self, Fault};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::shown;
use netpipe_tenants::{access, reused};

const NAME: &str = "fabric";
const STATUS: &str = "netpipe fabric status";

/// `reopen` gives a context with the latest membership.
pub fn examine(ctx: &Context, has_store: bool, reopen: impl Fn() -> Result<Context>) -> Vec<Check> {
    let Some(own) = &ctx.membership else {
        return Vec::new();
    };
    if !has_store {
        let detail = "the other hosts are not checked without the store";
        return vec![Check::warn(NAME, detail).fix(STATUS)];
    }
    let mut checks = match fabric::settled_status(ctx, own, reopen) {
        Ok(status) => of_status(status),
        Err(error) => return vec![Check::of_error(NAME, Status::Warn, &error)],
    };
    for host in access::admit::older_hosts(ctx).unwrap_or_default() {
        let detail = format!(
            "host `{}` runs an earlier release of netpipe, which ignores access lists",
            shown(&host)
        );
        checks.push(Check::warn(NAME, detail).fix("upgrade netpipe on that host"));
    }
    let blocks = reused::list(ctx).unwrap_or_default().into_iter();
    checks.extend(blocks.map(|it| Check::warn(NAME, it).fix("on that host: netpipe doctor")));
    checks
}

fn of_status(status: fabric::Status) -> Vec<Check> {
    if status.faults.is_empty() {
        let detail = match status.hosts.len() {
            1 => format!("only this host, over {}", status.transport),
            count => format!(
                "packets pass to all {count} hosts, over {}",
                status.transport
            ),
        };
        return vec![Check::ok(NAME, detail).essential()];
    }
    let check = |Fault { host, what, hint }| {
        let detail = format!("host `{}`: {what}", shown(&host));
        Check::warn(NAME, detail).fix(hint)
    };
    status.faults.into_iter().map(check).collect()
}
