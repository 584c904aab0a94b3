//! The manager's side of a join: admits a host to the fabric, and undoes that after a failure.
//!
//! Conflicts among the records are looked for while nothing has changed yet. Registering the host,
//! granting it access and importing its records are separate writes, so each is undone separately.
//! A host that presents the same name and key again is repeating its join, and keeps its number.

use std::sync::Mutex;

use crate::admin::{FabricAdminClient, MAX_CAS_ATTEMPTS, too_many_conflicts_error};
use crate::protocol::{JoinHello, JoinRequest};
use crate::tls::clock_skew_error;
use netpipe_base::{Error, Result, command};
use netpipe_host::record_transfer::import::{
    ImportUndoLog, import_records, read_destination_records,
};
use netpipe_host::record_transfer::merge::plan_merge;
use netpipe_host::recorded_loops;
use netpipe_plan::router::names::MAX_HOSTS;
use netpipe_registry::fabric::{self, FabricHosts, JoinTokenRecord, NodeRecord, VtepRecord};
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::record::{RECORD_VERSION, decode, encode};
use netpipe_registry::{
    Registry, keys, outdated_hosts, prefix_unchanged_since_guard, restore_record,
};
use netpipe_spec::{HexBytes32, escape_and_truncate, is_valid_name};
use netpipe_store::{Compare, Kv as _, Op, RangeRequest, Txn};

const STORE_LABEL_IN_ERRORS: &str = "the fabric";

/// The allowed clock skew between two hosts, in seconds.
pub const MAX_CLOCK_SKEW_SECS: u64 = 5 * 60;

/// The maximum length of a host's name, which is that of a DNS name.
const MAX_HOST_NAME_LEN: usize = 253;

// After the store is restored from a backup, new hosts are numbered from the start of a block that
// the restore time selects. These constants define the blocks.
const FIRST_RESTORE_BLOCK_START: u16 = 2000;
const RESTORE_BLOCK_SIZE: u16 = 100;
const RESTORE_BLOCK_COUNT: u64 = 300;

pub struct JoiningHost<'a> {
    pub name: &'a str,
    /// The digest of the host's public key.
    pub key: HexBytes32,
    /// The store key of the host's join token, or `None` for the fabric's first host.
    pub token: Option<Vec<u8>>,
}

pub struct AdmissionUndoLog {
    pub number: u16,
    /// Whether this admission registered the host. False if it had joined before.
    is_new: bool,
    imported: ImportUndoLog,
}

impl FabricAdminClient {
    /// Validates the first message of a join. A host that resumes an interrupted join needs no
    /// valid token.
    pub(super) fn validate_join_hello(
        &self,
        hello: &JoinHello,
        key_digest: HexBytes32,
        now: u64,
    ) -> Result<FabricHosts> {
        // The store has no tokens in the clear. Each one's record is found by the digest of its
        // secret.
        let token = fabric::get_and_decode_by_key(
            &self.kv,
            &keys::join_token_key(HexBytes32::sha256(&hello.secret)),
        )?;
        let node: Option<NodeRecord> =
            fabric::get_and_decode_by_key(&self.kv, &keys::node_enrolment_key(&hello.name))?;
        // A host that is registered under this name and key is resuming its join, and its first
        // attempt may have used up the token. Any other host needs a usable token.
        if node.is_none_or(|node| node.key != key_digest) {
            check_join_token_usable(token.as_ref(), hello.expires, now)?;
        }

        // The key of a host that was removed from the fabric is revoked, and no token helps.
        if self.kv.get(&keys::removed_host_key(key_digest))?.is_some() {
            return Err(netpipe_context::records::removed_hosts::host_removed_error());
        }
        check_clock_skew(hello.clock, now)?;
        let hosts = self.read_hosts()?;
        // Only the checks of the name and the key matter here.
        find_rejoining_host_number(&hosts, &hello.name, key_digest)?;
        Ok(hosts)
    }

    /// Registers a host, and imports its records. A failure rolls both back.
    pub(super) fn add_joining_host(
        &self,
        joining_host: &JoiningHost<'_>,
        request: &JoinRequest,
    ) -> Result<AdmissionUndoLog> {
        // A join does not state its release, but every supported one names its CA. Other outdated
        // hosts show when their agents start.
        if request.vtep.ca.is_none() {
            return Err(outdated_hosts::outdated_host_error(joining_host.name));
        }

        let host_records: KeyValueMap = request
            .records
            .iter()
            .map(|(key, value)| (key.clone().into(), value.clone().into()))
            .collect();

        // Report conflicts before anything changes. The merge is planned here just for its errors,
        // and the plan is discarded.
        let stored_records = read_destination_records(&self.kv, &host_records)?;
        plan_merge(joining_host.name, &host_records, &stored_records, STORE_LABEL_IN_ERRORS)?;

        // A host without a token creates the fabric, and is alone, or restores it, which no loop may
        // prevent: the routers then stay out of such a VLAN.
        let reject_loop = || match joining_host.token {
            Some(_) => recorded_loops::reject_fabric_join_closing_loop(
                &self.kv,
                joining_host.name,
                &request.vtep,
                &host_records,
            ),
            None => Ok(()),
        };
        reject_loop()?;

        let mut undo_log = self.register_host(joining_host, &request.vtep)?;
        let result = self
            .grant_host_access(joining_host.name, joining_host.key)
            .and_then(|()| {
                import_records(
                    &self.kv,
                    joining_host.name,
                    &host_records,
                    STORE_LABEL_IN_ERRORS,
                    &mut undo_log.imported,
                )
            })
            .and_then(|()| reject_loop());

        let Err(error) = result else {
            return Ok(undo_log);
        };
        Err(match self.roll_back_admission(joining_host, &undo_log) {
            Ok(()) => error,
            Err(rollback_error) => error.with_hint(format!(
                "the rollback was incomplete ({rollback_error}); on a manager: {}",
                command!("netpipe host del").operand(joining_host.name)
            )),
        })
    }

    /// Assigns a new host a number and counts the use of its token, in one transaction. A host that
    /// has joined before keeps its number, and only its endpoint record is updated.
    fn register_host(
        &self,
        joining_host: &JoiningHost<'_>,
        vtep: &VtepRecord,
    ) -> Result<AdmissionUndoLog> {
        // Serialize this manager's registrations, because only one of several concurrent
        // transactions would succeed.
        static REGISTRATION_LOCK: Mutex<()> = Mutex::new(());
        let _guard = REGISTRATION_LOCK.lock();

        // Another manager may be registering a host at the same time. Read the hosts, choose a
        // number, and start again if the transaction then fails.
        for _ in 0..MAX_CAS_ATTEMPTS {
            let snapshot = self.kv.range(&RangeRequest::for_prefix(keys::fabric_prefix()))?;
            let hosts = FabricHosts::from_key_values(
                snapshot.kvs.iter().map(|pair| (&pair.key[..], &pair.value)),
            );
            let existing_number =
                find_rejoining_host_number(&hosts, joining_host.name, joining_host.key)?;
            // A host that restores the fabric has no token. It may have a lost host's address, and no
            // manager exists yet that could remove that host.
            if joining_host.token.is_some() {
                reject_duplicate_host_address(&hosts, joining_host.name, vtep)?;
            }

            let number = match existing_number {
                Some(number) => number,
                None => choose_new_host_number(&hosts, &snapshot.kvs)?,
            };

            // Write the records only if no other host has enrolled since the snapshot.
            let mut txn = Txn::when([prefix_unchanged_since_guard(
                keys::node_enrolments_prefix(),
                snapshot.revision,
            )]);
            txn.success.push(Op::put(keys::vtep_key(joining_host.name), encode(vtep)?));
            if existing_number.is_none() {
                self.add_node_record_and_token_use_to_txn(joining_host, number, &mut txn)?;
            }

            if self.kv.txn(&txn)?.succeeded {
                return Ok(AdmissionUndoLog {
                    number,
                    is_new: existing_number.is_none(),
                    imported: ImportUndoLog::default(),
                });
            }
        }
        Err(too_many_conflicts_error())
    }

    fn add_node_record_and_token_use_to_txn(
        &self,
        joining_host: &JoiningHost<'_>,
        number: u16,
        txn: &mut Txn,
    ) -> Result<()> {
        // Only the host that creates or restores the fabric has no token. It becomes a manager.
        let is_first_host = joining_host.token.is_none();
        let node = NodeRecord {
            version: RECORD_VERSION,
            number,
            key: joining_host.key,
            manager: is_first_host,
            member: None,
        };
        txn.success.push(Op::put(keys::node_enrolment_key(joining_host.name), encode(&node)?));

        if let Some(token_key) = &joining_host.token {
            self.add_token_use_to_txn(token_key, txn)?;
        }
        Ok(())
    }

    /// Makes `txn` count one use of the token stored under `token_key`. Fails if the token is not
    /// usable.
    fn add_token_use_to_txn(&self, token_key: &[u8], txn: &mut Txn) -> Result<()> {
        // No claimed expiry is known here, so a missing token is reported as revoked.
        let never_expires = u64::MAX;
        let now = netpipe_base::unix_now_secs;
        let Some(pair) = self.kv.get(token_key)? else {
            return check_join_token_usable(None, never_expires, now());
        };

        let mut token: JoinTokenRecord = decode(token_key, &pair.value)?;
        check_join_token_usable(Some(&token), never_expires, now())?;
        token.uses = token.uses.map(|uses_left| uses_left - 1);
        // Make the transaction fail if the token has changed since, so that two joins cannot share
        // its last use.
        txn.compares.push(Compare::mod_revision_equals(token_key, pair.mod_revision));
        txn.success.push(Op::put(token_key, encode(&token)?));
        Ok(())
    }

    /// Rolls back a host's admission to the fabric. The host is deregistered even if it was
    /// repeating an earlier join. Records that it already had in an external etcd are kept, unless
    /// the import created keys and changed none.
    pub(super) fn roll_back_admission(
        &self,
        joining_host: &JoiningHost<'_>,
        undo_log: &AdmissionUndoLog,
    ) -> Result<()> {
        let delete_records = |registry: &Registry<'_>| {
            // In an external etcd, the host may have had records before the join, which should
            // survive. An import that did nothing but create keys is taken to show that it had
            // none. Only then are all of its records deleted there.
            if self.runs_own_store || undo_log.imported.has_only_new_keys() {
                self.delete_host_records(registry, joining_host.name)?;
            }
            undo_log.imported.undo(&self.kv)
        };

        // Deregister the host without revoking its key, so that it can try again.
        self.remove_host_allowing_rejoin(joining_host.name, delete_records)?;

        // Refund the token's use, which only a first registration has counted.
        if undo_log.is_new
            && let Some(token_key) = &joining_host.token
        {
            self.update_record(token_key, |token: &mut JoinTokenRecord| {
                token.uses = token.uses.map(|uses_left| uses_left + 1);
            })?;
        }
        Ok(())
    }
}

/// Fails unless the stored `token` allows a join at the time `now`. For a token that is not stored,
/// the expiry that the host claims decides which error is reported.
fn check_join_token_usable(
    token: Option<&JoinTokenRecord>,
    claimed_expiry: u64,
    now: u64,
) -> Result<()> {
    let expiry = token.map_or(claimed_expiry, |token| token.expires);
    let message = if expiry < now {
        "the token has expired"
    } else {
        match token {
            None => "the token does not belong to this fabric, or was revoked",
            // `uses` counts the remaining uses. `None` means that there is no limit.
            Some(token) if token.uses == Some(0) => "the token has no uses left",
            Some(_) => return Ok(()),
        }
    };
    Err(Error::failed(message).with_hint("get a new one on a manager: netpipe fabric token"))
}

/// Fails if the joining host's clock differs from the manager's, `now`, by more than
/// `MAX_CLOCK_SKEW_SECS`. Both are Unix times in seconds.
fn check_clock_skew(host_clock: u64, now: u64) -> Result<()> {
    let direction = if host_clock < now { "behind" } else { "ahead of" };
    match host_clock.abs_diff(now) {
        ..=MAX_CLOCK_SKEW_SECS => Ok(()),
        seconds => Err(clock_skew_error(&format!("{} minutes {direction}", seconds / 60))),
    }
}

/// Returns the host's number if it has joined before, or `None` if it is new. Fails if the name is
/// invalid.
fn find_rejoining_host_number(
    hosts: &FabricHosts,
    name: &str,
    key_digest: HexBytes32,
) -> Result<Option<u16>> {
    if !is_valid_name(name, MAX_HOST_NAME_LEN, "._-", "._-") {
        return Err(Error::usage(format!(
            "`{}` is not a valid host name",
            escape_and_truncate(name)
        ))
        .with_hint("pass --host-name, with letters, digits, '.', '-' and '_'"));
    }

    match (hosts.0.get(name), hosts.find_host_by_public_key_digest(key_digest)) {
        (Some((node, _)), _) if node.key == key_digest => Ok(Some(node.number)),
        (Some((_, vtep)), _) => Err(Error::conflict(format!(
            "the fabric has another host with the name `{name}`, at {}",
            vtep.address
        ))
        .with_hint("give this host another name: --host-name NAME")
        .with_hint(format!(
            "or, if that host is permanently lost, run this on a manager: {}",
            command!("netpipe host del").operand(name)
        ))),
        (None, Some((other_name, _))) => Err(Error::conflict(format!(
            "this host has the key of `{other_name}`, and may be a clone of it"
        ))
        .with_hint("give it an empty state directory")),
        (None, None) => Ok(None),
    }
}

/// Fails if another host has the same address, unless one of the two is behind NAT.
pub(super) fn reject_duplicate_host_address(
    hosts: &FabricHosts,
    name: &str,
    vtep: &VtepRecord,
) -> Result<()> {
    let mut other_hosts = hosts.0.iter().filter(|(other_name, _)| *other_name != name);
    let clashes = |other_vtep: &VtepRecord| {
        other_vtep.address == vtep.address && !vtep.behind_nat && !other_vtep.behind_nat
    };
    match other_hosts.find(|(_, (_, other_vtep))| clashes(other_vtep)) {
        Some((other_name, _)) => Err(Error::conflict(format!(
            "host `{other_name}` has the address {} too",
            vtep.address
        ))
        .with_hint(format!(
            "pass another --advertise; if that host no longer exists, run this on a manager: {}",
            command!("netpipe host del").operand(other_name)
        ))),
        None => Ok(()),
    }
}

/// Picks the number for a new host. A restored store may lack hosts that joined after its backup,
/// and those hosts will return with their numbers. After a restore, numbering therefore continues
/// in a range derived from the restore time.
pub(super) fn pick_free_host_number(
    used: &std::collections::BTreeSet<u16>,
    restored_at: u64,
) -> Option<u16> {
    // A restore time of 0 means that the store has never been restored.
    let first = match restored_at {
        0 => 1,
        restore_time => {
            FIRST_RESTORE_BLOCK_START
                + RESTORE_BLOCK_SIZE * (restore_time % RESTORE_BLOCK_COUNT) as u16
        }
    };
    (first..=MAX_HOSTS).chain(1..first).find(|number| !used.contains(number))
}

fn choose_new_host_number(
    hosts: &FabricHosts,
    fabric_records: &[netpipe_store::KeyValue],
) -> Result<u16> {
    let used = hosts.0.values().map(|(node, _)| node.number).collect();
    let restore = fabric_records.iter().find(|pair| pair.key == keys::last_restore_key());
    let restored_at = restore_record::decode_restore_time(restore.map(|pair| &pair.value));
    pick_free_host_number(&used, restored_at).ok_or_else(|| {
        Error::conflict(format!("the fabric has {MAX_HOSTS} hosts, which is the maximum"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_joins_after_a_restore_leaves_the_low_numbers_free() {
        let used = [1, 3, 2700].into();
        // The restore time 307 selects block 7, which starts at 2700.
        assert_eq!([0, 307].map(|at| pick_free_host_number(&used, at)), [Some(2), Some(2701)]);
        let all_high = (2000..=MAX_HOSTS).collect();
        assert_eq!(pick_free_host_number(&all_high, 299), Some(1));
    }

    #[test]
    fn each_refusal_of_a_token_or_a_clock_names_its_cause() {
        let token =
            |expires, uses| Some(JoinTokenRecord { version: RECORD_VERSION, expires, uses });
        let check = |token: Option<JoinTokenRecord>, claimed| {
            check_join_token_usable(token.as_ref(), claimed, 1000)
                .map_err(|error| error.to_string())
        };

        assert_eq!(check(token(1000, None), 0), Ok(()));
        assert_eq!(check(token(2000, Some(1)), 0), Ok(()));
        assert_eq!(check(token(999, None), 2000), Err("the token has expired".into()));
        assert_eq!(check(None, 999), Err("the token has expired".into()));
        assert_eq!(
            check(None, 2000),
            Err("the token does not belong to this fabric, or was revoked".into())
        );
        assert_eq!(check(token(2000, Some(0)), 2000), Err("the token has no uses left".into()));

        assert!(check_clock_skew(700, 1000).is_ok() && check_clock_skew(1300, 1000).is_ok());
        let late = check_clock_skew(100, 1000).unwrap_err().to_string();
        assert_eq!(late, "this host's clock is 15 minutes behind the manager's");
    }
}
