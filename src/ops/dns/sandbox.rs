//! The DNS server that an engine runs in a container's namespace. The agent forwards unknown names to it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use super::rationed::Rationed;
use crate::exec::resolver::{self, ResolvConf};
use crate::registry::record::AttachmentRecord;
use crate::resolve::starting;
use crate::spec::Target;
use crate::sys::lock::locked;
use crate::sys::netns::Netns;
use crate::sys::procfile;

/// The address of Docker's embedded DNS server in each container's namespace.
const SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));

/// Podman searches this domain on the networks that have its server, aardvark-dns.
const PODMANS_DOMAIN: &str = "dns.podman";

/// The bytes that are read of a container's list of sockets, which hold 8,000 of them.
const SOCKETS: u64 = 1 << 20;

/// Whether Docker's server is the only one that the engine has named. A file with others is
/// somebody's own.
pub fn is_alone(conf: &ResolvConf) -> bool {
    resolver::servers(&conf.engines) == [SERVER]
}

/// The server of Podman's own that a file names.
pub(super) fn podmans_server(conf: &ResolvConf) -> Option<IpAddr> {
    let first = resolver::servers(&conf.engines).first().copied();
    first.filter(|_| resolver::domains(&conf.engines).contains(&PODMANS_DOMAIN))
}

/// Whether Docker's server listens in the namespace of a process. Another server of the container may
/// have all addresses, and ask the agent in turn.
fn listens(pid: u32) -> bool {
    let file = File::open(format!("/proc/{pid}/net/udp"));
    let sockets = file.and_then(|file| procfile::read_open(file.take(SOCKETS)));
    let own = format!(": {:08X}:", u32::from_ne_bytes([127, 0, 0, 11]));
    sockets.is_ok_and(|sockets| sockets.contains(&own))
}

/// Whether an attachment is of a Docker network, and can ask the agent. In a VLAN without a router of
/// netpipe's, another container may have the same address.
pub fn can_ask(record: &AttachmentRecord) -> bool {
    record.is_dockers() && (record.vlan.is_none() || record.tenant.is_some())
}

/// A container that netpipe has connected itself, and that may be on a network with its engine's server
/// too, now or later.
#[derive(Debug, Clone)]
pub struct Started {
    file: ResolvFile,
    id: String,
    cookie: u64,
    /// The container decides how long its file and its list of sockets are.
    sandbox: Arc<Rationed<Option<Sandbox>>>,
}

#[derive(Debug, Clone)]
enum ResolvFile {
    /// The directory in which its engine describes its containers.
    Described(PathBuf),
    Recorded(PathBuf),
}

impl PartialEq for Started {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.cookie == other.cookie
    }
}

impl Eq for Started {}

impl Started {
    pub(super) fn of(record: &AttachmentRecord) -> Option<Self> {
        let file = match (&record.at_start, &record.described_in) {
            (Some(_), Some(all)) => ResolvFile::Described(all.clone()),
            _ => ResolvFile::Recorded(record.resolv_conf.clone()?),
        };
        Some(Self {
            file,
            id: record.container.clone()?,
            cookie: record.netns_cookie,
            sandbox: Arc::new(Rationed::new()),
        })
    }

    /// Its sandbox, if its engine's server answers there.
    pub(super) fn sandbox(&self) -> Option<Sandbox> {
        self.sandbox.get(|| {
            let file = match &self.file {
                ResolvFile::Described(all) => starting::resolv_conf(all, &self.id)?,
                ResolvFile::Recorded(file) => file.clone(),
            };
            let conf = ResolvConf::read(&file).ok()?;
            let pid = conf.listed?.process?;
            let dockers = || (is_alone(&conf) || listens(pid)).then_some(SERVER);
            Some(Sandbox {
                path: format!("/proc/{pid}/ns/net").into(),
                cookie: self.cookie,
                server: podmans_server(&conf).or_else(dockers)?,
            })
        })
    }
}

/// The network namespace of a container with a DNS server of its engine's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sandbox {
    path: PathBuf,
    cookie: u64,
    /// The server's address in that namespace.
    pub server: IpAddr,
}

impl Sandbox {
    /// The sandbox of a container on a Docker network that can ask the agent; `Some(None)` until Docker
    /// has told where it is.
    pub(super) fn of(record: &AttachmentRecord) -> Option<Option<Self>> {
        let path = record.sandbox.as_ref().and_then(Target::path);
        can_ask(record).then(|| path.map(|path| Self::dockers(path, record.netns_cookie)))
    }

    fn dockers(path: PathBuf, cookie: u64) -> Self {
        Self {
            path,
            cookie,
            server: SERVER,
        }
    }

    /// Runs `work` in the namespace; none if the path now refers to another one.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Option<T> {
        let netns = Netns::open(&self.path).ok()?;
        (netns.cookie().ok()? == self.cookie).then(|| netns.run(work).ok())?
    }
}

/// The sandbox that Docker has named for each endpoint, and whether it is new. A record names the
/// sandbox only once the container runs. Clones share the entries.
#[derive(Default, Clone)]
pub struct Sandboxes(Arc<Mutex<BTreeMap<String, (Sandbox, bool)>>>);

impl Sandboxes {
    pub(super) fn get(&self, endpoint: &str) -> Option<Sandbox> {
        Some(locked(&self.0).get(endpoint)?.0.clone())
    }

    /// Adds an endpoint's sandbox. Before Docker 28, that of a starting container does not exist yet.
    pub fn join(&self, endpoint: &str, path: &str) {
        if let Ok(cookie) = Netns::open(path.as_ref()).and_then(|netns| netns.cookie()) {
            let sandbox = Sandbox::dockers(path.into(), cookie);
            locked(&self.0).insert(endpoint.into(), (sandbox, true));
        }
    }

    /// The file of an endpoint's network namespace.
    pub fn path(&self, endpoint: &str) -> Option<PathBuf> {
        Some(self.get(endpoint)?.path)
    }

    pub fn remove(&self, endpoint: &str) {
        locked(&self.0).remove(endpoint);
    }

    /// An endpoint's sandbox, at the first call after [`Self::join`].
    pub fn take_new(&self, endpoint: &str) -> Option<PathBuf> {
        let mut sandboxes = locked(&self.0);
        let (sandbox, is_new) = sandboxes.get_mut(endpoint)?;
        std::mem::take(is_new).then(|| sandbox.path.clone())
    }
}
