//! Lists, for a plan, the objects that stay although the file no longer names them.

use super::{Action, Change, Options, Plan, Planned, Prune, Sort, preview};
use crate::error::Result;
use crate::ops::Context;
use crate::spec::Topology;

/// The further objects that `--prune` would remove. The list is empty if the plan has an error, or
/// if the file has no name and so owns no objects.
pub(super) fn without_prune(
    ctx: &Context,
    topology: &Topology,
    options: &Options,
    plan: &Plan,
) -> Vec<String> {
    let is_whole = plan.changes.iter().all(|(_, commands)| commands.is_ok());
    if options.prune != Prune::No || topology.name.is_none() || !is_whole {
        return Vec::new();
    }
    let pruning = Options {
        prune: Prune::Own,
        ..*options
    };
    // Discard the second plan's warnings, which repeat the first one's.
    let warnings = ctx.warnings();
    let more = preview::plan(ctx, topology, &pruning);
    let _ = ctx.warnings();
    warnings.into_iter().for_each(|warning| ctx.warn(warning));
    let more = more.map_or_else(|_| Vec::new(), |more| more.changes);
    more.iter()
        .flat_map(|change| beyond(change, &plan.changes))
        .collect()
}

fn beyond((change, commands): &Planned, planned: &[Planned]) -> Vec<String> {
    let word = change.sort.section().trim_end_matches('s');
    if change.action == Action::Remove {
        let text = format!("{word} {} {}", change.name, change.what);
        return vec![text.trim_end().to_owned()];
    }
    let same = |(one, _): &&Planned| (one.sort, &one.name) == (change.sort, &change.name);
    let known = planned.iter().find(same);
    let is_told = |reason: &String| known.is_some_and(|(one, _)| one.reasons.contains(reason));
    let mut more: Vec<&String> = change.reasons.iter().collect();
    more.retain(|reason| !is_told(reason));
    if change.sort == Sort::Bridge || change.reasons.is_empty() {
        // A bridge's reasons are only its drift, so compare its commands.
        let known = known.and_then(|(_, commands)| commands.as_ref().ok());
        let commands = commands.iter().flatten();
        more = commands
            .filter(|command| known.is_none_or(|known| !known.contains(command)))
            .collect();
    }
    let more = more.into_iter();
    more.map(|what| format!("{word} {}: {what}", change.name))
        .collect()
}
