//! The findings about a fabric. Its faults are warnings of `doctor`, because this host still works.

use crate::fabric;
use crate::finding::{Code, Finding};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::shown;
use netpipe_tenants::{access, reused};

const NAME: &str = "fabric";

/// The hosts that do not enforce access lists, or keep addresses from being used again.
pub fn guards(ctx: &Context) -> Result<Vec<Finding>> {
    let mut checks = Vec::new();
    if ctx.membership.is_none() {
        return Ok(checks);
    }
    for host in access::admit::older_hosts(ctx)? {
        let detail = format!(
            "host `{}` runs an earlier release of netpipe, which ignores access lists",
            shown(&host)
        );
        let found = Code::AgentOutdated.about(host, detail).in_check(NAME);
        checks.push(found.fix("upgrade netpipe on that host"));
    }
    for block in reused::list(ctx)? {
        let found = Code::FabricAtRisk.about("addresses", block);
        checks.push(found.fix("on that host: netpipe doctor"));
    }
    Ok(checks)
}

pub fn checks(status: &Result<fabric::Status>) -> Vec<Finding> {
    let status = match status {
        Ok(status) => status,
        Err(error) => return vec![Code::CheckFailed.of_error(NAME, error)],
    };
    let mut all = status.faults.clone();
    all.extend(status.hosts.iter().filter_map(fabric::loss));
    if all.is_empty() {
        let detail = match status.hosts.len() {
            1 => format!("only this host, over {}", status.transport),
            count => format!(
                "packets pass to all {count} hosts, over {}",
                status.transport
            ),
        };
        all.push(Finding::ok(NAME, detail).essential());
    }
    all.extend_from_slice(&status.warnings);
    let addresses = Vec::from_iter(status.hosts.iter().map(|it| it.address));
    let exposed = status
        .transport
        .exposure(&addresses)
        .filter(|_| addresses.len() > 1);
    let fix = "use private addresses, or let all hosts leave, and run: netpipe fabric add --transport wireguard HOST";
    all.extend(exposed.map(|it| Code::FabricAtRisk.about("encryption", it).fix(fix)));
    all
}
