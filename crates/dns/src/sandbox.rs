//! The DNS servers that are asked from a container's namespace: its engine's, or its own. netpipe forwards
//! unknown names to them.

use std::fs::File;
use std::io::Read as _;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use crate::rationed::Rationed;
use netpipe_containers::starting;
use netpipe_exec::dns::divert::DOCKERS;
use netpipe_exec::dns::docker;
use netpipe_exec::dns::resolver::{self, ResolvConf};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::Target;
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::procfile;

/// Podman searches this domain on the networks that have its server, aardvark-dns.
const PODMANS_DOMAIN: &str = "dns.podman";

/// The bytes that are read of a container's list of sockets, which hold 8,000 of them.
const SOCKETS: u64 = 1 << 20;

/// The server of Podman's own that a file names.
pub fn podmans_server(conf: &ResolvConf) -> Option<IpAddr> {
    let first = resolver::servers(&conf.engines).first().copied();
    first.filter(|_| resolver::domains(&conf.engines).contains(&PODMANS_DOMAIN))
}

/// Whether Docker's server listens in the namespace of a process. Another server of the container may
/// have all addresses, and ask netpipe in turn.
fn listens(pid: u32) -> bool {
    let file = File::open(format!("/proc/{pid}/net/udp"));
    let sockets = file.and_then(|file| procfile::read_open(file.take(SOCKETS)));
    let own = format!(": {:08X}:", u32::from_ne_bytes([127, 0, 0, 11]));
    sockets.is_ok_and(|sockets| sockets.contains(&own))
}

/// A container that netpipe has connected itself, and that may be on a network with its engine's server
/// too, now or later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Started {
    file: ResolvFile,
    id: String,
    cookie: u64,
    /// The container decides how long its file and its list of sockets are.
    sandbox: Arc<Rationed<Option<Sandbox>>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ResolvFile {
    /// The directory in which its engine describes its containers.
    Described(PathBuf),
    Recorded(PathBuf),
}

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

    pub(super) fn file(&self) -> Option<PathBuf> {
        match &self.file {
            ResolvFile::Described(all) => starting::resolv_conf(all, &self.id),
            ResolvFile::Recorded(file) => Some(file.clone()),
        }
    }

    /// Its sandbox, if its engine's server answers there.
    pub(super) fn sandbox(&self) -> Option<Sandbox> {
        self.sandbox.get(|| {
            let conf = ResolvConf::read(&self.file()?).ok()?;
            let pid = conf.listed?.process?;
            let dockers = || (conf.has_only_dockers() || listens(pid)).then_some(DOCKERS);
            let server = podmans_server(&conf).or_else(dockers)?;
            Some(Sandbox {
                servers: vec![server],
                ..Sandbox::dockers(path_of(pid), self.cookie)
            })
        })
    }
}

fn path_of(pid: u32) -> PathBuf {
    format!("/proc/{pid}/ns/net").into()
}

/// The network namespace of a container, with the servers that are asked there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sandbox {
    pub(super) path: PathBuf,
    pub(super) cookie: u64,
    pub servers: Vec<IpAddr>,
    /// The container decides how many sockets there are to search.
    pub(super) ports: Arc<Rationed<Option<[u16; 2]>>>,
}

impl Sandbox {
    /// The sandbox that a record names. Docker's server knows the container's own servers, and asks them itself.
    pub(super) fn of(record: &AttachmentRecord) -> Option<Self> {
        let (dns, cookie) = (record.dns.as_deref(), record.netns_cookie);
        if let Some(pid) = dns.and_then(|dns| dns.process) {
            return Some(Self::dockers(path_of(pid), cookie));
        }
        let dockers = Self::dockers(record.sandbox.as_ref().and_then(Target::path)?, cookie);
        if record.is_dockers() {
            return Some(dockers);
        }
        let servers = dns.map(|dns| dns.servers.clone());
        let servers = servers.filter(|all| !all.is_empty())?;
        Some(Self { servers, ..dockers })
    }

    pub(super) fn dockers(path: PathBuf, cookie: u64) -> Self {
        Self {
            path,
            cookie,
            servers: vec![DOCKERS],
            ports: Arc::new(Rationed::new()),
        }
    }

    /// A tenant's router, from which the host's servers are asked by the tenant's exit.
    pub fn router(path: PathBuf, cookie: u64) -> Self {
        let servers = Vec::new();
        Self {
            servers,
            ..Self::dockers(path, cookie)
        }
    }

    /// The ports of Docker's server for UDP and TCP, which change when Docker restarts.
    pub(super) fn dockers_ports(&self) -> Option<[u16; 2]> {
        self.ports.get(|| self.run(docker::choose_ports)?)
    }

    pub fn is_dockers(&self) -> bool {
        self.servers == [DOCKERS]
    }

    /// The process by which the namespace is found.
    pub fn process(&self) -> Option<u32> {
        let below = self.path.to_str()?.strip_prefix("/proc/")?;
        below.strip_suffix("/ns/net")?.parse().ok()
    }

    /// Runs `work` in the namespace; none if the path now refers to another one.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Option<T> {
        let netns = Netns::open(&self.path).ok()?;
        let is_same = || netns::cookie_here() == self.cookie;
        netns.run(|| is_same().then(work)).ok()?
    }
}
