//! Completes the attachments of releases up to 0.6.0, whose records do not tell of volumes.

use super::engine_view::EngineContainerListing;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::stateful::StatefulContainer;

pub(super) fn find_stateful_container(
    ctx: &Context,
    engines: &mut [EngineContainerListing],
    record: &AttachmentRecord,
) -> Result<Option<Box<StatefulContainer>>> {
    let Some(id) = record.short_container_id() else {
        return Ok(None);
    };
    for EngineContainerListing { client, containers } in engines {
        if let Some(listed) = containers.iter().find(|listed| listed.id.starts_with(id)) {
            return client.find_stateful(&listed.to_container(), &ctx.interrupt);
        }
    }
    Ok(None)
}
