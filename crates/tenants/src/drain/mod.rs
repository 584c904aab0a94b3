//! Begins and ends the drain of a host, during which services send no new connections to its
//! containers. A drain is one record in the store. The command that writes it updates its own
//! host's routers, and the other hosts' agents update theirs.

mod wait;

pub use wait::{
    ConnectionsLeftOnDrainedHost, DEFAULT_DRAIN_TIMEOUT, DrainWaitOptions,
    HostDrainImpactOnServices, PROXY_GRACE_PERIOD, close_connections_on_drained_host,
};

use std::collections::BTreeMap;

use crate::converge::{ConvergeScope, converge};
use netpipe_base::{Result, unix_now_secs};
use netpipe_context::Context;
use netpipe_registry::keys;
use netpipe_registry::record::{RECORD_VERSION, decode, encode};
use netpipe_registry::service::HostDrainRecord;
use netpipe_store::{Compare, Kv, Op, Revision, Txn};

/// The modification revision of a key that does not exist.
const MISSING_KEY_REVISION: Revision = 0;

pub fn list_drained_hosts(ctx: &Context) -> Result<BTreeMap<String, HostDrainRecord>> {
    ctx.registry()?.drained_hosts()
}

/// Marks a host as drained, and returns whether anything changed. Without `boot`, this is an
/// administrator's drain, which lasts until it is explicitly ended. With the boot ID `boot`, it is
/// the drain of a shutdown, which ends when the host reboots.
pub fn begin_host_drain(ctx: &Context, host: &str, boot: Option<&str>) -> Result<bool> {
    write_host_drain_and_converge(ctx, host, |before| {
        Some(build_drain_record(before, boot, unix_now_secs()))
    })
}

pub fn end_host_drain_if(
    ctx: &Context,
    host: &str,
    is_over: impl Fn(&HostDrainRecord) -> bool,
) -> Result<bool> {
    write_host_drain_and_converge(ctx, host, |before| {
        before.filter(|drain| !is_over(drain)).cloned()
    })
}

/// Returns the record for a new drain. An administrator's drain, which has no boot ID, is kept
/// unchanged, because replacing it with a shutdown's drain would end it at the next boot.
fn build_drain_record(
    before: Option<&HostDrainRecord>,
    boot: Option<&str>,
    now: u64,
) -> HostDrainRecord {
    match before {
        Some(before) if before.boot.is_none() => before.clone(),
        _ => HostDrainRecord { version: RECORD_VERSION, since: now, boot: boot.map(Into::into) },
    }
}

/// Replaces a host's drain record with the result of `update`, and updates this host's routers.
/// Restores the record if the routers cannot be updated. Returns whether the record has changed.
fn write_host_drain_and_converge(
    ctx: &Context,
    host: &str,
    update: impl Fn(Option<&HostDrainRecord>) -> Option<HostDrainRecord>,
) -> Result<bool> {
    let kv = ctx.records.kv()?;
    let key = keys::drained_host_key(host);

    let Some(write) = write_drain_record(ctx, kv, &key, update)? else {
        // Update the routers although the record is unchanged: an earlier command may have been
        // killed after writing the record but before updating the routers.
        converge(ctx, ConvergeScope::Services)?;
        return Ok(false);
    };
    let Err(error) = converge(ctx, ConvergeScope::Services) else {
        return Ok(true);
    };

    // Roll back, unless another command has changed the record since.
    kv.txn(&build_compare_and_swap_txn(&key, write.revision, write.previous_value))?;
    // Ignore a failure here: a router that rejected the change may reject the rollback too, but
    // then it still has the earlier backends.
    let _ = converge(&ctx.to_uninterruptible(), ConvergeScope::Services);
    Err(error
        .with_hint("nothing has changed; `netpipe check` shows what is wrong with the routers"))
}

/// What is needed to undo a write of a drain record.
struct DrainRecordWrite {
    /// The key's value before the write. `None` if the key did not exist.
    previous_value: Option<Vec<u8>>,
    /// The key's modification revision after the write.
    revision: Revision,
}

/// Replaces the record at `key` with the result of `update`, and retries if another command gets
/// there first. Returns `None` if the record needs no change.
fn write_drain_record(
    ctx: &Context,
    kv: &dyn Kv,
    key: &[u8],
    update: impl Fn(Option<&HostDrainRecord>) -> Option<HostDrainRecord>,
) -> Result<Option<DrainRecordWrite>> {
    loop {
        let entry = kv.get(key)?;
        let before = entry.as_ref().and_then(|entry| decode(key, &entry.value).ok());
        let after = update(before.as_ref());
        // A record that cannot be decoded looks like no record, but still has to be replaced or
        // deleted.
        let is_unreadable = entry.is_some() && before.is_none();
        if after == before && !is_unreadable {
            return Ok(None);
        }

        let value = after.as_ref().map(encode).transpose()?;
        let read_revision = entry.as_ref().map_or(MISSING_KEY_REVISION, |entry| entry.mod_revision);
        let response = kv.txn(&build_compare_and_swap_txn(key, read_revision, value))?;
        if response.succeeded {
            let revision = if after.is_some() { response.revision } else { MISSING_KEY_REVISION };
            let previous_value = entry.map(|entry| entry.value);
            return Ok(Some(DrainRecordWrite { previous_value, revision }));
        }
        ctx.interrupt.fail_if_interrupted()?;
    }
}

/// Builds the transaction that sets `key` to `value`, or deletes it for `None`, provided that the
/// key still has the modification revision `revision`.
fn build_compare_and_swap_txn(key: &[u8], revision: Revision, value: Option<Vec<u8>>) -> Txn {
    let write = match value {
        Some(value) => Op::put(key, value),
        None => Op::delete(key),
    };
    Txn::when([Compare::mod_revision_equals(key, revision)]).then([write])
}

#[cfg(test)]
mod tests {
    use super::build_drain_record;

    #[test]
    fn an_administrators_drain_wins_over_a_shutdown_drain() {
        let no_earlier_drain = None;
        let no_boot_id = None;
        let admin_drain = build_drain_record(no_earlier_drain, no_boot_id, 1);
        let shutdown_drain = build_drain_record(no_earlier_drain, Some("a"), 1);

        assert_eq!(build_drain_record(Some(&admin_drain), Some("a"), 2), admin_drain);
        assert_eq!(build_drain_record(Some(&shutdown_drain), None, 2).boot, None);
        let later = build_drain_record(Some(&shutdown_drain), Some("b"), 2);
        assert_eq!(later.boot.as_deref(), Some("b"));
    }
}
