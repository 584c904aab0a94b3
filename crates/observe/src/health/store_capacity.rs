//! The check of `netpipe status` that a shared store has room left.
//!
//! The history of old revisions counts towards a member's quota. The check only prints the commands
//! that free the space, because other programs may need the history.

use crate::finding::{Finding, FindingCode};
use netpipe_context::Context;
use netpipe_context::records::ELECTION_TIMEOUT;
use netpipe_registry::keys;
use netpipe_store::client_config::StoreMemberHealthReport;
use netpipe_store::{RangeRequest, format_free_space_commands};

const NEARLY_FULL_PERCENT: f64 = 80.0;

pub fn check_quota_usage(ctx: &Context, members: &[StoreMemberHealthReport]) -> Option<Finding> {
    let remote = ctx.records.shared_store_config()?;
    let used_percent = members
        .iter()
        .filter_map(|member| member.usage)
        .map(|usage| 100.0 * usage.used / usage.quota)
        .fold(0.0, f64::max);
    // The agent's cache notices that the store does not respond, but not why. The cause may be a
    // full store, so an unresponsive store is asked directly too.
    let is_unresponsive =
        ctx.settings.cache.as_ref().is_some_and(|cache| cache.is_store_unresponsive());
    let may_be_full = is_unresponsive && used_percent > 0.0;
    if used_percent < NEARLY_FULL_PERCENT && !ctx.records.is_full() && !may_be_full {
        return None;
    }

    // Ask the store whether it is full, and for the revision that the fix would compact to.
    let kv = remote.connect(&ctx.host, Some(ELECTION_TIMEOUT)).ok()?;
    let revision =
        kv.range(&RangeRequest::for_key(keys::host_last_write_key(&ctx.host))).ok()?.revision;
    let (code, state) = if kv.is_full() {
        (
            FindingCode::StoreFull,
            "is full (its quota or a member's disk), so nothing new can be recorded".into(),
        )
    } else if used_percent >= NEARLY_FULL_PERCENT {
        (
            FindingCode::StoreNearlyFull,
            format!("is nearly full, at {used_percent:.0} % of its quota"),
        )
    } else {
        return None;
    };

    let has_built_in_store =
        ctx.membership.as_ref().is_some_and(|membership| membership.etcd.is_none());
    let rights = if has_built_in_store {
        "run the fix on a manager"
    } else {
        "the fix needs the store's root user, and drops the history of all keys"
    };
    let finding = code.finding(
        "",
        format!(
            "the store {state}; {rights}; if current keys fill the store, raise \
         --quota-backend-bytes instead"
        ),
    );
    Some(finding.with_fix(format_free_space_commands(revision)))
}
