//! What a host knows of its fabric without the store: the directory `fabric` in its state directory.

use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::shared_config::SharedStoreConfig;
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_plan::router::LocalOverlayConfig;
use netpipe_registry::fabric::{self, FabricRecord};
use netpipe_registry::record::{RECORD_VERSION, decode, encode};
use netpipe_spec::IfName;
use netpipe_store::KvClientConfig;
use netpipe_store::client_config::{ClientTlsFiles, UserCredentials};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;

/// The name in the certificates of managers. Their addresses may change.
pub const MANAGER_TLS_NAME: &str = "manager.netpipe.internal";

/// How long a healthy member may take to answer a read.
const MEMBER_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The lock that `leave` takes while it moves the host's records to the local store. Docker's calls share it.
pub const STORE_SWITCH_LOCK: (&str, &str) = ("switch", "the host's records");

/// The files of the directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FabricFileName {
    /// A host is in a fabric while this file exists.
    Membership,
    /// The membership of a host that has begun to leave, until the fabric has removed it.
    Leaving,
    Ca,
    /// Only managers have it.
    CaKey,
    /// The earlier CAs, with the signatures that lead from them to this one.
    CaHistory,
    /// A CA that is being installed.
    CaPending,
    /// The hosts that were removed from the fabric.
    Removed,
    Key,
    Certificate,
    /// A manager's certificate for the same key, with all rights in the store.
    ManagerCertificate,
    WireguardKey,
    /// The other hosts and their containers, as the agent last knew them.
    Mesh,
    /// The part of that mesh that a restored store still lacks.
    Awaited,
    /// The reused addresses that are blocked for hosts which still know their previous holders.
    Blocked,
    /// The attachments of other hosts, as the agent last knew them.
    Attachments,
    /// The ports on every host, as the agent last knew them.
    Ports,
    /// The other hosts that do not answer the agent's probes.
    Unreachable,
    /// The data directory of its member of the store.
    Member,
    /// The error with which that member has last exited, for `status`.
    MemberError,
    /// The data that `fabric restore` has prepared, until the controller puts it in the member's place.
    RestoredMember,
    /// A request to the controller to make this host's member the only one.
    Recover,
    /// The SSH destinations that `fabric add` has used.
    Destinations,
    Log,
    EtcdCa,
    EtcdCertificate,
    EtcdKey,
    EtcdPassword,
}

pub fn fabric_dir_path(state_dir: &Path) -> PathBuf {
    state_dir.join("fabric")
}

/// The daily backups, and the data of former members. Leaving a fabric does not remove this directory.
pub fn backup_dir_path(state_dir: &Path) -> PathBuf {
    state_dir.join("backups")
}

/// The hint that leads to `fabric restore`, with this host's latest daily backup if it has one.
pub fn format_restore_hint(state_dir: &Path, condition: &str) -> String {
    let latest = list_daily_backups(state_dir).pop();
    let file = latest.map_or("FILE".into(), |path| path.display().to_string());
    format!("{condition}: netpipe fabric restore {file}")
}

/// The daily backups, oldest first. One from the future was made by a wrong clock, and counts as older than all others.
pub fn list_daily_backups(state_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(backup_dir_path(state_dir))
        .into_iter()
        .flatten();
    let mut all: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    all.retain(|path| path.extension().is_some_and(|ending| ending == "backup"));
    let tomorrow = SystemTime::now() + Duration::from_hours(24);
    let made = |path: &Path| path.metadata().and_then(|it| it.modified());
    all.sort_by_cached_key(|path| (made(path).is_ok_and(|at| at < tomorrow), path.clone()));
    all
}

/// Removes a directory, in which an agent that has not noticed the end of the membership may still make a file.
pub fn remove_dir_with_retries(directory: &Path) -> Result<()> {
    use std::io::ErrorKind::{DirectoryNotEmpty, NotFound};
    loop {
        match std::fs::remove_dir_all(directory) {
            Err(error) if error.kind() == DirectoryNotEmpty => {}
            Err(error) if error.kind() == NotFound => return Ok(()),
            done => return done.or_file_error("remove", directory),
        }
    }
}

impl FabricFileName {
    pub fn path(self, state_dir: &Path) -> PathBuf {
        fabric_dir_path(state_dir).join(match self {
            Self::Membership => "membership.json",
            Self::Leaving => "leaving.json",
            Self::Ca => "ca.crt",
            Self::CaKey => "ca.key",
            Self::CaHistory => "ca-history.json",
            Self::CaPending => "ca-pending.json",
            Self::Removed => "removed.json",
            Self::Key => "host.key",
            Self::Certificate => "host.crt",
            Self::ManagerCertificate => "manager.crt",
            Self::WireguardKey => "wireguard.key",
            Self::Mesh => "mesh.json",
            Self::Awaited => "mesh-awaited.json",
            Self::Blocked => "blocked.json",
            Self::Attachments => "attachments.json",
            Self::Ports => "ports.json",
            Self::Unreachable => "unreachable.json",
            Self::Member => "member",
            Self::MemberError => "member/error",
            Self::RestoredMember => "member.restored",
            Self::Recover => "recover",
            Self::Destinations => "destinations.json",
            Self::Log => "controller.log",
            Self::EtcdCa => "etcd-ca.crt",
            Self::EtcdCertificate => "etcd.crt",
            Self::EtcdKey => "etcd.key",
            Self::EtcdPassword => "etcd.password",
        })
    }

    /// None if it is missing.
    pub fn read_if_exists(self, state_dir: &Path) -> Result<Option<String>> {
        let path = self.path(state_dir);
        match fs::read_to_string(&path) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                Ok(None)
            }
            text => text.map(Some).or_file_error("read", &path),
        }
    }

    /// The value in a file of JSON; none if the file is missing.
    pub fn read_json<T: serde::de::DeserializeOwned>(self, state_dir: &Path) -> Result<Option<T>> {
        let parsed = self
            .read_if_exists(state_dir)?
            .map(|it| serde_json::from_str(&it));
        let parsed = parsed.transpose();
        parsed.or_file_error("read", &self.path(state_dir))
    }

    pub fn read(self, state_dir: &Path) -> Result<String> {
        let path = self.path(state_dir);
        fs::read_to_string(&path).or_file_error("read", &path)
    }

    /// Replaces the file atomically and durably. Only its owner can read it.
    pub fn write(self, state_dir: &Path, bytes: impl AsRef<[u8]>) -> Result<()> {
        let path = self.path(state_dir);
        let above = fabric_dir_path(state_dir);
        // No parents: a state directory that was removed stays away.
        match fs::DirBuilder::new().mode(0o700).create(&above) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            made => made.or_file_error("write", &path)?,
        }
        file::write_atomically(&path, bytes.as_ref(), FileMode::Private, Durability::Synced)
    }

    pub fn remove(self, state_dir: &Path) -> Result<()> {
        let path = self.path(state_dir);
        let removed = match self {
            Self::Member | Self::RestoredMember => fs::remove_dir_all(&path),
            _ => fs::remove_file(&path),
        };
        file::none_if_not_found(removed)
            .map(drop)
            .or_file_error("remove", &path)
    }
}

/// The etcd that a fabric lives in, without its files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalEtcdConfig {
    pub urls: String,
    pub prefix: String,
    pub server_name: Option<String>,
    pub user: Option<String>,
    #[serde(default)]
    pub sources: OriginalTlsFilePaths,
}

/// The files that `fabric init` was given. A host that has them follows their renewals.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalTlsFilePaths {
    pub ca: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricMembership {
    pub version: u32,
    pub fabric: FabricRecord,
    /// None if the fabric has members of its own.
    pub etcd: Option<ExternalEtcdConfig>,
    pub name: String,
    pub number: u16,
    /// The address that its packets leave with, and that which the others see.
    pub local: IpAddr,
    pub address: IpAddr,
    pub behind_nat: bool,
    pub mtu: u32,
    /// `local` and `mtu` as they were given or found at first. The host returns to them whenever it can.
    pub chosen: (IpAddr, u32),
    /// Whether its own member votes, and so answers.
    pub votes: bool,
    /// Whether the member's data, if there is any, belongs to the store of an earlier epoch.
    #[serde(default)]
    pub is_member_superseded: bool,
    #[serde(default)]
    pub fixed: PinnedUnderlay,
}

/// What a host keeps to when its network changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PinnedUnderlay {
    /// Whether `--advertise` has named one of its own addresses. It then waits for that one, and takes no other.
    pub is_given: bool,
    /// The interface that alone may carry its unencrypted packets, because that may be a VPN's.
    pub link: Option<IfName>,
    /// Its WireGuard port, unless that is the fabric's.
    pub port: Option<u16>,
}

impl FabricMembership {
    /// A host that does not vote, and that others reach at its own address. It has the number of the first host.
    pub fn new(fabric: FabricRecord, name: &str, local: IpAddr, mtu: u32) -> Self {
        Self {
            version: RECORD_VERSION,
            fabric,
            etcd: None,
            name: name.to_owned(),
            number: 1,
            local,
            address: local,
            behind_nat: false,
            mtu,
            chosen: (local, mtu),
            votes: false,
            is_member_superseded: false,
            fixed: PinnedUnderlay::default(),
        }
    }

    pub fn read(state_dir: &Path) -> Result<Option<Self>> {
        let path = FabricFileName::Membership.path(state_dir);
        // Other users have no store here either, and are told so.
        if !path.exists() {
            return Ok(None);
        }
        let text = FabricFileName::Membership.read_if_exists(state_dir)?;
        let read = |text: String| decode(path.as_os_str().as_encoded_bytes(), text.as_bytes());
        text.map(read).transpose()
    }

    pub fn write(&self, state_dir: &Path) -> Result<()> {
        FabricFileName::Membership.write(state_dir, encode(self)?)
    }

    /// Changes the file, if the host is in a fabric. Returns it as it is afterwards.
    pub fn update_file(state_dir: &Path, change: impl FnOnce(&mut Self)) -> Result<Option<Self>> {
        let _lock = Self::lock(state_dir)?;
        let Some(before) = Self::read(state_dir)? else {
            return Ok(None);
        };
        let mut after = before.clone();
        change(&mut after);
        if after != before {
            after.write(state_dir)?;
        }
        Ok(Some(after))
    }

    /// Removes the file, so that no change brings it back.
    pub fn remove_file(state_dir: &Path) -> Result<()> {
        let _lock = Self::lock(state_dir)?;
        FabricFileName::Membership.remove(state_dir)
    }

    fn lock(state_dir: &Path) -> Result<lock::FileLock> {
        lock::acquire_exclusive(state_dir, "membership", "", &Interrupt::default())
    }

    /// Adopts the fabric's record from the store or a manager, unless that record is older. A later epoch ends
    /// this host's member, which could otherwise form a second store with the other former voters.
    pub fn adopt_newer_fabric_record(&mut self, fabric: FabricRecord) {
        if fabric.id == self.fabric.id && fabric.generation > self.fabric.generation {
            if self.etcd.is_none() && fabric.epoch() > self.fabric.epoch() {
                (self.votes, self.is_member_superseded) = (false, true);
            }
            self.fabric = fabric;
        }
    }

    pub fn overlay_config(&self) -> LocalOverlayConfig {
        LocalOverlayConfig {
            transport: self.fabric.transport,
            port: self.fixed.port.or(self.fabric.port),
            fabric_port: self.fabric.port,
            number: self.number,
            local: self.local,
            behind_nat: self.behind_nat,
            mtu: self.mtu,
        }
    }

    pub fn loopback_address(&self) -> IpAddr {
        match self.local {
            IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        }
    }

    /// The managers, as this host reaches them. A voter's own comes first, and works at any address.
    pub fn manager_addresses(&self) -> Vec<IpAddr> {
        let others = self.fabric.managers.iter().copied();
        let others = others.filter(|ip| !self.votes || *ip != self.address);
        let own = self.votes.then(|| self.loopback_address());
        own.into_iter().chain(others).collect()
    }

    /// The addresses of the managers other than this host.
    pub fn other_manager_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.fabric.managers.iter().copied();
        all.filter(|ip| *ip != self.address)
    }

    /// Whether the member at this address has the fabric's latest data. A member that lags, or has no majority, cannot
    /// answer such a read.
    pub fn probe_store_member(
        &self,
        state_dir: &Path,
        certificate: FabricFileName,
        ip: IpAddr,
    ) -> bool {
        let mut single = self.clone();
        (single.votes, single.fabric.managers) = (false, vec![ip]);
        let read = |mut remote: SharedStoreConfig| {
            remote.access.request_timeout = MEMBER_READ_TIMEOUT / 2;
            fabric::read_fabric_record(&*remote.connect(&self.name, Some(MEMBER_READ_TIMEOUT))?)
        };
        let stored = single
            .shared_store_config(state_dir, certificate)
            .and_then(read);
        stored.is_ok_and(|stored| stored.is_some_and(|stored| stored.id == self.fabric.id))
    }

    /// Asks the members at these addresses at once.
    pub fn probe_store_members(
        &self,
        state_dir: &Path,
        certificate: FabricFileName,
        all: &[IpAddr],
    ) -> Vec<bool> {
        std::thread::scope(|scope| {
            let ask =
                |&ip| scope.spawn(move || self.probe_store_member(state_dir, certificate, ip));
            let asked: Vec<_> = all.iter().map(ask).collect();
            Vec::from_iter(
                asked
                    .into_iter()
                    .map(|thread| thread.join().unwrap_or(false)),
            )
        })
    }

    /// The store's endpoints, with one of the host's certificates.
    pub fn shared_store_config(
        &self,
        state_dir: &Path,
        certificate: FabricFileName,
    ) -> Result<SharedStoreConfig> {
        let state_dir = &std::path::absolute(state_dir).or_file_error("find", state_dir)?;
        let there = |file: FabricFileName| Some(file.path(state_dir)).filter(|path| path.exists());
        let Some(etcd) = &self.etcd else {
            let url = |ip| format!("https://{}", SocketAddr::new(ip, self.fabric.client_port()));
            let urls: Vec<_> = self.manager_addresses().into_iter().map(url).collect();
            let mut access = KvClientConfig::parse_endpoints(&urls.join(","))?;
            access.tls = ClientTlsFiles {
                ca: Some(FabricFileName::Ca.path(state_dir)),
                cert: Some(certificate.path(state_dir)),
                key: Some(FabricFileName::Key.path(state_dir)),
                server_name: Some(MANAGER_TLS_NAME.into()),
            };
            let prefix = String::new();
            return Ok(SharedStoreConfig { access, prefix });
        };
        let mut access = KvClientConfig::parse_endpoints(&etcd.urls)?;
        access.tls = ClientTlsFiles {
            ca: there(FabricFileName::EtcdCa),
            cert: there(FabricFileName::EtcdCertificate),
            key: there(FabricFileName::EtcdKey),
            server_name: etcd.server_name.clone(),
        };
        if let Some(name) = etcd.user.clone() {
            let password = FabricFileName::EtcdPassword.read(state_dir)?;
            access.user = Some(UserCredentials { name, password });
        }
        let prefix = etcd.prefix.clone();
        Ok(SharedStoreConfig { access, prefix })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_directory_goes_while_files_are_made_in_it() {
        let above = tempfile::tempdir().unwrap();
        let directory = above.path().join("copy");
        for _ in 0..50 {
            std::fs::create_dir(&directory).unwrap();
            let write = |nth: u8| std::fs::write(directory.join(nth.to_string()), "");
            std::thread::scope(|scope| {
                write(0).unwrap();
                scope.spawn(|| (1..50).try_for_each(write));
                super::remove_dir_with_retries(&directory).unwrap();
            });
            assert!(!directory.exists());
        }
    }
}
