//! Containers that were renamed after an attach. Their records keep the old name, which another
//! container may have now.

use crate::Context;
use netpipe_containers::EngineClient;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, escape_and_truncate};

/// Warns about each record whose container has been renamed. A slow engine is skipped.
pub fn warn_of_renamed_containers<'r>(
    ctx: &Context,
    records: impl IntoIterator<Item = &'r AttachmentRecord>,
) {
    let of_container = records.into_iter().filter_map(|it| match &it.owner.target {
        Target::Container(name) => Some((it.container.as_deref()?, name.as_str())),
        _ => None,
    });
    let mut recorded: Vec<_> = of_container.collect();
    recorded.sort_unstable();
    recorded.dedup();
    if recorded.is_empty() {
        return;
    }
    let engine = EngineClient::from_url(ctx.engine.as_deref()).ok();
    let now = engine.and_then(|mut engine| engine.try_list_containers(&ctx.interrupt));
    let now = now.unwrap_or_default();
    for (id, name) in recorded {
        let same = now.iter().find(|other| other.id == id);
        if let Some(new) = same.map(|one| &one.name).filter(|new| *new != name) {
            ctx.warn(format!(
                "what is recorded of `{name}` is of the container that is now called `{}`",
                escape_and_truncate(new)
            ));
        }
    }
}
