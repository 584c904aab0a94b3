//! Turns the result of `crate::fabric`'s probes into findings, and adds the risks that concern the
//! fabric as a whole.

use crate::fabric;
use crate::finding::{Finding, FindingCode};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_tenants::address_reuse;

const CHECK_NAME: &str = "fabric";

/// Finds reused IP addresses whose traffic with a host is blocked, because that host may not know
/// yet which container has the address now.
pub fn find_traffic_blocked_by_ip_reuse(ctx: &Context) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    if ctx.membership.is_none() {
        return Ok(findings);
    }

    for block in address_reuse::describe_ips_cut_off_from_hosts(ctx)? {
        let finding = FindingCode::FabricAtRisk.finding("addresses", block);
        findings.push(finding.with_fix("on that host: netpipe doctor"));
    }
    Ok(findings)
}

pub fn status_to_findings(status: &Result<fabric::FabricStatus>) -> Vec<Finding> {
    let status = match status {
        Ok(status) => status,
        Err(error) => return vec![FindingCode::CheckFailed.finding_from_error(CHECK_NAME, error)],
    };

    let mut findings = status.faults.clone();
    findings.extend(status.hosts.iter().filter_map(fabric::packet_loss_finding));
    if findings.is_empty() {
        let detail = match status.hosts.len() {
            1 => format!("only this host, over {}", status.transport),
            count => format!("packets pass to all {count} hosts, over {}", status.transport),
        };
        findings.push(Finding::ok(CHECK_NAME, detail).with_shown_even_if_ok());
    }
    findings.extend_from_slice(&status.warnings);

    let addresses = Vec::from_iter(status.hosts.iter().map(|host| host.address));
    if !status.is_transport_confirmed {
        let detail =
            "the traffic between the hosts is not encrypted, and no command has chosen that";
        let finding = FindingCode::TransportUnconfirmed.finding("encryption", detail);
        findings.push(finding.with_fix(fabric::CHOOSE_TRANSPORT_HINT));
    // A fabric of one host sends no traffic that could be read.
    } else if let Some(warning) = status.transport.unencrypted_traffic_warning(&addresses)
        && addresses.len() > 1
    {
        let finding = FindingCode::FabricAtRisk.finding("encryption", warning);
        findings.push(finding.with_fix(fabric::ENCRYPT_HINT));
    }
    findings
}
