//! Builds the store of `netpipe fabric restore`, from the backup and from what the running hosts know.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use super::etcd_login;
use super::host_survey::{self, HostListSnapshot, HostListsByRespondingHost};
use super::import::RestoredStoreContents;
use super::staging_dir::RestoreStagingDir;
use crate::admin::FabricAdminClient;
use crate::enrolment::{self, UnderlayOptions};
use crate::protocol::JoinRequest;
use crate::{admission, init, join, listener, recover, underlay};
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_containers::engine_status;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_context::records::removed_hosts;
use netpipe_registry::fabric::{self, FabricHosts, FabricRecord, NodeRecord, VtepRecord};
use netpipe_registry::record::RECORD_VERSION;
use netpipe_registry::trust::{HostRemovalRecord, RemovedHosts};
use netpipe_registry::{host, keys};
use netpipe_spec::{HexBytes32, escape_and_truncate};

/// The maximum number of hosts that a new host considers when it chooses its address and MTU.
const MAX_PROBED_PEERS: usize = 32;

/// How many hosts are probed at once for a working store.
const MAX_PARALLEL_PROBES: usize = 64;

/// How many times to try for two adjacent free ports.
const MAX_PORT_ATTEMPTS: usize = 100;

/// The hint for a failed restore into an external etcd, which cannot be staged separately.
pub(super) const PARTIAL_ETCD_RESTORE_HINT: &str =
    "the etcd may have a part of the backup; run the same command again";

/// The fabric's hosts as they are now. Some may have joined or left since the backup.
struct HostSurvey {
    hosts: FabricHosts,
    removed: RemovedHosts,
    responses: HostListsByRespondingHost,
    /// The names of the hosts in `responses`.
    responding_hosts: BTreeSet<String>,
}

/// A fully built store, and what this host needs in order to use it.
pub(super) struct StagedStore {
    pub membership: FabricMembership,
    pub hosts: FabricHosts,
    /// The WireGuard private key, if this host is new to the fabric.
    pub wireguard: Option<HexBytes32>,
    /// The number of attachments and networks that a host new to the fabric brought along.
    pub imported_count: usize,
    /// Whether the backup has keys that the etcd's user may not write.
    pub has_skipped_keys: bool,
    /// The names of the hosts that answered the query for their host lists.
    pub responding_hosts: BTreeSet<String>,
}

impl RestoreStagingDir<'_> {
    /// Builds the new store from the backup, brought up to date with what the other hosts know.
    pub(super) fn build_store(&self, underlay_options: UnderlayOptions) -> Result<StagedStore> {
        let survey = self.fetch_and_merge_peer_host_lists()?;
        let mut membership = match &self.host.membership {
            Some(membership) => self.stage_updated_membership(membership, underlay_options)?,
            None => self.build_new_host_membership(&survey.hosts, underlay_options)?,
        };
        if let Some(credentials) = &self.etcd {
            if membership.etcd.is_none() {
                membership.etcd = self.backup.etcd.as_ref().map(|backed_up| backed_up.etcd.clone());
            }
            credentials.record_in_membership(&mut membership, self.host.options);
        }

        // Unless the store is an external etcd, this host becomes its only Raft voter.
        let uses_own_store = membership.etcd.is_none();
        join::require_configured_store_is_fabrics(self.host, &membership)?;
        if uses_own_store {
            self.require_old_store_down(&membership, &survey.hosts)?;
        }
        begin_epoch_newer_than_all_peers(&mut membership, &survey.responses);
        membership.votes = uses_own_store;

        let mut contents = RestoredStoreContents {
            backup: self.backup,
            hosts: survey.hosts,
            removed: survey.removed,
            ca: self.ca.digest()?,
            newcomer: None,
            container_ips: None,
            is_limited_to_prefix: false,
        };
        let node = self.build_manager_node_record(&membership, &contents.removed)?;
        let wireguard = if self.is_host_in_fabric() {
            update_own_entry_in_host_list(&membership, node, &mut contents.hosts)?;
            None
        } else {
            reject_address_of_running_host(&membership, &contents.hosts, &survey.responding_hosts)?;
            evict_other_host_with_same_name(
                &membership.name,
                node.key,
                &survey.responding_hosts,
                &mut contents,
            )?;
            self.add_new_host_and_generate_wireguard_key(&membership, node, &mut contents)?
        };

        // This is the last chance to stop before a store is written.
        self.host.standalone_ctx.interrupt.fail_if_interrupted()?;
        if uses_own_store {
            self.import_backup_into_staged_raft_member(&membership, &contents)?;
        } else {
            self.import_into_external_etcd(&membership, &mut contents, &survey.responses)?;
        }

        let imported_count = contents
            .newcomer
            .map_or(0, |request| enrolment::count_attachments_and_networks(&request.records));
        Ok(StagedStore {
            membership,
            wireguard,
            imported_count,
            hosts: contents.hosts,
            has_skipped_keys: contents.is_limited_to_prefix,
            responding_hosts: survey.responding_hosts,
        })
    }

    fn fetch_and_merge_peer_host_lists(&self) -> Result<HostSurvey> {
        let backup_list = HostListSnapshot {
            fabric: self.backup.fabric.clone(),
            moment: self.backup.restore_time_and_revision(),
            hosts: self.backup.hosts(),
            removed: self.backup.removed_hosts(),
        };
        let mut known_lists = HostListsByRespondingHost::new();
        // A host that is in the fabric has a list of its own on disk, which counts like another
        // host's response.
        if let Some(membership) = &self.host.membership {
            let local_list = HostListSnapshot::read(self.host.state_dir(), membership);
            known_lists.insert(self.host_key_digest(), local_list);
        }

        let responses = host_survey::fetch_all_host_lists(
            &self.directory,
            &self.ca,
            &backup_list,
            known_lists,
        )?;
        let (hosts, removed) =
            host_survey::merge_backup_and_peer_host_lists(&backup_list, &responses);
        let responding_hosts: BTreeSet<_> = responses
            .keys()
            .filter_map(|key| hosts.find_host_by_public_key_digest(*key))
            .map(|(name, _)| name.to_owned())
            .collect();
        Ok(HostSurvey { hosts, removed, responses, responding_hosts })
    }

    /// Returns the membership of a host that is already in the fabric, with `--advertise` and
    /// `--mtu` applied.
    fn stage_updated_membership(
        &self,
        membership: &FabricMembership,
        underlay_options: UnderlayOptions,
    ) -> Result<FabricMembership> {
        // Apply the options to a copy of the membership in the staging directory, so that the real
        // file stays as it is.
        membership.write(&self.directory)?;
        underlay_options.save_address_and_mtu_to_membership(&self.directory, membership)?;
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
        let FabricHosts(hosts_by_name) = hosts;
        let peers: Vec<_> = hosts_by_name
            .iter()
            .filter(|(other_name, (_, vtep))| *other_name != name && !vtep.behind_nat)
            .map(|(_, (_, vtep))| (vtep.address, vtep.mtu))
            .take(MAX_PROBED_PEERS)
            .collect();
        let addresses: Vec<_> = peers.iter().map(|(ip, _)| *ip).collect();
        let is_ipv6_fabric = fabric.managers.iter().any(IpAddr::is_ipv6);

        let detect_source_address =
            || match underlay::source_address_towards(&addresses, is_ipv6_fabric)? {
                Some(address) => Ok(address),
                None => underlay::choose_default_underlay_address(),
            };
        let (local, address) =
            underlay_options.local_and_advertised_addresses(detect_source_address)?;
        if local.is_ipv6() != is_ipv6_fabric {
            return Err(Error::usage(format!(
                "{local} has a different IP version than the fabric's addresses"
            ))
            .with_hint("pass an address of the fabric's IP version to --advertise"));
        }

        let mtu = match underlay_options.mtu {
            Some(mtu) => mtu,
            None => underlay::probe_path_mtu(local, &peers)?,
        };
        let used_numbers: BTreeSet<_> =
            hosts_by_name.values().map(|(node, _)| node.number).collect();
        let free_number = admission::pick_free_host_number(&used_numbers, unix_now_secs());
        let namesake_number = hosts_by_name.get(name).map(|(node, _)| node.number);
        let number = namesake_number.or(free_number);

        Ok(FabricMembership {
            number: number
                .ok_or_else(|| Error::conflict("the fabric has no room for another host"))?,
            address,
            fixed: underlay_options.choose_fixed_underlay_settings(self.host, fabric, local)?,
            ..FabricMembership::new(fabric.clone(), name, local, mtu)
        })
    }

    /// Fails if the fabric's store still works, because it then has newer data than any backup. On
    /// a host that is in the fabric, this starts the controller, in order to probe its store too.
    fn require_old_store_down(
        &self,
        membership: &FabricMembership,
        hosts: &FabricHosts,
    ) -> Result<()> {
        // Probe every host that is not behind NAT, not just the backup's managers, because the
        // managers may have changed since.
        let reachable_hosts = hosts.0.values().filter(|(_, vtep)| !vtep.behind_nat);
        let addresses: Vec<_> = reachable_hosts.map(|(_, vtep)| vtep.address).collect();
        let probe = |chunk| {
            membership.probe_store_members_in_parallel(
                &self.directory,
                FabricFileName::ManagerCertificate,
                chunk,
            )
        };

        let mut responses = addresses.chunks(MAX_PARALLEL_PROBES).flat_map(probe);
        if responses.any(|responds| responds) {
            return Err(store_still_works_error());
        }

        if self.is_host_in_fabric() && recover::start_controller_and_probe_store(self.host)? {
            return Err(store_still_works_error());
        }
        Ok(())
    }

    fn build_manager_node_record(
        &self,
        membership: &FabricMembership,
        RemovedHosts(removals): &RemovedHosts,
    ) -> Result<NodeRecord> {
        let key = self.host_key_digest();
        if removals.contains_key(&key) {
            return Err(removed_hosts::host_removed_error());
        }
        Ok(NodeRecord {
            version: RECORD_VERSION,
            number: membership.number,
            key,
            manager: true,
            member: None,
        })
    }

    /// Adds a host that is new to the fabric to `contents`, with its local records. Returns its
    /// WireGuard private key, or `None` if the fabric does not use WireGuard.
    fn add_new_host_and_generate_wireguard_key(
        &self,
        membership: &FabricMembership,
        node: NodeRecord,
        contents: &mut RestoredStoreContents<'_>,
    ) -> Result<Option<HexBytes32>> {
        let (vtep, wireguard) = enrolment::probe_ports_and_kernel_and_build_vtep(
            &self.host.standalone_ctx,
            membership,
        )?;
        let FabricHosts(hosts_by_name) = &mut contents.hosts;
        hosts_by_name.insert(membership.name.clone(), (node, vtep.clone()));
        contents.newcomer = Some(JoinRequest { vtep, records: self.host.read_local_records()? });
        contents.container_ips = self.list_container_ips();
        Ok(wireguard)
    }

    /// Lists the addresses of this machine's containers, which may have outlived its state
    /// directory. Returns `None` if the engine runs, but does not answer.
    fn list_container_ips(&self) -> Option<Vec<IpAddr>> {
        let ctx = &self.host.standalone_ctx;
        let mut ips = Vec::new();
        if let Ok(mut engine) = ctx.connect_engine()
            && engine_status::is_engine_running(Path::new(&engine.canonical_socket_path()))
        {
            for container in engine.list_containers(&[], &ctx.interrupt).ok()? {
                ips.extend(container.addresses);
            }
        }
        Some(ips)
    }

    /// Runs a store member in the staging directory, and imports `contents` into it. The controller
    /// corrects the member's address later.
    fn import_backup_into_staged_raft_member(
        &self,
        membership: &FabricMembership,
        contents: &RestoredStoreContents<'_>,
    ) -> Result<()> {
        // Run the member on the loopback address and on free ports, with no other managers, so that
        // no other host can find it.
        let mut staged = membership.clone();
        staged.address = membership.loopback_address();
        staged.fabric = FabricRecord {
            control_port: find_control_port_for_staged_member(membership.local)?,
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
        contents: &mut RestoredStoreContents<'_>,
        responses: &HostListsByRespondingHost,
    ) -> Result<()> {
        let remote =
            membership.shared_store_config(&self.directory, FabricFileName::Certificate)?;
        let runs_own_store = false;
        let admin = FabricAdminClient::open(&remote, runs_own_store)?;
        let is_in_use = self.is_etcd_in_use(&admin, &membership.name, responses)?;

        if let Some(stored_fabric) = fabric::read_fabric_record(&admin.kv)? {
            if stored_fabric.id != membership.fabric.id {
                return Err(Error::conflict("the etcd has another fabric").with_hint(
                    "if all its hosts are permanently lost: netpipe kv del --prefix \
                             /netpipe/v1/fabric/",
                ));
            }
            if is_in_use {
                return Err(store_still_works_error().with_hint(
                    "to save new URLs or credentials for the etcd, pass them to `netpipe fabric init` on \
                     a manager",
                ));
            }
            let stored_ca = admin.read_ca_record()?.digest;
            // The etcd names a CA that is neither the one being restored nor a predecessor of it,
            // so the CA has been replaced since.
            if stored_ca != contents.ca && !self.ca.is_successor_of(stored_ca) {
                return Err(host_survey::ca_replaced_error());
            }
        }

        let root_prefix = keys::root_prefix();
        let mut backed_up = self.backup.key_values();
        contents.is_limited_to_prefix = backed_up.any(|(key, _)| !key.starts_with(&root_prefix))
            && !etcd_login::may_etcd_user_write_service_keys(&admin)?;
        admin
            .import_backup(contents, membership)
            .map_err(|error| error.with_hint(PARTIAL_ETCD_RESTORE_HINT))
    }

    /// Returns whether the etcd lists a running manager, or another running host that is also
    /// called `local_host`.
    fn is_etcd_in_use(
        &self,
        admin: &FabricAdminClient,
        local_host: &str,
        responses: &HostListsByRespondingHost,
    ) -> Result<bool> {
        let FabricHosts(stored_hosts) = admin.read_hosts()?;
        let agents = host::list_running_agents(&admin.kv)?;
        let own_key = self.host_key_digest();

        for (name, (node, _)) in &stored_hosts {
            let uses_etcd = if node.key == own_key {
                // This host counts as a running manager only with the CA's key, which it lacks
                // after an interrupted restore.
                node.manager && FabricFileName::CaKey.path(self.host.state_dir()).exists()
            } else {
                let is_running = responses.contains_key(&node.key) || agents.contains_key(name);
                is_running && (node.manager || name == local_host)
            };
            if uses_etcd {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Gives the restored fabric a generation number above those in all `responses`, so that the hosts
/// switch to the new store. The transport is the latest that any of them knows.
fn begin_epoch_newer_than_all_peers(
    membership: &mut FabricMembership,
    responses: &HostListsByRespondingHost,
) {
    let records = responses.values().map(|response| &response.fabric);
    if let Some(latest) = records.max_by_key(|fabric| fabric.generation) {
        membership.adopt_newer_generation_and_transport(latest);
    }
    membership.fabric.begin_single_voter_store_epoch(membership.address, unix_now_secs());
}

/// Gives a host that is already in the fabric its new `node` record and its current address. Fails
/// unless the fabric lists the host with the same key.
fn update_own_entry_in_host_list(
    membership: &FabricMembership,
    node: NodeRecord,
    FabricHosts(hosts_by_name): &mut FabricHosts,
) -> Result<()> {
    let (_, listed_vtep) = hosts_by_name
        .remove(&membership.name)
        .filter(|(listed_node, _)| listed_node.key == node.key)
        .ok_or_else(removed_hosts::host_removed_error)?;
    let vtep = VtepRecord { address: membership.address, behind_nat: false, ..listed_vtep };
    hosts_by_name.insert(membership.name.clone(), (node, vtep));
    Ok(())
}

fn reject_address_of_running_host(
    membership: &FabricMembership,
    FabricHosts(hosts_by_name): &FabricHosts,
    responding_hosts: &BTreeSet<String>,
) -> Result<()> {
    let has_address = |name: &&String| {
        let records = hosts_by_name.get(*name);
        records.is_some_and(|(_, vtep)| vtep.address == membership.address && !vtep.behind_nat)
    };
    match responding_hosts.iter().find(has_address) {
        Some(name) => Err(Error::conflict(format!(
            "the fabric's host `{}` is running at {}",
            escape_and_truncate(name),
            membership.address
        ))
        .with_hint("run this there, or pass another address to --advertise")),
        None => Ok(()),
    }
}

/// Frees `name` for a new host with `own_key`. If a host with another key has that name, records
/// its removal, or fails if it is running.
fn evict_other_host_with_same_name(
    name: &str,
    own_key: HexBytes32,
    responding_hosts: &BTreeSet<String>,
    contents: &mut RestoredStoreContents<'_>,
) -> Result<()> {
    let FabricHosts(hosts_by_name) = &mut contents.hosts;
    let Some((namesake, vtep)) = hosts_by_name.remove(name) else {
        return Ok(());
    };
    if namesake.key == own_key {
        return Ok(());
    }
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
        name: name.to_owned(),
        address: Some(vtep.address),
        at: unix_now_secs(),
    };
    let RemovedHosts(removals) = &mut contents.removed;
    removals.insert(namesake.key, removal);
    Ok(())
}

fn store_still_works_error() -> Error {
    Error::conflict("the fabric's store works, so there is nothing to restore").with_hint(
        "see `netpipe fabric status` on a manager; a new host joins with a token from \
             `netpipe fabric token`",
    )
}

/// Returns a control port whose next two ports are free. A store member listens only on those two:
/// its client port is the control port plus 1, and its peer port is the control port plus 2.
fn find_control_port_for_staged_member(local: IpAddr) -> Result<u16> {
    let client_port = (0..MAX_PORT_ATTEMPTS)
        .find_map(|_| try_find_two_adjacent_free_ports(local))
        .ok_or_else(|| Error::failed("no TCP port is free"))?;
    Ok(client_port - 1)
}

fn try_find_two_adjacent_free_ports(local: IpAddr) -> Option<u16> {
    let any_port = 0;
    let first_listener = listener::bind_control_port(local, any_port).ok()?;
    let port = first_listener.local_addr().ok()?.port();
    let is_next_free = listener::bind_control_port(local, port.checked_add(1)?).is_ok();
    is_next_free.then_some(port)
}
