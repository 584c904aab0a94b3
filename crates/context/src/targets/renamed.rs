//! Containers that were renamed after an attach. Their records keep the old name, which another
//! container may have taken since.

use crate::Context;
use netpipe_containers::EngineClient;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, escape_and_truncate};

/// Warns about each record whose container has been renamed. Warns of nothing if the engine does
/// not respond quickly.
pub fn warn_of_renamed_containers<'r>(
    ctx: &Context,
    records: impl IntoIterator<Item = &'r AttachmentRecord>,
) {
    let mut recorded: Vec<_> = records
        .into_iter()
        .filter_map(|record| match &record.owner.target {
            Target::Container(name) => Some((record.container.as_deref()?, name.as_str())),
            _ => None,
        })
        .collect();
    recorded.sort_unstable();
    recorded.dedup();
    if recorded.is_empty() {
        return;
    }

    let containers = EngineClient::from_url(ctx.engine.as_deref())
        .ok()
        .and_then(|mut engine| engine.try_list_containers(&ctx.interrupt))
        .unwrap_or_default();
    for (id, name) in recorded {
        if let Some(container) = containers.iter().find(|container| container.id == id)
            && container.name != name
        {
            ctx.warn(format!(
                "the records of `{name}` belong to the container that is now named `{}`",
                escape_and_truncate(&container.name)
            ));
        }
    }
}
