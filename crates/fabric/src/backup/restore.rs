//! `netpipe fabric restore`: creates a new store from a backup, with this host as its manager.
//!
//! The store is built in a staging directory and on separate ports, so that no host sees it half
//! built and a failure changes nothing. Only an external etcd cannot be staged. The other hosts
//! learn of the new store from this host's controller, and then republish the records that they
//! have created since the backup.
//!
//! An *epoch* is one incarnation of the fabric's store; hosts follow the one with the latest
//! generation. A host's *membership* is its local file that describes its place in the fabric. Its
//! *VTEP* record has the address of its tunnel endpoint.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::file::FabricBackup;
use super::host_survey::{self, HostListSnapshot, HostListsByRespondingHost};
use super::import::BackupWithCurrentHostsAndCa;
use crate::admin::{self, FabricAdminClient};
use crate::ca::{self, FabricCa, LockedCaFiles};
use crate::enrolment::{self, EnrolmentOutcome, LockedLocalHost, UnderlayOptions};
use crate::pki::PublicKey;
use crate::protocol::JoinRequest;
use crate::{
    admission, controller_process, init, join, listener, member_process, recover, underlay,
};
use netpipe_base::{Error, Result, ResultExt as _, unix_now_secs};
use netpipe_context::HostGlobalOptions;
use netpipe_context::records::membership::{self, FabricFileName, FabricMembership};
use netpipe_context::records::removed_hosts;
use netpipe_registry::fabric::{self, FabricHosts, FabricRecord, NodeRecord, VtepRecord};
use netpipe_registry::host;
use netpipe_registry::record::RECORD_VERSION;
use netpipe_registry::trust::HostRemovalRecord;
use netpipe_spec::{HexBytes32, escape_and_truncate};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::wait_notice::print;

/// How long the command waits for the hosts that responded to reconnect to the new store.
const HOST_RECONNECT_TIMEOUT: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum number of hosts that a new host considers when it chooses its address and MTU.
const MAX_PROBED_PEERS: usize = 32;

/// How many hosts are probed at once for a working store.
const MAX_PARALLEL_PROBES: usize = 64;

pub struct FabricRestoreOutcome {
    pub enrolment: EnrolmentOutcome,
    /// When the backup was taken, in seconds since the Unix epoch.
    pub backup_at: u64,
    /// The hosts that do not use the new store yet.
    pub missing: Vec<String>,
}

/// Restores the fabric from the backup at `path`, and waits for the other hosts to reconnect.
pub fn restore(
    options: &HostGlobalOptions,
    path: &Path,
    underlay_options: UnderlayOptions,
    interrupt: &Interrupt,
) -> Result<FabricRestoreOutcome> {
    let add_unchanged_hint = |error: Error| {
        if error
            .hints()
            .iter()
            .any(|hint| hint.starts_with(PARTIAL_ETCD_RESTORE_HINT))
        {
            error
        } else {
            error.with_hint("nothing has changed")
        }
    };

    let backup = FabricBackup::read(path).map_err(add_unchanged_hint)?;
    let host = LockedLocalHost::open_with_recovery(options, interrupt)?;
    let stage = RestoreStagingDir::create(&host, &backup).map_err(add_unchanged_hint)?;

    print("querying the other hosts, and building the store from the backup");
    let prepared = stage
        .import_backup_into_store(underlay_options)
        .map_err(add_unchanged_hint)?;

    print("switching this host to the restored store");
    let enrolment = match &host.membership {
        Some(_) => stage.switch_to_restored_store(&prepared.membership)?,
        None => stage.enrol_new_host(&prepared)?,
    };

    print("waiting for the other hosts to reconnect");
    Ok(FabricRestoreOutcome {
        missing: wait_for_hosts_to_reconnect(&enrolment, &prepared.responding_hosts)?,
        backup_at: backup.taken,
        enrolment,
    })
}

/// The hint for a failed restore into an external etcd, which cannot be staged separately.
const PARTIAL_ETCD_RESTORE_HINT: &str =
    "the etcd may have a part of the backup; run the same command again";

const FINISH_RESTORE_HINT: &str = "the store is restored; to finish, run: netpipe fabric init";

/// A temporary state directory in which this host is a manager of the backup's fabric. It is
/// deleted on drop.
struct RestoreStagingDir<'a> {
    host: &'a LockedLocalHost<'a>,
    backup: &'a FabricBackup,
    directory: PathBuf,
    ca: FabricCa,
    key: rcgen::KeyPair,
}

/// A fully built store, and what this host needs in order to use it.
struct StagedStore {
    membership: FabricMembership,
    /// The WireGuard private key, if this host is new to the fabric.
    wireguard: Option<HexBytes32>,
    /// The number of attachments and networks that a host new to the fabric brought along.
    imported_count: usize,
    /// The names of the hosts that answered the query for their host lists.
    responding_hosts: BTreeSet<String>,
}

impl Drop for RestoreStagingDir<'_> {
    fn drop(&mut self) {
        let _ = membership::remove_dir_with_retries(&self.directory);
    }
}

impl<'a> RestoreStagingDir<'a> {
    fn create(host: &'a LockedLocalHost<'a>, backup: &'a FabricBackup) -> Result<Self> {
        let ca = choose_backup_or_newer_local_ca(host, backup)?;
        let directory = host.state_dir().join("restore");
        membership::remove_dir_with_retries(&directory)?;
        let created = std::fs::DirBuilder::new().mode(0o700).create(&directory);
        created.or_file_error("create", &directory)?;
        let stage = Self {
            host,
            backup,
            directory,
            ca,
            key: host.load_or_generate_key()?,
        };

        let no_key_error = || Error::failed("the backup is damaged: it does not have the CA's key");
        let authority = stage.ca.signer()?.ok_or_else(no_key_error)?;
        let directory = &stage.directory;
        let key = PublicKey::from_pair(&stage.key);

        FabricFileName::Key.write(directory, stage.key.serialize_pem())?;
        stage.ca.install(directory)?;
        FabricFileName::ManagerCertificate.write(
            directory,
            authority.issue_manager_certificate(&key, [127, 0, 0, 1].into())?,
        )?;
        if let Some(credentials) = backup.etcd.clone() {
            credentials.save(directory)?;
        }
        Ok(stage)
    }

    fn host_key_digest(&self) -> HexBytes32 {
        PublicKey::from_pair(&self.key).digest()
    }

    /// Builds the new store from the backup, brought up to date with what the other hosts know.
    fn import_backup_into_store(&self, underlay_options: UnderlayOptions) -> Result<StagedStore> {
        let host = self.host;
        let backup = self.backup;
        let state_dir = self.host.state_dir();
        // Find out which hosts the fabric has now: some may have joined or left since the backup.
        let backup_hosts = HostListSnapshot {
            fabric: backup.fabric.clone(),
            moment: backup.restore_time_and_revision(),
            hosts: backup.hosts(),
            removed: backup.removed_hosts(),
        };
        let local_host_list = host.membership.iter().map(|membership| {
            (
                self.host_key_digest(),
                HostListSnapshot::read(state_dir, membership),
            )
        });

        let responses = host_survey::fetch_all_host_lists(
            &self.directory,
            &self.ca,
            &backup_hosts,
            local_host_list.collect(),
        )?;
        let (hosts, removed) =
            host_survey::merge_backup_and_peer_host_lists(&backup_hosts, &responses);
        let responding_hosts = responses
            .keys()
            .filter_map(|key| hosts.find_by_key_digest(*key));
        let responding_hosts: BTreeSet<_> =
            responding_hosts.map(|(name, _)| name.to_owned()).collect();

        // Work out this host's membership, and check that the old store is really down.
        let mut membership = match &host.membership {
            Some(membership) => self.stage_updated_membership(membership, underlay_options)?,
            None => self.build_new_host_membership(&hosts, underlay_options)?,
        };
        join::require_same_store(host, &membership)?;
        if membership.etcd.is_none() {
            self.start_controller_require_store_down(&membership, &hosts)?;
        }

        // Give the restored fabric record a generation above any that a host has seen, by beginning
        // a new epoch.
        let generations = responses
            .values()
            .map(|response| response.fabric.generation);
        membership.fabric.generation = generations.fold(membership.fabric.generation, u64::max);
        membership
            .fabric
            .begin_epoch(membership.address, unix_now_secs());
        membership.votes = membership.etcd.is_none();

        // Write the backup, with the current hosts and this host as a manager, into the new store.
        let mut contents = BackupWithCurrentHostsAndCa {
            backup,
            hosts,
            removed,
            ca: self.ca.digest()?,
            newcomer: None,
        };
        let wireguard = self.add_self_as_manager(&membership, &responding_hosts, &mut contents)?;

        host.standalone_ctx.interrupt.fail_if_interrupted()?;
        if membership.etcd.is_some() {
            self.import_into_external_etcd(&membership, &contents, &responses)?;
        } else {
            self.import_into_staged_member(&membership, &contents)?;
        }

        let imported_count = contents.newcomer.map_or(0, |request| {
            enrolment::count_attachments_and_networks(&request.records)
        });
        Ok(StagedStore {
            membership,
            wireguard,
            imported_count,
            responding_hosts,
        })
    }

    /// Returns the membership of a host that is already in the fabric, with `--advertise` and
    /// `--mtu` applied.
    fn stage_updated_membership(
        &self,
        membership: &FabricMembership,
        underlay_options: UnderlayOptions,
    ) -> Result<FabricMembership> {
        membership.write(&self.directory)?;
        underlay_options.save_to_membership(&self.directory, membership)?;
        let updated =
            FabricMembership::read(&self.directory)?.filter(|updated| !updated.behind_nat);
        updated.ok_or_else(|| {
            Error::failed("this host is behind NAT, so other hosts cannot reach a store on it")
                .with_hint(
                    "run this on a host that they can reach, or pass such an address to \
                    --advertise",
                )
        })
    }

    /// Builds the membership of a host that is in no fabric. If the backup has a host with the same
    /// name, this host takes its place.
    fn build_new_host_membership(
        &self,
        hosts: &FabricHosts,
        underlay_options: UnderlayOptions,
    ) -> Result<FabricMembership> {
        let name = &self.host.standalone_ctx.host;
        let fabric = &self.backup.fabric;
        let peers = hosts
            .0
            .iter()
            .filter(|(other, (_, vtep))| *other != name && !vtep.behind_nat);
        let peers: Vec<_> = peers
            .map(|(_, (_, vtep))| (vtep.address, vtep.mtu))
            .take(MAX_PROBED_PEERS)
            .collect();
        let addresses: Vec<_> = peers.iter().map(|(ip, _)| *ip).collect();
        let ipv6 = fabric.managers.iter().any(IpAddr::is_ipv6);

        let source = || match underlay::source_address_towards(&addresses, ipv6)? {
            Some(address) => Ok(address),
            None => underlay::choose_default_address(),
        };
        let (local, address) = underlay_options.local_and_advertised_addresses(source)?;
        if local.is_ipv6() != ipv6 {
            return Err(Error::usage(format!(
                "{local} has a different IP version than the fabric's addresses"
            ))
            .with_hint("pass an address of the fabric's IP version to --advertise"));
        }

        let mtu = match underlay_options.mtu {
            Some(mtu) => mtu,
            None => underlay::probe_path_mtu(local, &peers)?,
        };
        let used: BTreeSet<_> = hosts.0.values().map(|(node, _)| node.number).collect();
        let free_number = admission::pick_free_host_number(&used, unix_now_secs());
        let number = hosts
            .0
            .get(name)
            .map(|(node, _)| node.number)
            .or(free_number);

        Ok(FabricMembership {
            etcd: self
                .backup
                .etcd
                .as_ref()
                .map(|credentials| credentials.etcd.clone()),
            number: number
                .ok_or_else(|| Error::conflict("the fabric has no room for another host"))?,
            address,
            fixed: underlay_options.choose_pinned_underlay(self.host, fabric, local)?,
            ..FabricMembership::new(fabric.clone(), name, local, mtu)
        })
    }

    /// Fails if the fabric's store still works, because it then has newer data than any backup.
    fn start_controller_require_store_down(
        &self,
        membership: &FabricMembership,
        hosts: &FabricHosts,
    ) -> Result<()> {
        let others = hosts.0.values().filter(|(_, vtep)| !vtep.behind_nat);
        let others: Vec<_> = others.map(|(_, vtep)| vtep.address).collect();
        let probe = |chunk| {
            membership.probe_store_members(
                &self.directory,
                FabricFileName::ManagerCertificate,
                chunk,
            )
        };

        let mut responses = others.chunks(MAX_PARALLEL_PROBES).flat_map(probe);
        if responses.any(|responds| responds) {
            return Err(store_still_works_error());
        }

        if self.host.membership.is_some() {
            let is_working = recover::start_controller_and_probe_store(self.host)?;
            if is_working {
                return Err(store_still_works_error());
            }
        }
        Ok(())
    }

    /// Adds this host to `contents` as the manager. Returns the WireGuard private key if the host
    /// is new to the fabric.
    fn add_self_as_manager(
        &self,
        membership: &FabricMembership,
        responding_hosts: &BTreeSet<String>,
        contents: &mut BackupWithCurrentHostsAndCa<'_>,
    ) -> Result<Option<HexBytes32>> {
        let name = &membership.name;
        let key = self.host_key_digest();
        let node = NodeRecord {
            version: RECORD_VERSION,
            number: membership.number,
            key,
            manager: true,
            member: None,
        };

        if contents.removed.0.contains_key(&key) {
            return Err(removed_hosts::host_removed_error());
        }

        // A host that is already in the fabric keeps its record, with its current address.
        let previous = contents.hosts.0.remove(name);
        if self.host.membership.is_some() {
            let (_, vtep) = previous
                .filter(|(previous, _)| previous.key == key)
                .ok_or_else(removed_hosts::host_removed_error)?;
            let vtep = VtepRecord {
                address: membership.address,
                behind_nat: false,
                ..vtep
            };
            contents.hosts.0.insert(name.clone(), (node, vtep));
            return Ok(None);
        }

        // A new host replaces a host with its name, unless that host is running.
        if let Some((previous, vtep)) = previous.filter(|(previous, _)| previous.key != key) {
            if responding_hosts.contains(name) {
                return Err(Error::conflict(format!(
                    "the fabric's host `{}` is running at {}",
                    escape_and_truncate(name),
                    vtep.address
                ))
                .with_hint("run this there, or give this host another name: --host-name NAME"));
            }
            let removal = HostRemovalRecord {
                version: RECORD_VERSION,
                name: name.clone(),
                address: Some(vtep.address),
                at: unix_now_secs(),
            };
            contents.removed.0.insert(previous.key, removal);
        }

        let (vtep, wireguard) = enrolment::probe_ports_and_kernel_and_build_vtep(
            &self.host.standalone_ctx,
            membership,
        )?;
        contents.hosts.0.insert(name.clone(), (node, vtep.clone()));
        contents.newcomer = Some(JoinRequest {
            vtep,
            records: self.host.read_local_records()?,
        });
        Ok(wireguard)
    }

    /// Runs a store member in the staging directory, and imports `contents` into it. The controller
    /// corrects the member's address later.
    fn import_into_staged_member(
        &self,
        membership: &FabricMembership,
        contents: &BackupWithCurrentHostsAndCa<'_>,
    ) -> Result<()> {
        let mut staged = membership.clone();
        staged.address = membership.loopback_address();
        staged.fabric = FabricRecord {
            control_port: find_free_port_range(membership.local)?,
            managers: Vec::new(),
            ..staged.fabric
        };

        let (admin, _member) = init::start_or_open_store(self.host, &self.directory, &staged)?;
        admin.enable_auth()?;
        admin.import_backup(contents, membership)
    }

    /// Imports `contents` into the external etcd, unless it holds another fabric, a manager still
    /// uses it, or its CA is unknown.
    fn import_into_external_etcd(
        &self,
        membership: &FabricMembership,
        contents: &BackupWithCurrentHostsAndCa<'_>,
        responses: &HostListsByRespondingHost,
    ) -> Result<()> {
        // A host that is already in the fabric uses its own credentials, which may be newer than
        // the backup's.
        let credentials_dir = match self.host.membership {
            Some(_) => self.host.state_dir(),
            None => self.directory.as_path(),
        };
        let remote = admin::store_client_config_as_manager(
            credentials_dir,
            membership,
            self.host.standalone_ctx.records.shared_store_config(),
        )?;
        let admin = FabricAdminClient::open(&remote, false)?;

        let stored = admin.read_hosts()?;
        let agents = host::list_running_agents(&admin.kv)?;
        // This host counts as a running manager only with the CA's key, which it lacks after an
        // interrupted restore.
        let is_running = |name: &String, node: &NodeRecord| {
            if node.key == self.host_key_digest() {
                FabricFileName::CaKey.path(self.host.state_dir()).exists()
            } else {
                responses.contains_key(&node.key) || agents.contains_key(name)
            }
        };
        let mut hosts = stored.0.iter();
        let is_in_use = hosts.any(|(name, (node, _))| {
            let has_our_name = *name == membership.name && node.key != self.host_key_digest();
            (node.manager || has_our_name) && is_running(name, node)
        });

        let is_known = |ca: HexBytes32| ca == contents.ca || self.ca.is_successor_of(ca);
        match fabric::read_fabric_record(&admin.kv)? {
            Some(other) if other.id != membership.fabric.id => {
                Err(Error::conflict("the etcd has another fabric").with_hint(
                    "if all its hosts are permanently lost: netpipe kv del --prefix \
                        /netpipe/v1/fabric/",
                ))
            }
            Some(_) if is_in_use => Err(store_still_works_error()),
            Some(_) if !is_known(admin.read_ca_record()?.digest) => {
                Err(host_survey::ca_replaced_error())
            }
            _ => {
                let imported = admin.import_backup(contents, membership);
                imported.map_err(|error| error.with_hint(PARTIAL_ETCD_RESTORE_HINT))
            }
        }
    }

    fn move_member_data_dir(&self, to: FabricFileName) -> Result<()> {
        let from = FabricFileName::Member.path(&self.directory);
        let to = to.path(self.host.state_dir());
        std::fs::rename(from, &to).or_file_error("create", &to)
    }

    /// Hands the new store to the controller of a host that is already in the fabric. Updating the
    /// membership file commits the switch.
    fn switch_to_restored_store(&self, membership: &FabricMembership) -> Result<EnrolmentOutcome> {
        let state_dir = self.host.state_dir();
        if membership.votes {
            FabricFileName::RestoredMember.remove(state_dir)?;
            self.move_member_data_dir(FabricFileName::RestoredMember)?;
        }

        self.ca.install(state_dir)?;
        FabricMembership::update_file(state_dir, |stored| {
            *stored = FabricMembership {
                is_member_superseded: membership.votes,
                ..membership.clone()
            };
        })?;

        let has_switched = || {
            FabricMembership::read(state_dir)
                .map(|current| current.is_none_or(|current| !current.is_member_superseded))
        };
        controller_process::start(state_dir)?;
        let retry_timer = Interrupt::default().retry_timer(HOST_RECONNECT_TIMEOUT, POLL_INTERVAL);
        while !has_switched()? && retry_timer.sleep_before_retry()? {}

        join::apply_options_and_finish_enrolment(self.host, membership, UnderlayOptions::default())
            .map_err(|error| error.with_hint(FINISH_RESTORE_HINT))
    }

    /// Enrols a new host in the restored fabric, as `init` does.
    fn enrol_new_host(&self, prepared: &StagedStore) -> Result<EnrolmentOutcome> {
        let host = self.host;
        let state_dir = host.state_dir();
        let membership = &prepared.membership;

        let handle_failure = |error: Error| {
            // Do not roll back, because other hosts may already be using the new store.
            if FabricFileName::Membership.path(state_dir).exists() {
                error.with_hint(FINISH_RESTORE_HINT)
            } else if membership.etcd.is_some() {
                let _ = host.delete_membership();
                error.with_hint(PARTIAL_ETCD_RESTORE_HINT)
            } else {
                host.roll_back_after_error(error, Ok(()))
            }
        };
        self.install_files_and_switch(prepared)
            .map_err(handle_failure)
    }

    /// Gives a new host its keys, certificates and store data, and switches it to the fabric's store.
    fn install_files_and_switch(&self, prepared: &StagedStore) -> Result<EnrolmentOutcome> {
        let membership = &prepared.membership;
        let state_dir = self.host.state_dir();
        let setup = self.host.plan_setup()?;

        FabricFileName::Key.write(state_dir, self.key.serialize_pem())?;
        self.ca.install(state_dir)?;
        if let Some(authority) = self.ca.signer()? {
            LockedCaFiles::lock_and_recover(state_dir)?
                .renew_due_certificates(&authority, membership)?;
        }
        if let Some(key) = &prepared.wireguard {
            FabricFileName::WireguardKey.write(state_dir, key.to_string())?;
        }

        if let Some(credentials) = self.backup.etcd.clone() {
            credentials.save(state_dir)?;
        } else {
            member_process::archive_data_dir(state_dir)?;
            self.move_member_data_dir(FabricFileName::Member)?;
        }
        self.host
            .switch_to_fabric_store(membership, setup, prepared.imported_count)
    }
}

fn store_still_works_error() -> Error {
    Error::conflict("the fabric's store works, so there is nothing to restore").with_hint(
        "see `netpipe fabric status` on a manager; a new host joins with a token from \
             `netpipe fabric token`",
    )
}

/// Returns the CA to restore with: the backup's, unless this host trusts a newer one. In that case
/// returns this host's own CA, and fails if this host lacks its key.
fn choose_backup_or_newer_local_ca(
    host: &LockedLocalHost<'_>,
    backup: &FabricBackup,
) -> Result<FabricCa> {
    let Some(membership) = &host.membership else {
        return Ok(backup.ca.clone());
    };
    if membership.fabric.id != backup.fabric.id {
        return Err(
            Error::conflict("the backup belongs to a different fabric than this host").with_hint(
                "specify a backup of this fabric, or remove this host from its fabric first: \
                 netpipe fabric leave",
            ),
        );
    }
    if removed_hosts::is_this_host_removed(host.state_dir()) {
        return Err(removed_hosts::host_removed_error());
    }

    let ca = FabricCa::recover_and_read(host.state_dir())?;
    let trusted = ca::read_trusted_digest(host.state_dir())?;
    if backup.ca.digest()? == trusted || backup.ca.is_successor_of(trusted) {
        Ok(backup.ca.clone())
    } else if ca.key.is_some() {
        Ok(ca)
    } else {
        Err(host_survey::ca_replaced_error())
    }
}

/// Returns a control port whose next two ports are free, for a store member.
fn find_free_port_range(local: IpAddr) -> Result<u16> {
    let attempt = || {
        let first = listener::bind_control_port(local, 0).ok()?;
        let port = first.local_addr().ok()?.port();
        listener::bind_control_port(local, port.checked_add(1)?)
            .ok()
            .map(|_| port - 1)
    };
    let port = (0..100).find_map(|_| attempt());
    port.ok_or_else(|| Error::failed("no TCP port is free"))
}

/// Waits up to `HOST_RECONNECT_TIMEOUT` for the agents of the `running` hosts to reconnect, and
/// returns all other hosts whose agent is still missing.
fn wait_for_hosts_to_reconnect(
    EnrolmentOutcome { ctx, .. }: &EnrolmentOutcome,
    running: &BTreeSet<String>,
) -> Result<Vec<String>> {
    let retry_timer = ctx
        .interrupt
        .retry_timer(HOST_RECONNECT_TIMEOUT, POLL_INTERVAL);
    let list_missing = || {
        let kv = ctx.records.kv()?;
        let hosts = FabricHosts::read(kv)?.0.into_keys();
        let agents = host::list_running_agents(kv)?;
        let missing = hosts.filter(|name| *name != ctx.host && !agents.contains_key(name));
        Ok::<Vec<_>, Error>(missing.collect())
    };

    let mut still_missing = list_missing()?;
    while still_missing.iter().any(|name| running.contains(name))
        && retry_timer.sleep_before_retry().unwrap_or(false)
    {
        // Ignore errors: the voters change meanwhile, so a request may fail.
        still_missing = list_missing().unwrap_or(still_missing);
    }
    Ok(still_missing)
}
