//! Finds labels without effect, doubtful entries of access lists, and what the lists have just denied.

use crate::access::CollectedDenyLogs;
use crate::finding::{Finding, FindingCode};
use netpipe_attach::access::{
    LabelOrAccessListWarning, labels::find_ineffective_label_warnings, unknown_client_warnings,
};
use netpipe_base::Result;
use netpipe_context::Context;

/// How long a denial is reported, in seconds.
const RECENT_DENIAL_SECS: u64 = 300;

pub fn find_unknown_clients(ctx: &Context) -> Result<Vec<Finding>> {
    let fix = "correct the list (for a label, recreate the container), or start the container that it names";
    let codes = [FindingCode::ListDoubtful, FindingCode::ListMistake];
    Ok(warnings_to_findings(
        unknown_client_warnings(ctx, None)?,
        codes,
        fix,
    ))
}

pub fn find_ineffective_labels(ctx: &Context) -> Result<Vec<Finding>> {
    let fix = "correct its labels or networks, and recreate the container";
    let codes = [FindingCode::LabelIgnored, FindingCode::LabelMistake];
    Ok(warnings_to_findings(
        find_ineffective_label_warnings(ctx, None)?,
        codes,
        fix,
    ))
}

/// The containers that Podman has started without netpipe finding their labels.
pub fn find_unread_podman_labels(ctx: &Context) -> Result<Vec<Finding>> {
    let fix = "restart it with its lists as options, or as annotations with a device: --network NETWORK:in=LIST,out=LIST; \
               `in=any` states that it needs none";
    let mut all = Vec::new();
    for record in ctx.registry()?.attachments()?.records {
        if record.labels_unknown
            && record.own_access_lists().is_empty()
            && record.boot_id == ctx.boot_id()?
        {
            let name = record.owner.target.to_string();
            let detail = format!(
                "container `{name}` is not in Podman's database, so access lists in its labels have no effect"
            );
            all.push(
                FindingCode::LabelsUnknown
                    .finding(name, detail)
                    .with_fix(fix),
            );
        }
    }
    Ok(all)
}

fn warnings_to_findings(
    all: Vec<LabelOrAccessListWarning>,
    [doubt, mistake]: [FindingCode; 2],
    fix: &str,
) -> Vec<Finding> {
    let code = |it: &LabelOrAccessListWarning| doubt.replaced_if(it.is_mistake, mistake);
    let convert =
        |it: LabelOrAccessListWarning| code(&it).finding(it.subject, it.text).with_fix(fix);
    all.into_iter().map(convert).collect()
}

/// Only denials among a tenant's own containers count. Those of other clients are what the lists are for.
pub fn find_recent_intra_tenant_denials(ctx: &Context) -> Result<Vec<Finding>> {
    let rows = CollectedDenyLogs::recent_intra_tenant_denials(ctx, RECENT_DENIAL_SECS)?.into_iter();
    let all = rows.take(8).map(|row| {
        let of = row.of;
        let from = row.from;
        let traffic = row.traffic;
        let entry = row.entry;
        let detail = format!("the list `in` of `{of}` has just denied {traffic} from `{from}`");
        let fix = format!("correct the port that `{from}` uses, or add `{entry}` to that list");
        FindingCode::TrafficDenied.finding(of, detail).with_fix(fix)
    });
    Ok(all.collect())
}
