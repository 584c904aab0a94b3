//! Checks that this host can use the exits of its tenants.

use crate::finding::{Code, Finding};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_tenants::exit::faults;

const NAME: &str = "exit";

pub fn examine(ctx: &Context) -> Result<Vec<Finding>> {
    let mut all = Vec::new();
    for report in faults::reports(ctx, None)? {
        let (tenant, ways) = (report.tenant, report.ways.join(", and "));
        if !ways.is_empty() {
            all.push(Finding::ok(NAME, format!("tenant `{tenant}` leaves {ways}")).essential());
        }
        let faults = report.faults.into_iter();
        all.extend(faults.map(|it| Code::ExitDown.about(&tenant, it.what).fix(it.hint)));
        // The containers may have their own servers.
        let dns = report.dns.into_iter();
        all.extend(dns.map(|it| Finding::info(NAME, it.what).fix(it.hint).essential()));
    }
    Ok(all)
}
