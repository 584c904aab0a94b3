//! Notes of the running targets that netpipe has disconnected by itself. Their records are gone, so nothing else tells
//! `status` that they lack a network.

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, agent};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkName, Target};
use netpipe_sys::netns::other_netns;

#[derive(Debug, Serialize, Deserialize)]
pub struct TargetMissingItsNetwork {
    pub target: Target,
    pub network: NetworkName,
    pub reason: String,
    netns_cookie: u64,
    /// The engine that connects the container at each start.
    engine: Option<String>,
}

impl TargetMissingItsNetwork {
    /// The command that connects the container again, if its engine does that.
    pub fn format_restart_command(&self) -> Option<String> {
        Some(format!("{} restart {}", self.engine.as_ref()?, self.target))
    }
}

fn eviction_markers_dir_path(ctx: &Context) -> PathBuf {
    agent::per_boot_state_dir_path(&ctx.state_dir, "disconnected")
}

/// Call this before the attachment is removed, so that no crash loses the note.
pub(crate) fn write_eviction_marker(
    ctx: &Context,
    record: &AttachmentRecord,
    reason: String,
) -> Result<()> {
    let Some(network) = record.network.clone() else {
        return Ok(());
    };
    let of_network = record
        .engine_network
        .as_ref()
        .and_then(|it| it.engine_and_name());
    let is_podman = record
        .engine
        .as_ref()
        .is_some_and(|it| it.contains("podman"));
    let of_device = record
        .at_start
        .as_ref()
        .map(|_| if is_podman { "podman" } else { "docker" });
    let note = TargetMissingItsNetwork {
        target: record.owner.target.clone(),
        network,
        reason,
        netns_cookie: record.netns_cookie,
        engine: of_network
            .map(|(engine, _)| engine)
            .or(of_device)
            .map(str::to_owned),
    };

    let directory = eviction_markers_dir_path(ctx);
    file::create_private_dir(&directory).or_file_error("create", &directory)?;
    let path = directory.join(format!("{}-{}", note.netns_cookie, record.mac));
    let text = serde_json::to_vec(&note).or_fail_with(|| "cannot write a note".into())?;
    file::write_atomically(&path, &text, FileMode::Private, Durability::Unsynced)
}

fn read_eviction_markers(ctx: &Context) -> Vec<(PathBuf, TargetMissingItsNetwork)> {
    let entries = fs::read_dir(eviction_markers_dir_path(ctx))
        .into_iter()
        .flatten()
        .flatten();
    let read = |path: PathBuf| {
        let note = serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
        Some((path, note))
    };
    entries.filter_map(|entry| read(entry.path())).collect()
}

/// The notes whose network namespace still exists, and has no link in that network.
pub fn list_still_disconnected(ctx: &Context) -> Result<Vec<TargetMissingItsNetwork>> {
    let since = Instant::now();
    let mut all = Vec::new();
    for (_, note) in read_eviction_markers(ctx) {
        let in_netns = AttachmentFilter::Netns(ctx.boot_id()?, note.netns_cookie);
        let links = ctx.registry()?.find_attachments(&[in_netns])?;
        let is_connected = links
            .iter()
            .any(|it| it.network.as_ref() == Some(&note.network));
        if !is_connected && other_netns::find_path_by_cookie(note.netns_cookie, since).is_some() {
            all.push(note);
        }
    }
    Ok(all)
}

/// Deletes a target's notes, because the user wants it detached.
pub(crate) fn delete_eviction_markers(ctx: &Context, target: &Target) -> Result<()> {
    for (path, note) in read_eviction_markers(ctx) {
        if note.target == *target {
            file::remove_if_exists(&path)?;
        }
    }
    Ok(())
}
