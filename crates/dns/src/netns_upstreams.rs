//! The DNS servers that netpipe has to query from inside a container's network namespace.
//!
//! Docker's server listens at `127.0.0.11` inside each container. Podman's server and `--dns`
//! servers are queried from the container too. A path such as `/proc/1234/ns/net` may later lead
//! somewhere else, so the namespace's cookie is checked each time it is entered.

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

/// The maximum number of bytes read from a container's /proc/net/udp, enough for 8,000 sockets.
const MAX_PROC_NET_UDP_BYTES: u64 = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServersQueriedInsideNetns {
    pub(super) path: PathBuf,
    /// The cookie that the namespace at `path` must have.
    pub(super) cookie: u64,
    /// The servers to query. Empty for a tenant's router, from which the host's servers are
    /// queried.
    pub servers: Vec<IpAddr>,
    /// Caches the UDP and TCP ports of Docker's DNS server, because the container controls how many
    /// sockets must be searched to find them.
    pub(super) ports: Arc<CpuCostBasedTtlCache<Option<[u16; 2]>>>,
}

impl ServersQueriedInsideNetns {
    /// Returns the upstream servers for an attachment, if its record names a namespace.
    ///
    /// In a Docker container that is Docker's DNS server, which forwards to the container's `--dns`
    /// servers itself. Any other container needs `--dns` servers, or the result is `None`.
    pub(super) fn from_record(record: &AttachmentRecord) -> Option<Self> {
        let dns = record.dns.as_deref();
        let cookie = record.netns_cookie;
        if let Some(pid) = dns.and_then(|dns| dns.process) {
            return Some(Self::with_docker_dns(netns_path_of_pid(pid), cookie));
        }

        let path = record.sandbox.as_ref().and_then(Target::netns_path)?;
        if record.is_docker_endpoint() {
            return Some(Self::with_docker_dns(path, cookie));
        }

        let servers = &dns?.servers;
        (!servers.is_empty()).then(|| Self::new(path, cookie, servers.clone()))
    }

    pub(super) fn for_recorded_netns(record: &AttachmentRecord) -> Option<Self> {
        let target = record.sandbox.as_ref().unwrap_or(&record.owner.target);
        Some(Self::new(target.netns_path()?, record.netns_cookie, Vec::new()))
    }

    fn new(path: PathBuf, cookie: u64, servers: Vec<IpAddr>) -> Self {
        Self { path, cookie, servers, ports: Arc::new(CpuCostBasedTtlCache::new()) }
    }

    pub(super) fn with_docker_dns(path: PathBuf, cookie: u64) -> Self {
        Self::new(path, cookie, vec![DOCKER_DNS_IP])
    }

    /// Creates an upstream that queries the host's DNS servers from inside a tenant's router.
    ///
    /// The queries then leave through the link or source address that the tenant's outbound traffic
    /// must use.
    pub fn for_tenant_router(path: PathBuf, cookie: u64) -> Self {
        let no_servers_of_its_own = Vec::new();
        Self::new(path, cookie, no_servers_of_its_own)
    }

    /// Finds out how to reach Docker's DNS server. Returns its `[UDP, TCP]` ports, which change
    /// when Docker restarts.
    ///
    /// Returns `None` if the server must be queried on port 53 instead. Docker's NAT rules for that
    /// port are then restored if necessary.
    pub(super) fn repair_nat_or_get_docker_ports(&self) -> Option<[u16; 2]> {
        self.ports.get_or_compute(|| self.run_in_netns(docker::restore_nat_or_find_dns_ports)?)
    }

    pub fn uses_docker_dns(&self) -> bool {
        self.servers == [DOCKER_DNS_IP]
    }

    /// Returns the PID through which the namespace is found, or `None` if it is found by another
    /// path.
    pub fn pid(&self) -> Option<u32> {
        let rest = self.path.to_str()?.strip_prefix("/proc/")?;
        rest.strip_suffix("/ns/net")?.parse().ok()
    }

    /// Runs `work` in the namespace. Returns `None` if the path cannot be opened or now refers to
    /// another namespace.
    pub fn run_in_netns<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Option<T> {
        let netns = Netns::open(&self.path).ok()?;
        let is_same = || netns::current_netns_cookie() == self.cookie;
        netns.run_inside(|| is_same().then(work)).ok()?
    }
}

pub fn find_podman_dns_server(conf: &ResolvConf) -> Option<IpAddr> {
    if !conf.lists_podman_dns_server() {
        return None;
    }
    resolv_conf::parse_nameservers(&conf.engine_lines).first().copied()
}

/// Returns whether Docker's DNS server listens in the namespace of process `pid`.
///
/// Only a socket on `127.0.0.11` counts: a server on the wildcard address may be the container's
/// own, which could query netpipe in turn.
fn is_docker_dns_listening(pid: u32) -> bool {
    let file = File::open(format!("/proc/{pid}/net/udp"));
    let sockets =
        file.and_then(|file| procfile::read_opened_file(file.take(MAX_PROC_NET_UDP_BYTES)));
    let docker_address = format!(": {:08X}:", u32::from_ne_bytes([127, 0, 0, 11]));
    sockets.is_ok_and(|sockets| sockets.contains(&docker_address))
}

/// Finds the container engine's DNS server for a container that netpipe has connected itself. Such
/// a container may also be on one of the engine's own networks, now or later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineDnsServerLocator {
    file: ResolvConfLocation,
    id: String,
    cookie: u64,
    /// Caches the engine's server once it has been looked up. The lookup may be slow, because the
    /// container controls the size of its resolv.conf and of its socket list.
    upstream_cache: Arc<CpuCostBasedTtlCache<Option<ServersQueriedInsideNetns>>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ResolvConfLocation {
    /// The directory in which the engine stores its containers' metadata. The path of the
    /// resolv.conf is read from that metadata.
    InEngineMetadata(PathBuf),
    InRecord(PathBuf),
}

impl EngineDnsServerLocator {
    pub(super) fn from_record(record: &AttachmentRecord) -> Option<Self> {
        // `at_start` marks a link that the container itself requests at each of its starts.
        let file = if record.at_start.is_some()
            && let Some(directory) = &record.described_in
        {
            ResolvConfLocation::InEngineMetadata(directory.clone())
        } else {
            ResolvConfLocation::InRecord(record.resolv_conf.clone()?)
        };
        Some(Self {
            file,
            id: record.container.clone()?,
            cookie: record.netns_cookie,
            upstream_cache: Arc::new(CpuCostBasedTtlCache::new()),
        })
    }

    pub(super) fn find_path(&self) -> Option<PathBuf> {
        match &self.file {
            ResolvConfLocation::InEngineMetadata(directory) => {
                starting::find_resolv_conf(directory, &self.id)
            }
            ResolvConfLocation::InRecord(file) => Some(file.clone()),
        }
    }

    /// Returns whether `name` is in the container's /etc/hostname, which both engines keep beside its
    /// resolv.conf. The container can write to that file.
    pub(super) fn is_container_hostname(&self, name: &str) -> bool {
        const MAX_FILE_BYTES: u64 = 256;

        let file = self.find_path().map(|path| path.with_file_name("hostname"));
        file.and_then(|file| netpipe_base::file::read_first_bytes(file, MAX_FILE_BYTES).ok())
            .is_some_and(|text| text.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
    }

    /// Returns the container's namespace, without servers.
    pub(super) fn find_netns(&self) -> Option<ServersQueriedInsideNetns> {
        let pid = ResolvConf::read(&self.find_path()?).ok()?.netpipe_server?.process?;
        let path = netns_path_of_pid(pid);
        Some(ServersQueriedInsideNetns::new(path, self.cookie, Vec::new()))
    }

    /// Returns the engine's DNS server and the container's namespace, if that server answers in the
    /// container.
    pub(super) fn find_engine_dns_upstream(&self) -> Option<ServersQueriedInsideNetns> {
        self.upstream_cache.get_or_compute(|| {
            let conf = ResolvConf::read(&self.find_path()?).ok()?;
            // netpipe's own entry in the file names a process of the container.
            let pid = conf.netpipe_server?.process?;
            let docker_server = || {
                (conf.has_only_docker_nameserver() || is_docker_dns_listening(pid))
                    .then_some(DOCKER_DNS_IP)
            };
            let server = find_podman_dns_server(&conf).or_else(docker_server)?;
            Some(ServersQueriedInsideNetns::new(netns_path_of_pid(pid), self.cookie, vec![server]))
        })
    }
}

fn netns_path_of_pid(pid: u32) -> PathBuf {
    format!("/proc/{pid}/ns/net").into()
}
