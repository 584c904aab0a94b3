//! The checks of `netpipe status` for access lists, in which a mistake causes no error when the
//! container starts: names that match nothing, labels without effect, and recent denials.

use crate::access::CollectedDenyLogs;
use crate::finding::{Finding, FindingCode};
use netpipe_attach::access::{
    AccessConfigWarning, find_unknown_access_list_name_warnings,
    labels::find_ineffective_label_warnings,
};
use netpipe_base::Result;
use netpipe_context::Context;

/// For how many seconds after its last packet denied traffic is still reported.
const RECENT_DENIAL_SECS: u64 = 300;

const MAX_REPORTED_DENIALS: usize = 8;

pub fn find_unknown_clients(ctx: &Context) -> Result<Vec<Finding>> {
    let fix = "correct the list (for a label, recreate the container), or start the container that it \
         names";
    let codes = [FindingCode::ListDoubtful, FindingCode::ListMistake];
    Ok(warnings_to_findings(find_unknown_access_list_name_warnings(ctx, None)?, codes, fix))
}

pub fn find_ineffective_labels(ctx: &Context) -> Result<Vec<Finding>> {
    let fix = "correct its labels or networks, and recreate the container";
    let codes = [FindingCode::LabelIgnored, FindingCode::LabelMistake];
    Ok(warnings_to_findings(find_ineffective_label_warnings(ctx, None)?, codes, fix))
}

/// Finds Podman containers that may be unprotected: netpipe could not read their labels, and they
/// have no access list of their own from another source. Considers only containers started during
/// this boot.
pub fn find_podman_with_unreadable_labels(ctx: &Context) -> Result<Vec<Finding>> {
    let fix = "restart it with its lists as options, or as annotations with a device: --network \
         NETWORK:in=LIST,out=LIST; `in=any` states that it needs none";
    let mut findings = Vec::new();
    for record in ctx.registry()?.attachments()?.records {
        if record.labels_unknown
            && record.own_access_lists().is_empty()
            && record.boot_id == ctx.boot_id()?
        {
            let name = record.owner.target.to_string();
            let detail = format!(
                "container `{name}` is not in Podman's database, so access lists in its labels \
                 have no effect"
            );
            findings.push(FindingCode::LabelsUnknown.finding(name, detail).with_fix(fix));
        }
    }
    Ok(findings)
}

fn warnings_to_findings(
    warnings: Vec<AccessConfigWarning>,
    [doubtful_code, mistake_code]: [FindingCode; 2],
    fix: &str,
) -> Vec<Finding> {
    let code_of = |warning: &AccessConfigWarning| {
        doubtful_code.pick_other_code_if(warning.is_mistake, mistake_code)
    };
    let convert = |warning: AccessConfigWarning| {
        code_of(&warning).finding(warning.subject, warning.text).with_fix(fix)
    };
    warnings.into_iter().map(convert).collect()
}

/// Finds recent denials between a tenant's own containers. Denying other clients is the purpose of
/// access lists, and is not reported.
pub fn find_recent_intra_tenant_denials(ctx: &Context) -> Result<Vec<Finding>> {
    let rows = CollectedDenyLogs::recent_intra_tenant_denials(ctx, RECENT_DENIAL_SECS)?.into_iter();
    let findings = rows.take(MAX_REPORTED_DENIALS).map(|row| {
        let owner = row.of;
        let from = row.from;
        let traffic = row.traffic;
        let entry = row.entry;
        let detail = format!("the list `in` of `{owner}` has just denied {traffic} from `{from}`");
        let fix = format!("correct the port that `{from}` uses, or add `{entry}` to that list");
        FindingCode::TrafficDenied.finding(owner, detail).with_fix(fix)
    });
    Ok(findings.collect())
}
