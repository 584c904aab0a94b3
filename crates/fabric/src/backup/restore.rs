//! `netpipe fabric restore`: makes a new store from a backup, with this host as its manager.
//!
//! The store is built in a directory and on ports of its own, so that no host sees a part of it, and a failure changes
//! nothing. The other hosts hear of it from this host's controller, and then give back what they have made since.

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

/// How long the command waits for the hosts that have answered to use the new store.
const HOST_RECONNECT_TIMEOUT: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct FabricRestoreOutcome {
    pub entered: EnrolmentOutcome,
    /// When the backup was made, in seconds since 1970.
    pub backup_at: u64,
    /// The hosts that do not use the new store yet.
    pub missing: Vec<String>,
}

pub fn restore(
    options: &HostGlobalOptions,
    path: &Path,
    asked: UnderlayOptions,
    interrupt: &Interrupt,
) -> Result<FabricRestoreOutcome> {
    let unchanged = |error: Error| {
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
    let backup = FabricBackup::read(path).map_err(unchanged)?;
    let host = LockedLocalHost::open_with_recovery(options, interrupt)?;
    let stage = RestoreStagingDir::create(&host, &backup).map_err(unchanged)?;
    print("asking the other hosts, and building the store from the backup");
    let prepared = stage.import_backup_into_store(asked).map_err(unchanged)?;
    print("switching this host to the restored store");
    let entered = match &host.membership {
        Some(_) => stage.switch_to_restored_store(&prepared.own)?,
        None => stage.enrol_new_host(&prepared)?,
    };
    print("waiting for the other hosts to reconnect");
    Ok(FabricRestoreOutcome {
        missing: wait_for_hosts_to_reconnect(&entered, &prepared.answered)?,
        backup_at: backup.taken,
        entered,
    })
}

/// An etcd cannot be built aside.
const PARTIAL_ETCD_RESTORE_HINT: &str =
    "the etcd may have a part of the backup; run the same command again";

const FINISH_RESTORE_HINT: &str = "the store is restored; to finish, run: netpipe fabric init";

/// A state directory of its own, in which this host is a manager of the backup's fabric. Dropping it removes it.
struct RestoreStagingDir<'a> {
    host: &'a LockedLocalHost<'a>,
    backup: &'a FabricBackup,
    directory: PathBuf,
    ca: FabricCa,
    key: rcgen::KeyPair,
}

/// A complete store, and what this host needs to use it.
struct StagedStore {
    own: FabricMembership,
    /// The private key of a new host.
    wireguard: Option<HexBytes32>,
    brought: usize,
    answered: BTreeSet<String>,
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
        let made = std::fs::DirBuilder::new().mode(0o700).create(&directory);
        made.or_file_error("create", &directory)?;
        let stage = Self {
            host,
            backup,
            directory,
            ca,
            key: host.load_or_generate_key()?,
        };
        let no_key = || Error::failed("the backup is damaged: it does not have the CA's key");
        let authority = stage.ca.signer()?.ok_or_else(no_key)?;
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

    fn import_backup_into_store(&self, asked: UnderlayOptions) -> Result<StagedStore> {
        let host = self.host;
        let backup = self.backup;
        let state_dir = self.host.state_dir();
        let known = HostListSnapshot {
            fabric: backup.fabric.clone(),
            moment: backup.restore_time_and_revision(),
            hosts: backup.hosts(),
            removed: backup.removed_hosts(),
        };
        let own = host.membership.iter().map(|own| {
            (
                self.host_key_digest(),
                HostListSnapshot::read(state_dir, own),
            )
        });
        let answers =
            host_survey::fetch_all_host_lists(&self.directory, &self.ca, &known, own.collect())?;
        let (hosts, removed) = host_survey::merge_backup_and_peer_host_lists(&known, &answers);
        let answered = answers
            .keys()
            .filter_map(|key| hosts.find_by_key_digest(*key));
        let answered: BTreeSet<_> = answered.map(|(name, _)| name.to_owned()).collect();
        let mut own = match &host.membership {
            Some(own) => self.stage_updated_membership(own, asked)?,
            None => self.build_new_host_membership(&hosts, asked)?,
        };
        join::require_same_store(host, &own)?;
        if own.etcd.is_none() {
            self.start_controller_require_store_down(&own, &hosts)?;
        }
        let generations = answers.values().map(|answer| answer.fabric.generation);
        own.fabric.generation = generations.fold(own.fabric.generation, u64::max);
        own.fabric.begin_epoch(own.address, unix_now_secs());
        own.votes = own.etcd.is_none();
        let mut contents = BackupWithCurrentHostsAndCa {
            backup,
            hosts,
            removed,
            ca: self.ca.digest()?,
            newcomer: None,
        };
        let wireguard = self.add_self_as_manager(&own, &answered, &mut contents)?;
        host.alone.interrupt.fail_if_interrupted()?;
        if own.etcd.is_some() {
            self.import_into_external_etcd(&own, &contents, &answers)?;
        } else {
            self.import_into_staged_member(&own, &contents)?;
        }
        let brought = contents.newcomer.map_or(0, |own| {
            enrolment::count_attachments_and_networks(&own.records)
        });
        Ok(StagedStore {
            own,
            wireguard,
            brought,
            answered,
        })
    }

    /// The membership of a host of the fabric, with `--advertise` and `--mtu`.
    fn stage_updated_membership(
        &self,
        membership: &FabricMembership,
        asked: UnderlayOptions,
    ) -> Result<FabricMembership> {
        membership.write(&self.directory)?;
        asked.save_to_membership(&self.directory, membership)?;
        let own = FabricMembership::read(&self.directory)?.filter(|own| !own.behind_nat);
        own.ok_or_else(|| {
            Error::failed("this host is behind NAT, so other hosts cannot reach a store on it")
                .with_hint(
                    "run this on a host that they can reach, or pass such an address to \
                    --advertise",
                )
        })
    }

    /// The membership of a host that is in no fabric. If the backup has its name, it takes that host's place.
    fn build_new_host_membership(
        &self,
        hosts: &FabricHosts,
        asked: UnderlayOptions,
    ) -> Result<FabricMembership> {
        let name = &self.host.alone.host;
        let fabric = &self.backup.fabric;
        let peers = hosts
            .0
            .iter()
            .filter(|(other, (_, vtep))| *other != name && !vtep.behind_nat);
        let peers: Vec<_> = peers
            .map(|(_, (_, vtep))| (vtep.address, vtep.mtu))
            .take(32)
            .collect();
        let addresses: Vec<_> = peers.iter().map(|(ip, _)| *ip).collect();
        let ipv6 = fabric.managers.iter().any(IpAddr::is_ipv6);
        let source = || {
            underlay::source_address_towards(&addresses, ipv6)?
                .map_or_else(underlay::choose_default_address, Ok)
        };
        let (local, address) = asked.local_and_advertised_addresses(source)?;
        if local.is_ipv6() != ipv6 {
            return Err(Error::usage(format!(
                "{local} has another IP version than the fabric's addresses"
            ))
            .with_hint("pass an address of the fabric's IP version to --advertise"));
        }
        let mtu = asked
            .mtu
            .map_or_else(|| underlay::probe_path_mtu(local, &peers), Ok)?;
        let used: BTreeSet<_> = hosts.0.values().map(|(node, _)| node.number).collect();
        let free = admission::pick_free_host_number(&used, unix_now_secs());
        let number = hosts.0.get(name).map(|(node, _)| node.number).or(free);
        Ok(FabricMembership {
            etcd: self.backup.etcd.as_ref().map(|it| it.etcd.clone()),
            number: number
                .ok_or_else(|| Error::conflict("the fabric has no room for another host"))?,
            address,
            fixed: asked.choose_pinned_underlay(self.host, fabric, local)?,
            ..FabricMembership::new(fabric.clone(), name, local, mtu)
        })
    }

    /// A store that works has later data than any backup.
    fn start_controller_require_store_down(
        &self,
        membership: &FabricMembership,
        hosts: &FabricHosts,
    ) -> Result<()> {
        let others = hosts.0.values().filter(|(_, vtep)| !vtep.behind_nat);
        let others: Vec<_> = others.map(|(_, vtep)| vtep.address).collect();
        let answers = |some| {
            membership.probe_store_members(
                &self.directory,
                FabricFileName::ManagerCertificate,
                some,
            )
        };
        if others.chunks(64).flat_map(answers).any(|does| does)
            || self.host.membership.is_some()
                && recover::start_controller_and_probe_store(self.host)?
        {
            return Err(store_still_works_error());
        }
        Ok(())
    }

    /// Makes this host the manager among the hosts. Returns the WireGuard key of a new host.
    fn add_self_as_manager(
        &self,
        membership: &FabricMembership,
        answered: &BTreeSet<String>,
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
        let before = contents.hosts.0.remove(name);
        if self.host.membership.is_some() {
            let (_, vtep) = before
                .filter(|(before, _)| before.key == key)
                .ok_or_else(removed_hosts::host_removed_error)?;
            let vtep = VtepRecord {
                address: membership.address,
                behind_nat: false,
                ..vtep
            };
            contents.hosts.0.insert(name.clone(), (node, vtep));
            return Ok(None);
        }
        if let Some((before, vtep)) = before.filter(|(before, _)| before.key != key) {
            if answered.contains(name) {
                return Err(Error::conflict(format!(
                    "the fabric's host `{}` runs, at {}",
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
            contents.removed.0.insert(before.key, removal);
        }
        let (vtep, wireguard) =
            enrolment::probe_ports_and_kernel_and_build_vtep(&self.host.alone, membership)?;
        contents.hosts.0.insert(name.clone(), (node, vtep.clone()));
        contents.newcomer = Some(JoinRequest {
            vtep,
            records: self.host.read_local_records()?,
        });
        Ok(wireguard)
    }

    /// Runs a member in the stage until it has the contents. The controller corrects its address later.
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

    fn import_into_external_etcd(
        &self,
        membership: &FabricMembership,
        contents: &BackupWithCurrentHostsAndCa<'_>,
        answers: &HostListsByRespondingHost,
    ) -> Result<()> {
        // A host of the fabric may have later credentials than the backup.
        let files = match self.host.membership {
            Some(_) => self.host.state_dir(),
            None => self.directory.as_path(),
        };
        let remote = admin::store_client_config_as_manager(
            files,
            membership,
            self.host.alone.records.shared_store_config(),
        )?;
        let admin = FabricAdminClient::open(&remote, false)?;
        let stored = admin.read_hosts()?;
        let agents = host::list_running_agents(&admin.kv)?;
        // An interrupted restore leaves this host a manager without the CA's key.
        let runs = |name: &String, node: &NodeRecord| {
            if node.key == self.host_key_digest() {
                FabricFileName::CaKey.path(self.host.state_dir()).exists()
            } else {
                answers.contains_key(&node.key) || agents.contains_key(name)
            }
        };
        let mut hosts = stored.0.iter();
        let is_in_use = hosts.any(|(name, (node, _))| {
            (node.manager || *name == membership.name && node.key != self.host_key_digest())
                && runs(name, node)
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

    /// Hands the new store to the controller of a host that is in the fabric. The change of the membership decides.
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
                .map(|own| own.is_none_or(|own| !own.is_member_superseded))
        };
        controller_process::start(state_dir)?;
        let deadline = Interrupt::default().retry_timer(HOST_RECONNECT_TIMEOUT, POLL_INTERVAL);
        while !has_switched()? && deadline.sleep_before_retry()? {}
        join::apply_options_and_finish_enrolment(self.host, membership, UnderlayOptions::default())
            .map_err(|error| error.with_hint(FINISH_RESTORE_HINT))
    }

    /// Takes a new host into the fabric, as `init` does.
    fn enrol_new_host(&self, prepared: &StagedStore) -> Result<EnrolmentOutcome> {
        let StagedStore { own, wireguard, .. } = prepared;
        let host = self.host;
        let state_dir = self.host.state_dir();
        let work = || {
            let setup = host.plan_setup()?;
            FabricFileName::Key.write(state_dir, self.key.serialize_pem())?;
            self.ca.install(state_dir)?;
            let authority = self.ca.signer()?;
            authority.map_or(Ok(()), |authority| {
                LockedCaFiles::lock_and_recover(state_dir)?.renew_due_certificates(&authority, own)
            })?;
            wireguard.map_or(Ok(()), |key| {
                FabricFileName::WireguardKey.write(state_dir, key.to_string())
            })?;
            if let Some(credentials) = self.backup.etcd.clone() {
                credentials.save(state_dir)?;
            } else {
                member_process::archive_data_dir(state_dir)?;
                self.move_member_data_dir(FabricFileName::Member)?;
            }
            host.switch_to_fabric_store(own, setup, prepared.brought)
        };
        let failed = |error: Error| {
            // Other hosts may follow the new store already, so it must stay.
            if FabricFileName::Membership.path(state_dir).exists() {
                error.with_hint(FINISH_RESTORE_HINT)
            } else if own.etcd.is_some() {
                let _ = host.delete_membership();
                error.with_hint(PARTIAL_ETCD_RESTORE_HINT)
            } else {
                host.roll_back_after_error(error, Ok(()))
            }
        };
        work().map_err(failed)
    }
}

fn store_still_works_error() -> Error {
    Error::conflict("the fabric's store works, so there is nothing to restore")
        .with_hint("see `netpipe fabric status` on a manager; a new host joins with a token from `netpipe fabric token`")
}

/// The CA that the other hosts trust: a manager's own, which may be later than the backup's.
fn choose_backup_or_newer_local_ca(
    host: &LockedLocalHost<'_>,
    backup: &FabricBackup,
) -> Result<FabricCa> {
    let Some(own) = &host.membership else {
        return Ok(backup.ca.clone());
    };
    if own.fabric.id != backup.fabric.id {
        return Err(
            Error::conflict("the backup is of another fabric than this host's").with_hint(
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

/// A control port whose next two ports are free.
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

/// Waits for the agents of the hosts that are known to run, and returns all hosts that are still missing.
fn wait_for_hosts_to_reconnect(
    EnrolmentOutcome { ctx, .. }: &EnrolmentOutcome,
    running: &BTreeSet<String>,
) -> Result<Vec<String>> {
    let deadline = ctx
        .interrupt
        .retry_timer(HOST_RECONNECT_TIMEOUT, POLL_INTERVAL);
    let missing = || {
        let kv = ctx.records.kv()?;
        let hosts = FabricHosts::read(kv)?.0.into_keys();
        let agents = host::list_running_agents(kv)?;
        let missing = hosts.filter(|name| *name != ctx.host && !agents.contains_key(name));
        Ok::<Vec<_>, Error>(missing.collect())
    };
    let mut last = missing()?;
    while last.iter().any(|name| running.contains(name))
        && deadline.sleep_before_retry().unwrap_or(false)
    {
        // The voters change meanwhile, and a request may fail.
        last = missing().unwrap_or(last);
    }
    Ok(last)
}
