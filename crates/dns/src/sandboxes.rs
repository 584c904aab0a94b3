//! What Docker's driver notes about each endpoint, for its own later calls and for the DNS server. A record names its
//! container only once that runs, which is too late for the container's first instruction.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use netpipe_base::create_private_dir;
use netpipe_context::agent::{self, DnsRequest};
use netpipe_registry::record::{AttachmentRecord, ContainerDns};
use netpipe_spec::is_name;
use netpipe_sys::netns::Netns;

#[derive(Serialize, Deserialize)]
pub(crate) struct EndpointNote {
    pub path: PathBuf,
    pub cookie: u64,
    /// None until [`Sandboxes::connect`].
    pub link: Option<(AttachmentRecord, Option<ContainerDns>)>,
}

/// The sandbox that Docker has named for each endpoint. The notes are files, so that they outlast both processes.
pub struct Sandboxes {
    directory: PathBuf,
    state_dir: PathBuf,
}

impl Sandboxes {
    pub fn new(state_dir: &Path) -> Self {
        let (directory, state_dir) = (agent::notes(state_dir, "endpoints"), state_dir.into());
        Self {
            directory,
            state_dir,
        }
    }

    fn file(&self, endpoint: &str) -> Option<PathBuf> {
        is_name(endpoint, 128, "", "-_").then(|| self.directory.join(endpoint))
    }

    pub(crate) fn endpoints(&self) -> impl Iterator<Item = String> {
        let all = fs::read_dir(&self.directory)
            .into_iter()
            .flatten()
            .flatten();
        all.flat_map(|it| it.file_name().into_string())
    }

    pub(crate) fn read(&self, endpoint: &str) -> Option<EndpointNote> {
        serde_json::from_slice(&fs::read(self.file(endpoint)?).ok()?).ok()
    }

    /// Without a note, the repair after the container's start does the work.
    fn write(&self, endpoint: &str, note: &EndpointNote) -> Option<()> {
        create_private_dir(&self.directory).ok()?;
        fs::write(self.file(endpoint)?, serde_json::to_vec(note).ok()?).ok()
    }

    /// Adds an endpoint's sandbox. Before Docker 28, that of a starting container does not exist yet.
    pub fn join(&self, endpoint: &str, path: &str) {
        self.remove(endpoint);
        if let Ok(cookie) = Netns::open(path.as_ref()).and_then(|netns| netns.cookie()) {
            let (path, link) = (path.into(), None);
            self.write(endpoint, &EndpointNote { path, cookie, link });
        }
    }

    /// The file of an endpoint's network namespace.
    pub fn path(&self, endpoint: &str) -> Option<PathBuf> {
        Some(self.read(endpoint)?.path)
    }

    /// The same between [`Self::join`] and [`Self::connect`].
    pub fn path_if_new(&self, endpoint: &str) -> Option<PathBuf> {
        Some(self.read(endpoint).filter(|it| it.link.is_none())?.path)
    }

    /// Gives a sandbox the names of an endpoint's network.
    pub fn connect(&self, endpoint: &str, record: &AttachmentRecord, dns: Option<ContainerDns>) {
        if let Some(note) = self.read(endpoint) {
            let link = Some((record.clone(), dns));
            self.write(endpoint, &EndpointNote { link, ..note });
        }
    }

    pub fn remove(&self, endpoint: &str) {
        if self
            .file(endpoint)
            .is_some_and(|it| fs::remove_file(it).is_ok())
        {
            agent::tell_dns(&self.state_dir, &DnsRequest::Endpoint(endpoint.into()));
        }
    }
}
