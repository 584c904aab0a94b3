//! Checks that this host can use the exits of its tenants.

use crate::finding::{Finding, FindingCode};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_tenants::exit::diagnose;

const CHECK_NAME: &str = "exit";

pub fn check_tenant_exits_usable(ctx: &Context) -> Result<Vec<Finding>> {
    let mut all = Vec::new();
    for report in diagnose::diagnose_exits_on_this_host(ctx, None)? {
        let tenant = report.tenant;
        let ways = report.ways.join(", and ");
        if !ways.is_empty() {
            all.push(
                Finding::ok(CHECK_NAME, format!("tenant `{tenant}` leaves {ways}")).always_shown(),
            );
        }
        let faults = report.faults.into_iter();
        all.extend(faults.map(|it| {
            FindingCode::ExitDown
                .finding(&tenant, it.what)
                .with_fix(it.hint)
        }));
        // The containers may have their own servers.
        let dns = report.dns.into_iter();
        all.extend(dns.map(|it| {
            Finding::info(CHECK_NAME, it.what)
                .with_fix(it.hint)
                .always_shown()
        }));
    }
    Ok(all)
}
