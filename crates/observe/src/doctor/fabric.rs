//! The findings about a fabric. Its faults are warnings of `doctor`, because this host still works.

use super::{Check, Status};
use crate::fabric::{self, Fault};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::shown;
use netpipe_tenants::{access, reused};

const NAME: &str = "fabric";

/// The hosts that do not enforce access lists, or keep addresses from being used again.
pub fn guards(ctx: &Context) -> Vec<Check> {
    let mut checks = Vec::new();
    if ctx.membership.is_none() {
        return checks;
    }
    for host in access::admit::older_hosts(ctx).unwrap_or_default() {
        let detail = format!(
            "host `{}` runs an earlier release of netpipe, which ignores access lists",
            shown(&host)
        );
        checks.push(Check::warn(NAME, detail).fix("upgrade netpipe on that host"));
    }
    let blocks = reused::list(ctx).unwrap_or_default().into_iter();
    checks.extend(blocks.map(|it| {
        Check::warn(NAME, it)
            .fix("on that host: netpipe doctor")
            .risk()
    }));
    checks
}

pub fn checks(status: &Result<fabric::Status>) -> Vec<Check> {
    let status = match status {
        Ok(status) => status,
        Err(error) => return vec![Check::of_error(NAME, Status::Warn, error)],
    };
    let check =
        |name, Fault { host, what, hint }: &Fault| Check::warn(name, what).fix(hint).of_host(host);
    let mut all = Vec::from_iter(status.faults.iter().map(|it| check(NAME, it)));
    let losses = status.hosts.iter().filter_map(fabric::loss);
    all.extend(losses.map(|it| check(NAME, &it)));
    if all.is_empty() {
        let detail = match status.hosts.len() {
            1 => format!("only this host, over {}", status.transport),
            count => format!(
                "packets pass to all {count} hosts, over {}",
                status.transport
            ),
        };
        all.push(Check::ok(NAME, detail).essential());
    }
    all.extend(status.warnings.iter().map(|it| check("backup", it).risk()));
    let addresses = Vec::from_iter(status.hosts.iter().map(|it| it.address));
    let exposed = status
        .transport
        .exposure(&addresses)
        .filter(|_| addresses.len() > 1);
    let fix = "use private addresses, or let all hosts leave, and run: netpipe fabric add --transport wireguard HOST";
    all.extend(exposed.map(|it| Check::warn(NAME, it).fix(fix).risk()));
    all
}
