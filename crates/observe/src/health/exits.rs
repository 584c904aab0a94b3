//! Checks that this host can use the exits of its tenants.

use crate::finding::{Finding, FindingCode};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_tenants::exit::diagnose;

const CHECK_NAME: &str = "exit";

pub fn check_tenant_exits_usable(ctx: &Context) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for report in diagnose::diagnose_exits_on_this_host(ctx, None)? {
        let tenant = report.tenant;
        let routes = report.egress_paths.join(", and ");
        if !routes.is_empty() {
            findings.push(
                Finding::ok(CHECK_NAME, format!("tenant `{tenant}` leaves {routes}"))
                    .with_shown_even_if_ok(),
            );
        }

        for fault in report.faults {
            findings
                .push(FindingCode::ExitDown.finding(&tenant, fault.message).with_fix(fault.hint));
        }

        // A DNS issue is only informational, because the containers may have their own DNS servers.
        if let Some(issue) = report.dns {
            findings.push(
                Finding::info(CHECK_NAME, issue.message)
                    .with_fix(issue.hint)
                    .with_shown_even_if_ok(),
            );
        }
    }
    Ok(findings)
}
