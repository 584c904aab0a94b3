//! `netpipe setup`: the host's settings, and the files through which engines and systemd call netpipe.

mod daemon;
pub mod devices;
pub mod exposure;
pub mod files;
pub mod manual;
mod places;
mod plan;
pub mod podman;
pub mod runtime;
mod settings;
mod sidecar;
mod snapshot;
mod stand_in;
mod store_move;
pub mod systemd;
pub mod units;

pub use daemon::{NAME as RUNTIME, Runtime};
pub use devices::refresh;
pub use places::{Places, program_in};
pub use plan::{Plan, adopt};
pub use snapshot::Snapshot;

use std::path::PathBuf;

use serde::Serialize;

use files::{is_closed, read, remove, replace};
use netpipe_base::Result;
use netpipe_containers::abilities::{Abilities, Devices};

const FILE: &str = "netpipe.json";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Change {
    Written,
    Unchanged,
    Removed,
    /// The file is the administrator's.
    Kept,
}

/// A file and the change to it.
#[derive(Debug, Clone, Serialize)]
pub struct Step {
    pub path: PathBuf,
    pub change: Change,
    #[serde(skip)]
    text: String,
}

impl Step {
    fn of(path: PathBuf, change: Change) -> Self {
        let text = String::new();
        Self { path, change, text }
    }

    fn write(path: PathBuf, text: String) -> Result<Self> {
        let is_so = read(&path)?.is_some_and(|before| before == text) && is_closed(&path);
        let change = if is_so {
            Change::Unchanged
        } else {
            Change::Written
        };
        Ok(Self { path, change, text })
    }

    fn remove(path: PathBuf) -> Self {
        match path.exists() {
            true => Self::of(path, Change::Removed),
            false => Self::of(path, Change::Unchanged),
        }
    }

    pub fn changes(&self) -> bool {
        matches!(self.change, Change::Written | Change::Removed)
    }

    /// Describes what a step of an undo removes.
    pub fn removal(&self) -> Option<String> {
        let path = self.path.display();
        match self.change {
            Change::Removed => Some(path.to_string()),
            Change::Written if self.path.ends_with("daemon.json") => {
                Some(format!("the runtime {RUNTIME} from {path}"))
            }
            _ => None,
        }
    }

    fn run(&self) -> Result<()> {
        match self.change {
            Change::Written => replace(&self.path, &self.text),
            Change::Removed => remove(&self.path),
            Change::Unchanged | Change::Kept => Ok(()),
        }
    }
}

/// Describes how an engine's containers can request links, with advice if setup is missing.
pub fn offered(engine: &Abilities) -> (String, Option<&'static str>) {
    let name = engine.name();
    match engine.devices() {
        Devices::In(_) => (format!("{name} takes `--device netpipe/net=NETWORK`"), None),
        Devices::Off => (
            format!("{name} takes devices only if its settings say so"),
            Some(
                "put `\"features\": {\"cdi\": true}` into /etc/docker/daemon.json, or use \
                 `netpipe setup --docker-runtime`",
            ),
        ),
        Devices::Unknown => (
            format!("{name} takes no devices, but a runtime"),
            Some("netpipe setup --docker-runtime"),
        ),
    }
}
