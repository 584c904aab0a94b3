//! Decides how long a command such as `netpipe status` waits before it reports on a fabric.
//!
//! When the third host joins, the store gains two voters and the agents restart, which looks like a
//! fault for some seconds. So the report waits while the voters change, or after a restore. It does
//! not wait for a store that has lost most of its managers.

use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use super::{
    BUILT_IN_STORE_LABEL, FabricHostRole, FabricHostStatus, FabricStatus,
    probe_hosts_and_collect_status,
};
use netpipe_base::{Result, unix_now_secs};
use netpipe_context::records::ELECTION_TIMEOUT;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_context::{Context, ResolvedHostOptions};
use netpipe_registry::fabric;

pub const VOTER_PROMOTION_TIMEOUT: Duration = Duration::from_secs(15);

/// How long agents may take to restart with a new list of voters.
const AGENT_RESTART_GRACE: Duration = Duration::from_secs(5);

/// How long after its creation a restored or recovered store counts as new.
const NEW_STORE_SECS: u64 = 60;

const SETTLE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether the fabric's current faults may clear without intervention, because the store
/// was just restored or recovered, or its voters are changing.
pub fn may_faults_clear_by_themselves(ctx: &Context, status: &FabricStatus) -> bool {
    // After a restore, a running agent repairs its host's tunnel.
    let can_recover =
        |host: &FabricHostStatus| has_no_tunnel_fault(host) || host.agent == Some(true);
    if was_store_recently_restored(ctx) && status.hosts.iter().all(can_recover) {
        return true;
    }

    // A change of voters does not explain a broken tunnel, so there is no point in waiting if one
    // has failed its probe.
    are_voters_changing(ctx, status)
        && !status.faults.is_empty()
        && status.hosts.iter().all(has_no_tunnel_fault)
}

fn has_no_tunnel_fault(host: &FabricHostStatus) -> bool {
    host.probe.is_none_or(|probe| probe.all_tunnel_probes_passed())
}

fn was_store_recently_restored(ctx: &Context) -> bool {
    // The fabric record's epoch is the time of the last restore or recovery, or 0 if there was
    // none. Prefer the record in the store, because the local copy may still have an older epoch.
    let epoch = if let Ok(Some(stored)) = ctx.records.kv().and_then(fabric::read_fabric_record) {
        stored.epoch()
    } else if let Some(membership) = &ctx.membership {
        membership.fabric.epoch()
    } else {
        return false;
    };
    unix_now_secs().abs_diff(epoch) < NEW_STORE_SECS
}

fn are_voters_changing(ctx: &Context, status: &FabricStatus) -> bool {
    let uses_external_etcd = status.store != BUILT_IN_STORE_LABEL;
    if uses_external_etcd {
        return false;
    }

    let has_manager_without_vote =
        status.hosts.iter().any(|host| host.role == FabricHostRole::Manager);
    let agents_may_be_restarting = status.hosts.len() > 1
        && membership_file_age(ctx).is_some_and(|age| age < AGENT_RESTART_GRACE);
    has_manager_without_vote || agents_may_be_restarting
}

/// Returns how long ago this host last wrote its membership file, which lists the voters.
fn membership_file_age(ctx: &Context) -> Option<Duration> {
    let metadata = FabricFileName::Membership.path(&ctx.state_dir).metadata().ok()?;
    metadata.modified().ok()?.elapsed().ok()
}

/// Probes all hosts, and retries while the faults may be due to a restored store or to changing
/// voters. `reopen` must return a context with the latest membership.
pub fn wait_for_settled_status(
    ctx: &Context,
    membership: &FabricMembership,
    reopen: impl Fn() -> Result<Context>,
) -> Result<FabricStatus> {
    let retry_timer =
        ctx.interrupt.new_interruptible_retry_timer(VOTER_PROMOTION_TIMEOUT, SETTLE_RETRY_INTERVAL);
    let mut status = probe_all_hosts_once(ctx, membership)?;
    while !status.faults.is_empty()
        && may_faults_clear_by_themselves(ctx, &status)
        && retry_timer.sleep_before_retry()?
    {
        let ctx = reopen()?;
        let Some(membership) = &ctx.membership else {
            break;
        };
        status = probe_all_hosts_once(&ctx, membership)?;
    }
    Ok(status)
}

pub(crate) fn probe_all_hosts_once(
    ctx: &Context,
    membership: &FabricMembership,
) -> Result<FabricStatus> {
    let max_hosts = None;
    let retry_timeout = Duration::ZERO;
    probe_hosts_and_collect_status(ctx, membership, max_hosts, retry_timeout)
}

/// A manager that has not accepted a connection within this time counts as down.
const MANAGER_CONNECT_TIMEOUT: Duration = Duration::from_millis(600);

/// How long the store is still tried if no majority of the managers accepts a connection.
const NO_QUORUM_PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Sets the timeout for probing the fabric's own store. The timeout is short if at least half of
/// the managers are unreachable, because no leader can be elected then.
pub fn set_store_timeout_by_probing_managers(settings: &mut ResolvedHostOptions) {
    let membership = settings.membership.as_ref().filter(|membership| membership.etcd.is_none());
    let (Some(membership), Some(remote)) = (membership, &mut settings.remote) else {
        return;
    };

    let managers = membership.manager_addresses();
    let (sender, accepted) = mpsc::channel();
    for &ip in &managers {
        let address = SocketAddr::new(ip, membership.fabric.store_client_port());
        let sender = sender.clone();
        std::thread::spawn(move || {
            if TcpStream::connect_timeout(&address, MANAGER_CONNECT_TIMEOUT).is_ok() {
                let _ = sender.send(());
            }
        });
    }
    drop(sender);

    let majority = managers.len() / 2 + 1;
    let has_majority = accepted.iter().take(majority).count() == majority;

    // Without a majority, shorten the timeout but still try the store. A manager that this host
    // cannot reach may still reach the other managers.
    remote.access.probe_timeout =
        Some(if has_majority { ELECTION_TIMEOUT } else { NO_QUORUM_PROBE_TIMEOUT });
}
