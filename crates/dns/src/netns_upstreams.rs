//! The DNS servers that are asked from a container's namespace: its engine's, or its own. netpipe forwards
//! unknown names to them.

use std::fs::File;
use std::io::Read as _;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use crate::throttled_cache::CpuCostBasedTtlCache;
use netpipe_containers::starting;
use netpipe_exec::dns::divert::DOCKER_DNS_IP;
use netpipe_exec::dns::docker;
use netpipe_exec::dns::resolv_conf::{self, ResolvConf};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::Target;
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::procfile;

/// Podman searches this domain on the networks that have its server, aardvark-dns.
const PODMAN_SEARCH_DOMAIN: &str = "dns.podman";

/// The bytes that are read of a container's list of sockets, which hold 8,000 of them.
const MAX_PROC_NET_UDP_BYTES: u64 = 1 << 20;

/// The server of Podman's own that a file names.
pub fn find_podman_dns_server(conf: &ResolvConf) -> Option<IpAddr> {
    let first = resolv_conf::parse_nameservers(&conf.engines)
        .first()
        .copied();
    first.filter(|_| {
        resolv_conf::parse_search_domains(&conf.engines).contains(&PODMAN_SEARCH_DOMAIN)
    })
}

/// Whether Docker's server listens in the namespace of a process. Another server of the container may
/// have all addresses, and ask netpipe in turn.
fn is_docker_dns_listening(pid: u32) -> bool {
    let file = File::open(format!("/proc/{pid}/net/udp"));
    let sockets =
        file.and_then(|file| procfile::read_opened_file(file.take(MAX_PROC_NET_UDP_BYTES)));
    let own = format!(": {:08X}:", u32::from_ne_bytes([127, 0, 0, 11]));
    sockets.is_ok_and(|sockets| sockets.contains(&own))
}

/// A container that netpipe has connected itself, and that may be on a network with its engine's server
/// too, now or later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineDnsServerLocator {
    file: ResolvConfLocation,
    id: String,
    cookie: u64,
    /// The container decides how long its file and its list of sockets are.
    sandbox: Arc<CpuCostBasedTtlCache<Option<ServersQueriedInsideNetns>>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ResolvConfLocation {
    /// The directory in which its engine describes its containers.
    Described(PathBuf),
    Recorded(PathBuf),
}

impl EngineDnsServerLocator {
    pub(super) fn from_record(record: &AttachmentRecord) -> Option<Self> {
        let file = match (&record.at_start, &record.described_in) {
            (Some(_), Some(all)) => ResolvConfLocation::Described(all.clone()),
            _ => ResolvConfLocation::Recorded(record.resolv_conf.clone()?),
        };
        Some(Self {
            file,
            id: record.container.clone()?,
            cookie: record.netns_cookie,
            sandbox: Arc::new(CpuCostBasedTtlCache::new()),
        })
    }

    pub(super) fn find_path(&self) -> Option<PathBuf> {
        match &self.file {
            ResolvConfLocation::Described(all) => starting::find_resolv_conf(all, &self.id),
            ResolvConfLocation::Recorded(file) => Some(file.clone()),
        }
    }

    /// Its sandbox, if its engine's server answers there.
    pub(super) fn find_engine_dns_upstream(&self) -> Option<ServersQueriedInsideNetns> {
        self.sandbox.get_or_compute(|| {
            let conf = ResolvConf::read(&self.find_path()?).ok()?;
            let pid = conf.listed?.process?;
            let dockers = || {
                (conf.has_only_docker_nameserver() || is_docker_dns_listening(pid))
                    .then_some(DOCKER_DNS_IP)
            };
            let server = find_podman_dns_server(&conf).or_else(dockers)?;
            Some(ServersQueriedInsideNetns {
                servers: vec![server],
                ..ServersQueriedInsideNetns::with_docker_dns(netns_path_of_pid(pid), self.cookie)
            })
        })
    }
}

fn netns_path_of_pid(pid: u32) -> PathBuf {
    format!("/proc/{pid}/ns/net").into()
}

/// The network namespace of a container, with the servers that are asked there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServersQueriedInsideNetns {
    pub(super) path: PathBuf,
    pub(super) cookie: u64,
    pub servers: Vec<IpAddr>,
    /// The container decides how many sockets there are to search.
    pub(super) ports: Arc<CpuCostBasedTtlCache<Option<[u16; 2]>>>,
}

impl ServersQueriedInsideNetns {
    /// The sandbox that a record names. Docker's server knows the container's own servers, and asks them itself.
    pub(super) fn from_record(record: &AttachmentRecord) -> Option<Self> {
        let dns = record.dns.as_deref();
        let cookie = record.netns_cookie;
        if let Some(pid) = dns.and_then(|dns| dns.process) {
            return Some(Self::with_docker_dns(netns_path_of_pid(pid), cookie));
        }
        let dockers = Self::with_docker_dns(
            record.sandbox.as_ref().and_then(Target::netns_path)?,
            cookie,
        );
        if record.is_docker_endpoint() {
            return Some(dockers);
        }
        let servers = dns.map(|dns| dns.servers.clone());
        let servers = servers.filter(|all| !all.is_empty())?;
        Some(Self { servers, ..dockers })
    }

    pub(super) fn with_docker_dns(path: PathBuf, cookie: u64) -> Self {
        Self {
            path,
            cookie,
            servers: vec![DOCKER_DNS_IP],
            ports: Arc::new(CpuCostBasedTtlCache::new()),
        }
    }

    /// A tenant's router, from which the host's servers are asked by the tenant's exit.
    pub fn for_tenant_router(path: PathBuf, cookie: u64) -> Self {
        let servers = Vec::new();
        Self {
            servers,
            ..Self::with_docker_dns(path, cookie)
        }
    }

    /// The ports of Docker's server for UDP and TCP, which change when Docker restarts.
    pub(super) fn repair_nat_or_get_docker_ports(&self) -> Option<[u16; 2]> {
        self.ports
            .get_or_compute(|| self.run_in_netns(docker::restore_nat_or_find_dns_ports)?)
    }

    pub fn uses_docker_dns(&self) -> bool {
        self.servers == [DOCKER_DNS_IP]
    }

    /// The process by which the namespace is found.
    pub fn pid(&self) -> Option<u32> {
        let below = self.path.to_str()?.strip_prefix("/proc/")?;
        below.strip_suffix("/ns/net")?.parse().ok()
    }

    /// Runs `work` in the namespace; none if the path now refers to another one.
    pub fn run_in_netns<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Option<T> {
        let netns = Netns::open(&self.path).ok()?;
        let is_same = || netns::current_netns_cookie() == self.cookie;
        netns.run_inside(|| is_same().then(work)).ok()?
    }
}
