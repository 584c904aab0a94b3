//! Decides how long a status report waits. A report waits while the store's voters (the managers
//! that vote in Raft) are changing, so that it shows no transient fault right after a join. It
//! waits only briefly for a store that has lost its quorum.

use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use super::{BUILT_IN_STORE_LABEL, FabricHostRole, FabricStatus, probe_hosts_and_collect_status};
use netpipe_base::{Result, unix_now_secs};
use netpipe_context::records::ELECTION_TIMEOUT;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_context::{Context, ResolvedHostOptions};
use netpipe_registry::fabric;

/// How long a status report waits for new managers to become voters.
pub const VOTER_PROMOTION_TIMEOUT: Duration = Duration::from_secs(15);

/// How long agents may take to restart with a new list of voters.
const AGENT_RESTART_GRACE: Duration = Duration::from_secs(5);

/// How long after its creation a restored or recovered store counts as new.
const NEW_STORE_SECS: u64 = 60;

/// Returns whether the fabric's current faults may clear without intervention. This holds in two
/// cases. Either the store was just created, restored or recovered, and every host has a working
/// tunnel or a running agent. Or all tunnels work, and the store's voting members are changing or
/// have just changed.
pub fn is_store_restore_or_voter_change_recent(ctx: &Context, status: &FabricStatus) -> bool {
    let hosts = || status.hosts.iter();
    let membership_age = || {
        let file = FabricFileName::Membership
            .path(&ctx.state_dir)
            .metadata()
            .ok()?;
        file.modified().ok()?.elapsed().ok()
    };

    // Read the fabric record from the store, and fall back to the local copy. The record's epoch is
    // the store's creation time, and the local copy may still have an older epoch.
    let stored = ctx
        .records
        .kv()
        .and_then(fabric::read_fabric_record)
        .ok()
        .flatten();
    let fabric_record = stored.or_else(|| Some(ctx.membership.as_ref()?.fabric.clone()));
    let tunnel_works =
        |host: &super::FabricHostStatus| host.probe.is_none_or(|probe| probe.all_passed());

    let is_store_new = fabric_record
        .is_some_and(|record| unix_now_secs().abs_diff(record.epoch()) < NEW_STORE_SECS);
    if is_store_new && hosts().all(|host| tunnel_works(host) || host.agent == Some(true)) {
        return true;
    }

    let has_manager_without_vote = hosts().any(|host| host.role == FabricHostRole::Manager);
    let agents_may_be_restarting =
        hosts().count() > 1 && membership_age().is_some_and(|age| age < AGENT_RESTART_GRACE);
    status.store == BUILT_IN_STORE_LABEL
        && !status.faults.is_empty()
        && hosts().all(tunnel_works)
        && (has_manager_without_vote || agents_may_be_restarting)
}

/// Probes all hosts, and retries while the faults may be due to a new store or to changing voters.
/// For example, when a third host joins, the store gains two voters and the agents restart.
/// `reopen` must return a context with the latest membership.
pub fn wait_for_settled_status(
    ctx: &Context,
    membership: &FabricMembership,
    reopen: impl Fn() -> Result<Context>,
) -> Result<FabricStatus> {
    let retry_timer =
        (ctx.interrupt).retry_timer(VOTER_PROMOTION_TIMEOUT, Duration::from_millis(500));
    let mut status = probe_hosts_and_collect_status(ctx, membership, None, Duration::ZERO)?;
    while !status.faults.is_empty()
        && is_store_restore_or_voter_change_recent(ctx, &status)
        && retry_timer.sleep_before_retry()?
    {
        let ctx = reopen()?;
        let Some(membership) = &ctx.membership else {
            break;
        };
        status = probe_hosts_and_collect_status(&ctx, membership, None, Duration::ZERO)?;
    }
    Ok(status)
}

/// A manager that has not accepted a connection within this time counts as down.
const MANAGER_CONNECT_TIMEOUT: Duration = Duration::from_millis(600);

/// Sets the timeout for probing the fabric's own store. The timeout is short if at least half of
/// the managers are unreachable, because no leader can be elected then.
pub fn shorten_timeout_if_no_quorum(settings: &mut ResolvedHostOptions) {
    let membership = settings
        .membership
        .as_ref()
        .filter(|membership| membership.etcd.is_none());
    let (Some(membership), Some(remote)) = (membership, &mut settings.remote) else {
        return;
    };

    // Connect to all managers in parallel. A thread sends a message only if its connection
    // succeeds.
    let managers = membership.manager_addresses();
    let (sender, accepted) = mpsc::channel();
    for &ip in &managers {
        let address = SocketAddr::new(ip, membership.fabric.client_port());
        let sender = sender.clone();
        std::thread::spawn(move || {
            if TcpStream::connect_timeout(&address, MANAGER_CONNECT_TIMEOUT).is_ok() {
                let _ = sender.send(());
            }
        });
    }
    drop(sender);

    // If no majority of the managers accepted a connection, shorten the timeout but still try the
    // store. A manager that this host cannot reach may still reach the other managers.
    let has_majority = accepted.iter().nth(managers.len() / 2).is_some();
    remote.access.probe_timeout = Some(if has_majority {
        ELECTION_TIMEOUT
    } else {
        MANAGER_CONNECT_TIMEOUT / 3
    });
}
