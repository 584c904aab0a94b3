//! Begins and ends the drain of a host. This host's routers follow at once, and the others through their agents.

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

/// The drained hosts.
pub fn list_drained_hosts(ctx: &Context) -> Result<BTreeMap<String, HostDrainRecord>> {
    ctx.registry()?.drained_hosts()
}

/// Drains a host until somebody undoes it, or with `boot` until that boot is over. Returns whether anything changed.
pub fn begin_host_drain(ctx: &Context, host: &str, boot: Option<&str>) -> Result<bool> {
    write_host_drain_and_converge(ctx, host, |before| {
        Some(build_drain_record(before, boot, unix_now_secs()))
    })
}

/// Ends a host's drain if `is_over` says so. Returns whether anything changed.
pub fn end_host_drain_if(
    ctx: &Context,
    host: &str,
    is_over: impl Fn(&HostDrainRecord) -> bool,
) -> Result<bool> {
    write_host_drain_and_converge(ctx, host, |before| {
        before.filter(|it| !is_over(it)).cloned()
    })
}

/// A shutdown leaves an administrator's drain as it is, because the next boot would otherwise end it.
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

fn write_host_drain_and_converge(
    ctx: &Context,
    host: &str,
    wanted: impl Fn(Option<&HostDrainRecord>) -> Option<HostDrainRecord>,
) -> Result<bool> {
    let kv = ctx.records.kv()?;
    let key = keys::drained_host_key(host);
    let write = |value: Option<Vec<u8>>| match value {
        Some(value) => Op::put(key.clone(), value),
        None => Op::delete(key.clone()),
    };
    let unchanged_since =
        |revision| Txn::when([Compare::mod_revision_equals(key.clone(), revision)]);
    let (before, written) = loop {
        let pair = kv.get(&key)?;
        let before = pair.as_ref().and_then(|it| decode(&key, &it.value).ok());
        let after = wanted(before.as_ref());
        if after == before && pair.is_some() == after.is_some() {
            // An earlier command may have been killed between the record and the routers.
            return converge(ctx, ConvergeScope::Services).map(|_| false);
        }
        let value = after.as_ref().map(encode).transpose()?;
        let txn = unchanged_since(pair.as_ref().map_or(0, |it| it.mod_revision));
        let answer = kv.txn(&txn.then([write(value)]))?;
        if answer.succeeded {
            break (pair, after.map_or(0, |_| answer.revision));
        }
        ctx.interrupt.fail_if_interrupted()?;
    };
    let Err(error) = converge(ctx, ConvergeScope::Services) else {
        return Ok(true);
    };
    kv.txn(&unchanged_since(written).then([write(before.map(|it| it.value))]))?;
    // The routers that have refused the change may refuse this too, and then still have the earlier backends.
    let _ = converge(&ctx.to_uninterruptible(), ConvergeScope::Services);
    Err(error
        .with_hint("nothing has changed; `netpipe check` shows what is wrong with the routers"))
}

#[cfg(test)]
mod tests {
    use super::build_drain_record;

    #[test]
    fn an_administrators_drain_outlasts_a_shutdown_and_replaces_its_drain() {
        let lasting = build_drain_record(None, None, 1);
        let passing = build_drain_record(None, Some("a"), 1);
        assert_eq!(build_drain_record(Some(&lasting), Some("a"), 2), lasting);
        assert_eq!(build_drain_record(Some(&passing), None, 2).boot, None);
        let later = build_drain_record(Some(&passing), Some("b"), 2);
        assert_eq!(later.boot.as_deref(), Some("b"));
    }
}
