//! Begins and ends the drain of a host. While a host is drained, services send no new connections
//! to its containers. This host's routers are updated at once, and other hosts' routers by their
//! agents.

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
use netpipe_store::{Compare, Op, Txn};

/// Returns the drain record of each drained host, by host name.
pub fn list_drained_hosts(ctx: &Context) -> Result<BTreeMap<String, HostDrainRecord>> {
    ctx.registry()?.drained_hosts()
}

/// Marks a host as drained. The drain lasts until it is explicitly ended or, if the boot ID `boot`
/// is given, until the host reboots. Returns whether anything changed.
pub fn begin_host_drain(ctx: &Context, host: &str, boot: Option<&str>) -> Result<bool> {
    write_host_drain_and_converge(ctx, host, |before| {
        Some(build_drain_record(before, boot, unix_now_secs()))
    })
}

/// Ends a host's drain if `is_over` is true for its record. Returns whether anything changed.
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
        _ => HostDrainRecord {
            version: RECORD_VERSION,
            since: now,
            boot: boot.map(Into::into),
        },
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
    let write_op = |value: Option<Vec<u8>>| match value {
        Some(value) => Op::put(key.clone(), value),
        None => Op::delete(key.clone()),
    };
    let unchanged_since =
        |revision| Txn::when([Compare::mod_revision_equals(key.clone(), revision)]);

    // Write the record by compare-and-swap, and retry if another command gets there first.
    let (previous_entry, written_revision) = loop {
        let entry = kv.get(&key)?;
        let before = entry
            .as_ref()
            .and_then(|entry| decode(&key, &entry.value).ok());
        let after = update(before.as_ref());
        let is_unreadable = entry.is_some() && before.is_none();
        if after == before && !is_unreadable {
            // Converge although the record is unchanged: an earlier command may have been killed
            // after writing the record but before updating the routers.
            return converge(ctx, ConvergeScope::Services).map(|_| false);
        }

        let value = after.as_ref().map(encode).transpose()?;
        let txn = unchanged_since(entry.as_ref().map_or(0, |entry| entry.mod_revision));
        let response = kv.txn(&txn.then([write_op(value)]))?;
        if response.succeeded {
            // The revision of a key that does not exist is 0.
            let written_revision = if after.is_some() {
                response.revision
            } else {
                0
            };
            break (entry, written_revision);
        }
        ctx.interrupt.fail_if_interrupted()?;
    };

    let Err(error) = converge(ctx, ConvergeScope::Services) else {
        return Ok(true);
    };

    // Roll back, unless another command has changed the record since.
    let restore = write_op(previous_entry.map(|entry| entry.value));
    kv.txn(&unchanged_since(written_revision).then([restore]))?;
    // Ignore a failure here: a router that rejected the change may reject the rollback too, but
    // then it still has the earlier backends.
    let _ = converge(&ctx.to_uninterruptible(), ConvergeScope::Services);
    Err(error
        .with_hint("nothing has changed; `netpipe check` shows what is wrong with the routers"))
}

#[cfg(test)]
mod tests {
    use super::build_drain_record;

    #[test]
    fn an_administrators_drain_outlasts_a_shutdown_and_replaces_its_drain() {
        let admin_drain = build_drain_record(None, None, 1);
        let shutdown_drain = build_drain_record(None, Some("a"), 1);

        assert_eq!(
            build_drain_record(Some(&admin_drain), Some("a"), 2),
            admin_drain
        );
        assert_eq!(
            build_drain_record(Some(&shutdown_drain), None, 2).boot,
            None
        );
        let later = build_drain_record(Some(&shutdown_drain), Some("b"), 2);
        assert_eq!(later.boot.as_deref(), Some("b"));
    }
}
