//! What a host knows about its fabric without asking the store. Start at `FabricMembership`.
//!
//! A host cannot read from the store how to reach it, and it must know its own name, number and
//! address while the store is down. It therefore keeps these facts in its state directory.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::shared_config::SharedStoreConfig;
use super::wireguard_port;
use netpipe_base::{Result, ResultExt as _};
use netpipe_plan::router::LocalOverlayConfig;
use netpipe_registry::fabric::{self, FabricRecord};
use netpipe_registry::record::{RECORD_VERSION, decode, encode};
use netpipe_spec::{FabricTransport, HexBytes32, IfName};
use netpipe_store::KvClientConfig;
use netpipe_store::client_config::{ClientTlsFiles, UserCredentials};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;

pub use super::fabric_files::{
    FabricFileName, backup_dir_path, fabric_dir_path, format_restore_hint, list_daily_backups,
    remove_dir_with_retries,
};

/// The TLS server name in every manager's certificate. It is used instead of an address, because
/// addresses may change.
pub const MANAGER_TLS_NAME: &str = "manager.netpipe.internal";

/// How long a healthy store member may take to respond to a read.
const MEMBER_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The class and name of the lock that `fabric leave` takes exclusively while it moves the host's
/// records to the embedded store. The Docker plugin takes it shared.
pub const STORE_SWITCH_LOCK: (&str, &str) = ("switch", "the host's records");

/// This host's place in its fabric, as saved in `membership.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricMembership {
    pub version: u32,
    /// This host's copy of the fabric's own record, which lists the managers.
    pub fabric: FabricRecord,
    /// The external etcd, or `None` if the fabric runs its own store.
    pub etcd: Option<ExternalEtcdConfig>,
    /// The digests of credentials in this host's own settings that the fabric's have replaced. The
    /// settings and their files are the administrator's, so they are overruled instead of edited.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced_credentials: Vec<HexBytes32>,
    /// The URLs that the fabric's etcd no longer has. Settings that name one are overruled too.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub replaced_urls: BTreeSet<String>,
    pub name: String,
    pub number: u16,
    /// The source address of this host's packets.
    pub local: IpAddr,
    /// The address at which the other hosts see this host.
    pub address: IpAddr,
    pub behind_nat: bool,
    pub mtu: u32,
    /// The initially given or detected values of `local` and `mtu`. The host returns to them
    /// whenever it can.
    pub chosen: (IpAddr, u32),
    /// Whether this host's store member is a voter, and so can serve requests.
    pub votes: bool,
    /// Whether the data of this host's store member, if any, dates from before the store's last
    /// recovery or restore.
    #[serde(default)]
    pub is_member_superseded: bool,
    /// The settings that the host keeps when its network changes.
    #[serde(default)]
    pub fixed: PinnedUnderlay,
}

/// The underlay settings that a host keeps when its network changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PinnedUnderlay {
    /// Whether `--advertise` named one of the host's own addresses. The host then waits for that
    /// address, and uses no other.
    pub is_given: bool,
    /// The only interface allowed to carry the host's unencrypted fabric packets, because it may be
    /// a VPN's.
    pub link: Option<IfName>,
    /// The host's WireGuard port, or `None` if it uses the fabric's.
    pub port: Option<u16>,
}

/// The settings of the external etcd that stores a fabric, without the contents of its TLS files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalEtcdConfig {
    pub urls: String,
    pub prefix: String,
    pub server_name: Option<String>,
    pub user: Option<String>,
    #[serde(default)]
    pub sources: OriginalTlsFilePaths,
}

/// The paths of the TLS files that were passed to `fabric init`. A host that has these files picks
/// up their renewals.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalTlsFilePaths {
    pub ca: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

impl FabricMembership {
    /// Builds the membership of a non-voting host that other hosts reach at its local address. Its
    /// host number starts as 1.
    pub fn new(fabric: FabricRecord, name: &str, local: IpAddr, mtu: u32) -> Self {
        Self {
            version: RECORD_VERSION,
            fabric,
            etcd: None,
            replaced_credentials: Vec::new(),
            replaced_urls: BTreeSet::new(),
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

    /// Reads `membership.json`. Returns `None` if the host is in no fabric, or if the caller may
    /// not see the file.
    pub fn read(state_dir: &Path) -> Result<Option<Self>> {
        let path = FabricFileName::Membership.path(state_dir);
        // Treat a file that cannot be seen as missing: unprivileged users then get the usual error
        // for the store.
        if !path.exists() {
            return Ok(None);
        }

        let text = FabricFileName::Membership.read_if_exists(state_dir)?;
        let parse = |text: String| decode(path.as_os_str().as_encoded_bytes(), text.as_bytes());
        text.map(parse).transpose()
    }

    pub fn write(&self, state_dir: &Path) -> Result<()> {
        FabricFileName::Membership.write(state_dir, encode(self)?)
    }

    /// Applies `change` to the membership file, and returns the new membership. Returns `None` if
    /// the host is in no fabric.
    pub fn update_membership_file(
        state_dir: &Path,
        change: impl FnOnce(&mut Self),
    ) -> Result<Option<Self>> {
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

    /// Removes the membership file under its lock, so that no concurrent update writes it back.
    pub fn remove_file(state_dir: &Path) -> Result<()> {
        let _lock = Self::lock(state_dir)?;
        FabricFileName::Membership.remove(state_dir)
    }

    fn lock(state_dir: &Path) -> Result<lock::FileLock> {
        // There is one such lock per state directory, so its name is empty. With the default
        // `Interrupt`, no signal ends the wait.
        lock::acquire_exclusive(state_dir, "membership", "", &Interrupt::default())
    }

    /// Replaces this host's copy of the fabric record with `fabric`, if that is newer. If the store
    /// has since been recovered or restored, also flags this host's store member as superseded, so
    /// that it cannot form a second store with the other former voters.
    pub fn adopt_newer_fabric_record(&mut self, mut fabric: FabricRecord) {
        let is_newer = fabric.id == self.fabric.id && fabric.generation > self.fabric.generation;
        if !is_newer {
            return;
        }

        // A later epoch means that the store has been recovered or restored since this host last
        // heard. With an external etcd, the host has no member to retire.
        if self.etcd.is_none() && fabric.epoch() > self.fabric.epoch() {
            self.votes = false;
            self.is_member_superseded = true;
        }
        self.adopt_fabric_tunnel_transport(&fabric);
        fabric.copy_transport_from(&self.fabric);
        self.fabric = fabric;
    }

    /// Takes the generation and the transport of `fabric` if it is newer, before a new epoch begins.
    pub fn adopt_newer_generation_and_transport(&mut self, fabric: &FabricRecord) {
        if fabric.generation > self.fabric.generation {
            self.fabric.generation = fabric.generation;
            self.adopt_fabric_tunnel_transport(fabric);
        }
    }

    /// Takes the transport of `fabric`, and a free port if it is WireGuard. Only a later command
    /// ends encryption, and not an older record that a restore has brought back.
    pub fn adopt_fabric_tunnel_transport(&mut self, fabric: &FabricRecord) {
        if fabric.predates_switch_to_wireguard(&self.fabric) {
            return;
        }

        let former = self.fabric.transport;
        let known_choice = self.fabric.transport_chosen;
        self.fabric.copy_transport_from(fabric);
        if fabric.transport != former {
            self.assign_free_wireguard_port_if_taken();
        }
        if fabric.transport == FabricTransport::Wireguard {
            // A restored record may name an earlier choice, which a second restore could outdate.
            self.fabric.transport_chosen = fabric.transport_chosen.max(known_choice);
            self.fixed.link = None;
        }
    }

    /// Gives the host a port of its own if the fabric's WireGuard port is taken, and none otherwise.
    pub fn assign_free_wireguard_port_if_taken(&mut self) {
        let is_wireguard = self.fabric.transport == FabricTransport::Wireguard;
        let first = self.fabric.port.filter(|_| is_wireguard);
        let free = first.and_then(|first| wireguard_port::find_free(first..=u16::MAX, &[]));
        self.fixed.port = free.filter(|port| Some(*port) != first);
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

    /// Returns the addresses at which this host reaches the managers. A voter lists its loopback
    /// address first, which works whatever its own address is.
    pub fn manager_addresses(&self) -> Vec<IpAddr> {
        if !self.votes {
            return self.fabric.managers.clone();
        }

        let mut addresses = vec![self.loopback_address()];
        addresses.extend(self.other_manager_addresses());
        addresses
    }

    pub fn other_manager_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.fabric.managers.iter().copied().filter(|ip| *ip != self.address)
    }

    /// Returns whether the store member at `ip` serves a linearizable read of the fabric's record.
    /// A member that lags, or has no quorum, cannot.
    pub fn can_store_member_serve_read(
        &self,
        state_dir: &Path,
        certificate: FabricFileName,
        ip: IpAddr,
    ) -> bool {
        let fabric_record = self.read_fabric_record_from_member(state_dir, certificate, ip);
        matches!(fabric_record, Ok(Some(record)) if record.id == self.fabric.id)
    }

    /// Reads the fabric's record from the store member at `ip`, without falling back to another.
    fn read_fabric_record_from_member(
        &self,
        state_dir: &Path,
        certificate: FabricFileName,
        ip: IpAddr,
    ) -> Result<Option<FabricRecord>> {
        // Derive the connection settings as for a host that knows only this manager, and so does not
        // try its own loopback address either.
        let mut single_manager = self.clone();
        single_manager.votes = false;
        single_manager.fabric.managers = vec![ip];

        let mut remote = single_manager.shared_store_config(state_dir, certificate)?;
        remote.access.request_timeout = MEMBER_READ_TIMEOUT / 2;
        let kv = remote.connect(&self.name, Some(MEMBER_READ_TIMEOUT))?;
        fabric::read_fabric_record(&*kv)
    }

    pub fn probe_store_members_in_parallel(
        &self,
        state_dir: &Path,
        certificate: FabricFileName,
        addresses: &[IpAddr],
    ) -> Vec<bool> {
        std::thread::scope(|scope| {
            let spawn_probe = |&ip| {
                scope.spawn(move || self.can_store_member_serve_read(state_dir, certificate, ip))
            };
            // Start all threads before joining the first. A probe that panics counts as no
            // response.
            let threads: Vec<_> = addresses.iter().map(spawn_probe).collect();
            Vec::from_iter(threads.into_iter().map(|thread| thread.join().unwrap_or(false)))
        })
    }

    /// Returns the connection settings for the fabric's store, whether that is an external etcd or
    /// the managers' own.
    ///
    /// `certificate` selects the file with which the host identifies itself to the managers' store.
    /// An external etcd has its own files.
    pub fn shared_store_config(
        &self,
        state_dir: &Path,
        certificate: FabricFileName,
    ) -> Result<SharedStoreConfig> {
        let state_dir = &std::path::absolute(state_dir).or_file_error("find", state_dir)?;
        match &self.etcd {
            Some(etcd) => etcd.store_config(state_dir),
            None => self.build_manager_hosted_store_config(state_dir, certificate),
        }
    }

    /// Makes `etcd` the fabric's, and remembers the URLs that it replaces.
    pub fn set_etcd_and_remember_old_urls(&mut self, etcd: ExternalEtcdConfig) {
        if let Some(former) = &self.etcd {
            self.replaced_urls.extend(former.list_urls());
        }
        self.replaced_urls = &self.replaced_urls - &etcd.list_urls();
        self.etcd = Some(etcd);
    }

    /// Returns `configured`, with the current URLs of the fabric's etcd if it names a former one.
    pub fn substitute_current_etcd_urls(
        &self,
        mut configured: SharedStoreConfig,
    ) -> Result<SharedStoreConfig> {
        if let Some(etcd) = &self.etcd
            && configured.urls().iter().any(|url| self.replaced_urls.contains(url))
        {
            configured.access.endpoints =
                etcd.to_store_config_without_credentials()?.access.endpoints;
        }
        Ok(configured)
    }

    /// Returns `configured`, the host's own settings for the fabric's etcd. If these have no
    /// credentials, or replaced ones, the result has the fabric's.
    pub fn fill_in_fabric_etcd_credentials(
        &self,
        state_dir: &Path,
        mut configured: SharedStoreConfig,
    ) -> Result<SharedStoreConfig> {
        let replaced = &self.replaced_credentials;
        let is_replaced =
            || !replaced.is_empty() && replaced.contains(&configured.hash_credentials());
        if self.etcd.is_some() && (!configured.has_credentials() || is_replaced()) {
            let fabric_store = self.shared_store_config(state_dir, FabricFileName::Certificate)?;
            configured.access.tls = fabric_store.access.tls;
            configured.access.user = fabric_store.access.user;
        }
        Ok(configured)
    }

    fn build_manager_hosted_store_config(
        &self,
        state_dir: &Path,
        certificate: FabricFileName,
    ) -> Result<SharedStoreConfig> {
        let manager_url =
            |ip| format!("https://{}", SocketAddr::new(ip, self.fabric.store_client_port()));
        let urls: Vec<_> = self.manager_addresses().into_iter().map(manager_url).collect();
        let mut access = KvClientConfig::parse_endpoints(&urls.join(","))?;
        access.tls = ClientTlsFiles {
            ca: Some(FabricFileName::Ca.path(state_dir)),
            cert: Some(certificate.path(state_dir)),
            key: Some(FabricFileName::Key.path(state_dir)),
            server_name: Some(MANAGER_TLS_NAME.into()),
        };
        Ok(SharedStoreConfig { access, prefix: String::new() })
    }
}

impl ExternalEtcdConfig {
    pub fn list_urls(&self) -> BTreeSet<String> {
        self.urls.split(',').map(String::from).collect()
    }

    /// Returns the etcd's URLs and prefix, without credentials.
    pub fn to_store_config_without_credentials(&self) -> Result<SharedStoreConfig> {
        Ok(SharedStoreConfig {
            access: KvClientConfig::parse_endpoints(&self.urls)?,
            prefix: self.prefix.clone(),
        })
    }

    pub fn store_config(&self, state_dir: &Path) -> Result<SharedStoreConfig> {
        let path_if_exists =
            |file: FabricFileName| Some(file.path(state_dir)).filter(|path| path.exists());

        let SharedStoreConfig { mut access, prefix } =
            self.to_store_config_without_credentials()?;
        access.tls = ClientTlsFiles {
            ca: path_if_exists(FabricFileName::EtcdCa),
            cert: path_if_exists(FabricFileName::EtcdCertificate),
            key: path_if_exists(FabricFileName::EtcdKey),
            server_name: self.server_name.clone(),
        };
        if let Some(name) = self.user.clone() {
            let password = FabricFileName::EtcdPassword.read(state_dir)?;
            access.user = Some(UserCredentials { name, password });
        }
        Ok(SharedStoreConfig { access, prefix })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use FabricTransport::{Gre, Vxlan, Wireguard};

    fn build_record(
        transport: FabricTransport,
        chosen: Option<u64>,
        generation: u64,
    ) -> FabricRecord {
        FabricRecord {
            version: RECORD_VERSION,
            id: netpipe_spec::HexBytes32([0; 32]),
            transport,
            port: transport.default_udp_port(),
            transport_chosen: chosen,
            control_port: 7471,
            managers: Vec::new(),
            generation,
        }
    }

    #[test]
    fn only_a_later_choice_ends_encryption() {
        for (records, expected) in [
            (&[(Vxlan, None), (Wireguard, Some(2))][..], Wireguard),
            (&[(Wireguard, None), (Vxlan, Some(2))], Vxlan),
            (&[(Wireguard, Some(1)), (Gre, Some(2))], Gre),
            // A restore brings an earlier record back.
            (&[(Wireguard, Some(2)), (Vxlan, None)], Wireguard),
            (&[(Wireguard, Some(2)), (Gre, Some(1))], Wireguard),
            (&[(Wireguard, Some(3)), (Wireguard, Some(1)), (Vxlan, Some(2))], Wireguard),
            // An old record does not say when its transport was chosen.
            (&[(Vxlan, Some(1)), (Wireguard, None)], Wireguard),
            (&[(Wireguard, Some(2)), (Wireguard, None), (Vxlan, None)], Wireguard),
        ] {
            let mut numbered = (10..).zip(records).map(|(generation, &(transport, chosen))| {
                build_record(transport, chosen, generation)
            });
            let local = Ipv4Addr::LOCALHOST.into();
            let mut membership = FabricMembership::new(numbered.next().unwrap(), "h1", local, 1500);
            for record in numbered {
                membership.adopt_newer_fabric_record(record);
            }
            let fabric = membership.fabric;
            assert_eq!(
                (fabric.transport, fabric.port),
                (expected, expected.default_udp_port()),
                "{records:?}"
            );
        }
    }
}
