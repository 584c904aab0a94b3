//! Files through which netpipe's Docker driver tells the DNS server about a starting container.
//!
//! A program may look up a name in its first millisecond, but a record names its container only
//! once that runs. So the driver writes a file for each endpoint: first the sandbox's path, then
//! the attachment and the DNS settings. The driver also reads these files in its later calls.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use netpipe_base::create_private_dir;
use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_registry::record::{AttachmentRecord, ContainerDnsSettings};
use netpipe_spec::is_valid_name;
use netpipe_sys::netns::Netns;

#[derive(Serialize, Deserialize)]
pub(crate) struct EndpointStateFile {
    pub path: PathBuf,
    pub cookie: u64,
    /// The endpoint's attachment and the container's DNS settings. `None` until
    /// [`DockerEndpointFiles::write_attachment`] is called.
    pub link: Option<(AttachmentRecord, Option<ContainerDnsSettings>)>,
}

/// The endpoints' state is kept in files so that it survives a restart of the driver or the DNS
/// server.
pub struct DockerEndpointFiles {
    directory: PathBuf,
    state_dir: PathBuf,
}

impl DockerEndpointFiles {
    pub fn new(state_dir: &Path) -> Self {
        let directory = agent::per_boot_state_dir_path(state_dir, "endpoints");
        let state_dir = state_dir.into();
        Self { directory, state_dir }
    }

    /// Returns the path of an endpoint's state file, or `None` if the ID is not safe as a file
    /// name.
    fn file_path(&self, endpoint: &str) -> Option<PathBuf> {
        const MAX_ID_LEN: usize = 128;
        is_valid_name(endpoint, MAX_ID_LEN, "", "-_").then(|| self.directory.join(endpoint))
    }

    pub(crate) fn list_endpoint_ids(&self) -> impl Iterator<Item = String> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        entries.flat_map(|entry| entry.file_name().into_string())
    }

    pub(crate) fn read(&self, endpoint: &str) -> Option<EndpointStateFile> {
        serde_json::from_slice(&fs::read(self.file_path(endpoint)?).ok()?).ok()
    }

    /// Writes an endpoint's state file. A failure is harmless: the repair after the container's
    /// start then registers the names.
    fn write(&self, endpoint: &str, state: &EndpointStateFile) -> Option<()> {
        create_private_dir(&self.directory).ok()?;
        fs::write(self.file_path(endpoint)?, serde_json::to_vec(state).ok()?).ok()
    }

    /// Records the path of an endpoint's sandbox, if the sandbox exists. Before Docker 28, the
    /// sandbox of a starting container does not exist yet.
    pub fn write_netns_path(&self, endpoint: &str, path: &str) {
        self.remove(endpoint);
        if let Ok(cookie) = Netns::open(path.as_ref()).and_then(|netns| netns.cookie()) {
            let path = path.into();
            let link = None;
            self.write(endpoint, &EndpointStateFile { path, cookie, link });
        }
    }

    pub fn read_netns_path(&self, endpoint: &str) -> Option<PathBuf> {
        Some(self.read(endpoint)?.path)
    }

    /// Returns the path of an endpoint's network namespace, but only between
    /// [`Self::write_netns_path`] and [`Self::write_attachment`].
    pub fn read_netns_path_if_no_attachment_yet(&self, endpoint: &str) -> Option<PathBuf> {
        let state = self.read(endpoint)?;
        state.link.is_none().then_some(state.path)
    }

    /// Records an endpoint's attachment, so that its sandbox can resolve the names in the
    /// endpoint's network.
    pub fn write_attachment(
        &self,
        endpoint: &str,
        record: &AttachmentRecord,
        dns: Option<ContainerDnsSettings>,
    ) {
        if let Some(state) = self.read(endpoint) {
            let link = Some((record.clone(), dns));
            self.write(endpoint, &EndpointStateFile { link, ..state });
        }
    }

    pub fn remove(&self, endpoint: &str) {
        let Some(path) = self.file_path(endpoint) else {
            return;
        };
        if fs::remove_file(path).is_ok() {
            let request = DnsControlRequest::Endpoint(endpoint.into());
            agent::send_dns_control_request_no_wait(&self.state_dir, &request);
        }
    }
}
