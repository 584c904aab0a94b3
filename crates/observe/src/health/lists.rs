//! Finds labels without effect, doubtful entries of access lists, and what the lists have just denied.

use crate::access::Survey;
use crate::finding::{Code, Finding};
use netpipe_attach::access::{Doubt, labels::unguarded, unknown_clients};
use netpipe_base::Result;
use netpipe_context::Context;

/// How long a denial is reported, in seconds.
const RECENT: u64 = 300;

pub fn check_entries(ctx: &Context) -> Result<Vec<Finding>> {
    let fix = "correct the list (for a label, recreate the container), or start the container that it names";
    let codes = [Code::ListDoubtful, Code::ListMistake];
    Ok(convert_doubts(unknown_clients(ctx, None)?, codes, fix))
}

pub fn check_labels(ctx: &Context) -> Result<Vec<Finding>> {
    let fix = "correct its labels or networks, and recreate the container";
    let codes = [Code::LabelIgnored, Code::LabelMistake];
    Ok(convert_doubts(unguarded(ctx, None)?, codes, fix))
}

/// The containers that Podman has started without netpipe finding their labels.
pub fn find_unknown_labels(ctx: &Context) -> Result<Vec<Finding>> {
    let fix = "restart it with its lists as options, or as annotations with a device: --network NETWORK:in=LIST,out=LIST; \
               `in=any` states that it needs none";
    let mut all = Vec::new();
    for record in ctx.registry()?.attachments()?.records {
        if record.labels_unknown && record.lists().is_empty() && record.boot_id == ctx.boot_id()? {
            let name = record.owner.target.to_string();
            let detail = format!(
                "container `{name}` is not in Podman's database, so access lists in its labels have no effect"
            );
            all.push(Code::LabelsUnknown.about(name, detail).fix(fix));
        }
    }
    Ok(all)
}

fn convert_doubts(all: Vec<Doubt>, [doubt, mistake]: [Code; 2], fix: &str) -> Vec<Finding> {
    let code = |it: &Doubt| doubt.or_if(it.is_mistake, mistake);
    let convert = |it: Doubt| code(&it).about(it.subject, it.text).fix(fix);
    all.into_iter().map(convert).collect()
}

/// Only denials among a tenant's own containers count. Those of other clients are what the lists are for.
pub fn find_denials(ctx: &Context) -> Result<Vec<Finding>> {
    let rows = Survey::denied_inside(ctx, RECENT)?.into_iter();
    let all = rows.take(8).map(|row| {
        let (of, from, traffic, entry) = (row.of, row.from, row.traffic, row.entry);
        let detail = format!("the list `in` of `{of}` has just denied {traffic} from `{from}`");
        let fix = format!("correct the port that `{from}` uses, or add `{entry}` to that list");
        Code::TrafficDenied.about(of, detail).fix(fix)
    });
    Ok(all.collect())
}
