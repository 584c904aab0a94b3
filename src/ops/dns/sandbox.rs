//! The DNS server that an engine runs in a container's namespace. The agent forwards unknown names to it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::rationed::Rationed;
use crate::exec::resolver::{self, ResolvConf};
use crate::registry::record::AttachmentRecord;
use crate::resolve::starting;
use crate::spec::Target;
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
        let (cookie, server) = (record.netns_cookie, SERVER);
        can_ask(record).then(|| {
            path.map(|path| Self {
                path,
                cookie,
                server,
            })
        })
    }

    /// Runs `work` in the namespace; none if the path now refers to another one.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Option<T> {
        let netns = Netns::open(&self.path).ok()?;
        (netns.cookie().ok()? == self.cookie).then(|| netns.run(work).ok())?
    }
}

/// A link that Docker has been told to move into a sandbox. Its record names the sandbox only once the
/// container runs.
struct Joined {
    sandbox: Sandbox,
    is_new: bool,
}

/// Those links by Docker's ids.
fn all_joined() -> MutexGuard<'static, BTreeMap<String, Joined>> {
    static ALL: Mutex<BTreeMap<String, Joined>> = Mutex::new(BTreeMap::new());
    ALL.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn joined(endpoint: &str) -> Option<Sandbox> {
    Some(all_joined().get(endpoint)?.sandbox.clone())
}

/// Notes the sandbox that Docker names for a link. Before version 28, that of a starting container is
/// not there yet.
pub fn joins(endpoint: &str, sandbox: &str) {
    let (path, server) = (PathBuf::from(sandbox), SERVER);
    if let Ok(cookie) = Netns::open(&path).and_then(|netns| netns.cookie()) {
        let (sandbox, is_new) = (
            Sandbox {
                path,
                cookie,
                server,
            },
            true,
        );
        all_joined().insert(endpoint.into(), Joined { sandbox, is_new });
    }
}

pub fn forget(endpoint: &str) {
    all_joined().remove(endpoint);
}

/// The sandbox of a link, at the first call after [`joins`].
pub fn newly_joined(endpoint: &str) -> Option<PathBuf> {
    let mut all = all_joined();
    let one = all.get_mut(endpoint)?;
    std::mem::take(&mut one.is_new).then(|| one.sandbox.path.clone())
}
