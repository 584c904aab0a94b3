//! `netpipe kv compact`: deletes the history of keys before a revision.

use clap::Args;

use super::prelude::*;
use super::store::KvCommandStore;

/// Delete the history of keys before a revision
///
/// The state at that revision and all later changes are kept.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  netpipe kv compact 1200 --physical")]
pub struct CompactArgs {
    /// The oldest revision to keep
    revision: i64,
    /// Wait until the history is deleted on disk; a large compaction needs a longer --command-timeout
    #[arg(long)]
    physical: bool,
}

impl CompactArgs {
    pub fn run(self, store: &KvCommandStore, printer: ResponsePrinter<'_>) -> Result<()> {
        let Self { revision, physical } = self;
        let response = store.compact(pb::CompactionRequest { revision, physical })?;
        printer.print(&SuccessMessage::new(
            response.header,
            format!("compacted revision {revision}"),
            json_object! { "compact_revision": revision },
        ))
    }
}
