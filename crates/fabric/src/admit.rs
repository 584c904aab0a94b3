//! Adds a host and its records to the fabric, and rolls both back after a failure.

use std::sync::Mutex;

use crate::admin::{Admin, TRIES, too_many_conflicts};
use crate::tls::wrong_clock;
use crate::wire::{Application, Hello};
use netpipe_base::{Error, Result};
use netpipe_host::transfer::import::{ImportLog, import_records, read_counterparts};
use netpipe_host::transfer::merge::{merge, restricted_network};
use netpipe_host::transfer::services;
use netpipe_plan::router::names::MOST_HOSTS;
use netpipe_registry::fabric::{self, Hosts, NodeRecord, TokenRecord, VtepRecord};
use netpipe_registry::own::Pairs;
use netpipe_registry::record::{VERSION, decode, encode};
use netpipe_registry::{Registry, keys, restored, unchanged_since};
use netpipe_spec::{Hex32, is_name, shown};
use netpipe_store::{Compare, Kv as _, Op, RangeRequest, Txn};

/// How conflicts name the store.
const FABRIC: &str = "the fabric";

/// The allowed clock skew between two hosts, in seconds.
pub const MAX_SKEW: u64 = 5 * 60;

/// A host that asks to join.
pub struct Applicant<'a> {
    pub name: &'a str,
    pub key: Hex32,
    /// The key of its token; none for the first host.
    pub token: Option<Vec<u8>>,
}

/// What an admission has changed.
pub struct Admitted {
    pub number: u16,
    is_new: bool,
    imported: ImportLog,
}

fn check_token(token: Option<&TokenRecord>, claimed_end: u64, now: u64) -> Result<()> {
    let why = match token {
        _ if token.map_or(claimed_end, |token| token.expires) < now => "the token has expired",
        None => "the token does not belong to this fabric, or was revoked",
        Some(token) if token.uses == Some(0) => "the token has no uses left",
        Some(_) => return Ok(()),
    };
    Err(Error::failed(why).hint("get a new one on a manager: netpipe fabric token"))
}

fn check_clock(theirs: u64, now: u64) -> Result<()> {
    let how = if theirs < now { "behind" } else { "ahead of" };
    match theirs.abs_diff(now) {
        ..=MAX_SKEW => Ok(()),
        seconds => Err(wrong_clock(&format!("{} minutes {how}", seconds / 60))),
    }
}

/// The host's number if it has joined before, or `None` if its name and key are both unused.
fn known(hosts: &Hosts, name: &str, key: Hex32) -> Result<Option<u16>> {
    if !is_name(name, 253, "._-", "._-") {
        return Err(
            Error::usage(format!("`{}` is not a valid host name", shown(name)))
                .hint("pass --host-name, with letters, digits, '.', '-' and '_'"),
        );
    }
    match (hosts.0.get(name), hosts.with_key(key)) {
        (Some((node, _)), _) if node.key == key => Ok(Some(node.number)),
        (Some((_, vtep)), _) => Err(Error::conflict(format!(
            "the fabric has another host with the name `{name}`, at {}",
            vtep.address
        ))
        .hint("give this host another name: --host-name NAME")
        .hint(format!(
            "or, if that host is permanently lost, run this on a manager: netpipe host del {name}"
        ))),
        (None, Some((other, _))) => Err(Error::conflict(format!(
            "this host has the key of `{other}`, and may be a clone of it"
        ))
        .hint("give it an empty state directory")),
        (None, None) => Ok(None),
    }
}

pub(super) fn refuse_address(hosts: &Hosts, name: &str, own: &VtepRecord) -> Result<()> {
    let mut others = hosts.0.iter().filter(|(other, _)| *other != name);
    let clashes = |theirs: &VtepRecord| {
        theirs.address == own.address && !own.behind_nat && !theirs.behind_nat
    };
    match others.find(|(_, (_, theirs))| clashes(theirs)) {
        Some((other, _)) => Err(Error::conflict(format!(
            "host `{other}` has the address {} too",
            own.address
        ))
        .hint(format!(
            "pass another --advertise; if that host no longer exists, run this on a manager: \
             netpipe host del {other}"
        ))),
        None => Ok(()),
    }
}

/// The number for a new host. A restored store may lack hosts that joined after its backup, and those return with
/// their numbers. So each restore continues in a range that follows from its time.
pub(super) fn free_number(used: &std::collections::BTreeSet<u16>, restored_at: u64) -> Option<u16> {
    let first = match restored_at {
        0 => 1,
        at => 2000 + 100 * (at % 300) as u16,
    };
    (first..=MOST_HOSTS)
        .chain(1..first)
        .find(|number| !used.contains(number))
}

impl Admin {
    /// Checks the first message of a join. A host that resumes an interrupted join needs no valid token.
    pub(super) fn check_hello(&self, hello: &Hello, key: Hex32, now: u64) -> Result<Hosts> {
        let token = fabric::one(&self.kv, &keys::token(Hex32::digest(&hello.secret)))?;
        let node: Option<NodeRecord> = fabric::one(&self.kv, &keys::node(&hello.name))?;
        if node.is_none_or(|node| node.key != key) {
            check_token(token.as_ref(), hello.expires, now)?;
        }
        if self.kv.get(&keys::removal(key))?.is_some() {
            return Err(netpipe_context::records::removed::error());
        }
        check_clock(hello.clock, now)?;
        let hosts = self.hosts()?;
        known(&hosts, &hello.name, key).map(|_| hosts)
    }

    pub(super) fn admit(
        &self,
        applicant: &Applicant<'_>,
        application: &Application,
    ) -> Result<Admitted> {
        let own = application.records.iter();
        let own: Pairs = own
            .map(|(key, value)| (key.clone().into(), value.clone().into()))
            .collect();
        // Report conflicts before anything changes.
        let stored = read_counterparts(&self.kv, &own)?;
        merge(applicant.name, &own, &stored, FABRIC)?;
        if let Some(network) =
            restricted_network(&stored).filter(|_| !application.vtep.knows_lists())
        {
            Hosts::refuse_defaults(&[applicant.name.to_owned()], &network)?;
        }
        if let Some(network) = restricted_network(&own) {
            Hosts::refuse_defaults(&self.hosts()?.of_earlier_release(), &network)?;
        }
        self.refuse_services(applicant, &application.vtep, &own)?;
        let mut admitted = self.register(applicant, &application.vtep)?;
        let done = self.grant(applicant.name, applicant.key).and_then(|()| {
            import_records(
                &self.kv,
                applicant.name,
                &own,
                FABRIC,
                &mut admitted.imported,
            )
        });
        let Err(error) = done else {
            return Ok(admitted);
        };
        Err(match self.roll_back(applicant, &admitted) {
            Ok(()) => error,
            Err(why) => error.hint(format!(
                "not all was taken back ({why}); on a manager: netpipe host del {}",
                applicant.name
            )),
        })
    }

    /// Refuses a join after which the fabric would have both services and a host that does not know them.
    fn refuse_services(
        &self,
        applicant: &Applicant<'_>,
        vtep: &VtepRecord,
        own: &Pairs,
    ) -> Result<()> {
        if let Some(service) = services::first(own.keys()) {
            Hosts::refuse_services(&self.hosts()?.of_earlier_release(), &service)?;
        }
        if vtep.knows_lists() {
            return Ok(());
        }
        let stored = self.kv.prefix(&keys::of_services())?;
        let all = stored.iter().map(|pair| &pair.key).chain(own.keys());
        let older = [applicant.name.to_owned()];
        services::first(all).map_or(Ok(()), |service| Hosts::refuse_services(&older, &service))
    }

    /// Gives the host a number, and counts the use of its token, in one transaction.
    fn register(&self, applicant: &Applicant<'_>, vtep: &VtepRecord) -> Result<Admitted> {
        // Only one of several concurrent transactions would succeed, so serialize this manager's.
        static LOCK: Mutex<()> = Mutex::new(());
        let _guard = LOCK.lock();
        for _ in 0..TRIES {
            let read = self.kv.range(&RangeRequest::prefix(keys::of_fabric()))?;
            let hosts = Hosts::of(read.kvs.iter().map(|pair| (&pair.key[..], &pair.value)));
            let known = known(&hosts, applicant.name, applicant.key)?;
            refuse_address(&hosts, applicant.name, vtep)?;
            let used: std::collections::BTreeSet<_> =
                hosts.0.values().map(|(node, _)| node.number).collect();
            let restored = read.kvs.iter().find(|pair| pair.key == keys::restored());
            let restored_at = restored::time(restored.map(|pair| &pair.value));
            let number = known.or_else(|| free_number(&used, restored_at));
            let full = || {
                Error::conflict(format!(
                    "the fabric has {MOST_HOSTS} hosts, which is the maximum"
                ))
            };
            let number = number.ok_or_else(full)?;
            let mut txn = Txn::when([unchanged_since(keys::nodes(), read.revision)]);
            txn.success
                .push(Op::put(keys::vtep(applicant.name), encode(vtep)?));
            if known.is_none() {
                let node = NodeRecord {
                    version: VERSION,
                    number,
                    key: applicant.key,
                    manager: applicant.token.is_none(),
                    member: None,
                };
                txn.success
                    .push(Op::put(keys::node(applicant.name), encode(&node)?));
                if let Some(key) = &applicant.token {
                    self.use_token(key, &mut txn)?;
                }
            }
            if self.kv.txn(&txn)?.succeeded {
                return Ok(Admitted {
                    number,
                    is_new: known.is_none(),
                    imported: ImportLog::default(),
                });
            }
        }
        Err(too_many_conflicts())
    }

    fn use_token(&self, key: &[u8], txn: &mut Txn) -> Result<()> {
        let now = netpipe_base::now;
        let Some(pair) = self.kv.get(key)? else {
            return check_token(None, u64::MAX, now());
        };
        let mut token: TokenRecord = decode(key, &pair.value)?;
        check_token(Some(&token), u64::MAX, now())?;
        token.uses = token.uses.map(|left| left - 1);
        txn.compares
            .push(Compare::mod_revision(key, pair.mod_revision));
        txn.success.push(Op::put(key, encode(&token)?));
        Ok(())
    }

    /// Rolls an admission back. Records that the host already had in an external etcd stay.
    pub(super) fn roll_back(&self, applicant: &Applicant<'_>, admitted: &Admitted) -> Result<()> {
        let free = |registry: &Registry<'_>| {
            if self.has_members || admitted.imported.has_only_new_keys() {
                self.retire(registry, applicant.name)?;
            }
            admitted.imported.undo(&self.kv)
        };
        // The host may try again with the same key.
        self.deregister(applicant.name, free)?;
        let token = applicant.token.as_ref().filter(|_| admitted.is_new);
        token.map_or(Ok(()), |key| {
            self.change(key, |token: &mut TokenRecord| {
                token.uses = token.uses.map(|left| left + 1);
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_joins_after_a_restore_leaves_the_low_numbers_free() {
        let used = [1, 3, 2700].into();
        assert_eq!(
            [0, 307].map(|at| free_number(&used, at)),
            [Some(2), Some(2701)]
        );
        let all_high = (2000..=MOST_HOSTS).collect();
        assert_eq!(free_number(&all_high, 299), Some(1));
    }

    #[test]
    fn each_refusal_of_a_token_or_a_clock_names_its_cause() {
        let token = |expires, uses| {
            Some(TokenRecord {
                version: VERSION,
                expires,
                uses,
            })
        };
        let check = |token: Option<TokenRecord>, claimed| {
            check_token(token.as_ref(), claimed, 1000).map_err(|error| error.to_string())
        };
        assert_eq!(check(token(1000, None), 0), Ok(()));
        assert_eq!(check(token(2000, Some(1)), 0), Ok(()));
        assert_eq!(
            check(token(999, None), 2000),
            Err("the token has expired".into())
        );
        assert_eq!(check(None, 999), Err("the token has expired".into()));
        assert_eq!(
            check(None, 2000),
            Err("the token does not belong to this fabric, or was revoked".into())
        );
        assert_eq!(
            check(token(2000, Some(0)), 2000),
            Err("the token has no uses left".into())
        );
        assert!(check_clock(700, 1000).is_ok() && check_clock(1300, 1000).is_ok());
        let late = check_clock(100, 1000).unwrap_err().to_string();
        assert_eq!(late, "this host's clock is 15 minutes behind the manager's");
    }
}
