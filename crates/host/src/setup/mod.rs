//! Implements `netpipe setup`, which connects netpipe to Docker, Podman and systemd.
//!
//! The command is meant to be repeated, and can be previewed with `--dry-run`. So it first builds a
//! `SetupPlan` with one `SetupFileStep` per file, and only then changes anything. Start at `plan`,
//! and then at `apply`.

mod apply;
pub mod cdi_devices;
mod compose_sidecar;
mod docker_daemon_json;
mod docker_plugin_stub;
pub mod files;
pub mod man_pages;
mod missing_files;
mod paths;
pub mod permission_check;
mod plan;
pub mod podman;
pub mod runc_wrapper;
mod settings;
mod snapshot;
mod store_move;
pub mod systemd;
pub mod units;

pub use cdi_devices::sync_cdi_and_podman_networks_or_warn;
pub use docker_daemon_json::{DockerRuntimeEntry, RUNTIME_NAME};
pub use missing_files::ensure_settings_file_and_cdi_symlink;
pub use paths::{SetupPaths, read_program_path_from_hook_or_unit};
pub use plan::SetupPlan;
pub use snapshot::SetupRollbackSnapshot;

use std::fs;
use std::path::PathBuf;

use serde::Serialize;

use files::{is_writable_only_by_owner, remove_if_exists, write_atomically};
use netpipe_base::{Result, ResultExt as _, file};
use netpipe_containers::engine_info::{CdiSupport, EngineInfo};

const OCI_HOOK_FILE: &str = "netpipe.json";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SetupFileChangeKind {
    Written,
    Unchanged,
    Removed,
    /// The file belongs to the administrator, or holds settings that are still needed, and is left
    /// as it is.
    Kept,
}

#[derive(Debug, Clone, Serialize)]
pub struct SetupFileStep {
    pub path: PathBuf,
    pub change: SetupFileChangeKind,
    /// The text that the file should have. Empty if the file is removed or kept.
    #[serde(skip)]
    text: String,
}

impl SetupFileStep {
    fn new(path: PathBuf, change: SetupFileChangeKind) -> Self {
        let text = String::new();
        Self { path, change, text }
    }

    /// Plans writing `text` to a file. A file that already has the text is still rewritten if its
    /// group or others can write it.
    fn plan_write(path: PathBuf, text: String) -> Result<Self> {
        // Compare bytes, because the settings file may be UTF-16.
        let current = file::none_if_not_found(fs::read(&path)).or_file_error("read", &path)?;
        let is_up_to_date = current.is_some_and(|bytes| bytes == text.as_bytes())
            && is_writable_only_by_owner(&path);
        let change = if is_up_to_date {
            SetupFileChangeKind::Unchanged
        } else {
            SetupFileChangeKind::Written
        };
        Ok(Self { path, change, text })
    }

    fn plan_remove(path: PathBuf) -> Self {
        if path.exists() {
            Self::new(path, SetupFileChangeKind::Removed)
        } else {
            Self::new(path, SetupFileChangeKind::Unchanged)
        }
    }

    pub fn is_change(&self) -> bool {
        matches!(self.change, SetupFileChangeKind::Written | SetupFileChangeKind::Removed)
    }

    /// Describes what this step of `setup --undo` removes, or returns `None` if it removes nothing.
    pub fn describe_removal(&self) -> Option<String> {
        let path = self.path.display();
        match self.change {
            SetupFileChangeKind::Removed => Some(path.to_string()),
            // Docker's `daemon.json` is not netpipe's to delete, so an undo rewrites it without
            // netpipe's entry.
            SetupFileChangeKind::Written if self.path.ends_with("daemon.json") => {
                Some(format!("the runtime {RUNTIME_NAME} from {path}"))
            }
            _ => None,
        }
    }

    fn apply(&self) -> Result<()> {
        match self.change {
            SetupFileChangeKind::Written => write_atomically(&self.path, &self.text),
            SetupFileChangeKind::Removed => remove_if_exists(&self.path),
            SetupFileChangeKind::Unchanged | SetupFileChangeKind::Kept => Ok(()),
        }
    }
}

/// Describes how an engine's containers can request links, and returns advice if more setup is
/// needed.
pub fn describe_engine_cdi_support(engine: &EngineInfo) -> (String, Option<&'static str>) {
    let name = engine.name_with_version();
    match engine.cdi_support() {
        CdiSupport::EnabledIn(_) => (format!("{name} takes `--device netpipe/net=NETWORK`"), None),
        CdiSupport::Off => (
            format!("{name} supports CDI devices only if they are enabled in its settings"),
            Some(
                "put `\"features\": {\"cdi\": true}` into /etc/docker/daemon.json, or use \
                 `netpipe setup --docker-runtime`",
            ),
        ),
        CdiSupport::Unknown => (
            format!("{name} does not support CDI devices, but can use netpipe as a runtime"),
            Some("netpipe setup --docker-runtime"),
        ),
    }
}
