//! The findings about a fabric. Its faults are warnings of `doctor`, because this host still works.

use crate::fabric;
use crate::finding::{Finding, FindingCode};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::escape_and_truncate;
use netpipe_tenants::{access, address_reuse};

const CHECK_NAME: &str = "fabric";

/// The hosts that do not enforce access lists, or keep addresses from being used again.
pub fn find_old_hosts_and_ip_reuse_blocks(ctx: &Context) -> Result<Vec<Finding>> {
    let mut checks = Vec::new();
    if ctx.membership.is_none() {
        return Ok(checks);
    }
    for host in access::validate::find_hosts_on_older_release(ctx)? {
        let detail = format!(
            "host `{}` runs an earlier release of netpipe, which ignores access lists",
            escape_and_truncate(&host)
        );
        let found = FindingCode::AgentOutdated
            .finding(host, detail)
            .with_check_name(CHECK_NAME);
        checks.push(found.with_fix("upgrade netpipe on that host"));
    }
    for block in address_reuse::describe_ips_cut_off_from_hosts(ctx)? {
        let found = FindingCode::FabricAtRisk.finding("addresses", block);
        checks.push(found.with_fix("on that host: netpipe doctor"));
    }
    Ok(checks)
}

pub fn status_to_findings(status: &Result<fabric::FabricStatus>) -> Vec<Finding> {
    let status = match status {
        Ok(status) => status,
        Err(error) => return vec![FindingCode::CheckFailed.finding_from_error(CHECK_NAME, error)],
    };
    let mut all = status.faults.clone();
    all.extend(status.hosts.iter().filter_map(fabric::packet_loss_finding));
    if all.is_empty() {
        let detail = match status.hosts.len() {
            1 => format!("only this host, over {}", status.transport),
            count => format!(
                "packets pass to all {count} hosts, over {}",
                status.transport
            ),
        };
        all.push(Finding::ok(CHECK_NAME, detail).always_shown());
    }
    all.extend_from_slice(&status.warnings);
    let addresses = Vec::from_iter(status.hosts.iter().map(|it| it.address));
    let exposed = status
        .transport
        .unencrypted_traffic_warning(&addresses)
        .filter(|_| addresses.len() > 1);
    let fix = "use private addresses, or let all hosts leave, and run: netpipe fabric add --transport wireguard HOST";
    all.extend(exposed.map(|it| {
        FindingCode::FabricAtRisk
            .finding("encryption", it)
            .with_fix(fix)
    }));
    all
}
