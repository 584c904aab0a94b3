//! How long a report waits: for a fabric whose voters are changing, so that it shows no passing fault right after a
//! join, but not for a store whose managers are dead.

use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use super::{BUILT_IN_STORE_LABEL, FabricHostRole, FabricStatus, probe_hosts_and_collect_status};
use netpipe_base::{Result, unix_now_secs};
use netpipe_context::records::ELECTION_TIMEOUT;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_context::{Context, ResolvedHostOptions};
use netpipe_registry::fabric;

/// The time that new managers get to become voters.
pub const VOTER_PROMOTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The time that agents get to restart with a new list of voters.
const AGENT_RESTART_GRACE: Duration = Duration::from_secs(5);

/// Whether problems may end by themselves: the hosts are moving to a restored or recovered store, or all tunnels work
/// and the voters are changing or have just changed.
pub fn is_store_restore_or_voter_change_recent(ctx: &Context, found: &FabricStatus) -> bool {
    let hosts = || found.hosts.iter();
    let age = || {
        let file = FabricFileName::Membership
            .path(&ctx.state_dir)
            .metadata()
            .ok()?;
        file.modified().ok()?.elapsed().ok()
    };
    // An epoch is the time of its store's creation, and this host may not have heard of it yet.
    let stored = ctx
        .records
        .kv()
        .and_then(fabric::read_fabric_record)
        .ok()
        .flatten();
    let known = stored.or_else(|| Some(ctx.membership.as_ref()?.fabric.clone()));
    let is_whole =
        |host: &super::FabricHostStatus| host.probe.is_none_or(|probe| probe.all_passed());
    known.is_some_and(|it| unix_now_secs().abs_diff(it.epoch()) < 60)
        && hosts().all(|host| is_whole(host) || host.agent == Some(true))
        || found.store == BUILT_IN_STORE_LABEL
            && !found.faults.is_empty()
            && hosts().all(is_whole)
            && (hosts().any(|host| host.role == FabricHostRole::Manager)
                || hosts().count() > 1 && age().is_some_and(|age| age < AGENT_RESTART_GRACE))
}

/// The state of all hosts. The third host's join gives the store two more voters, and the agents then restart. This
/// waits for both. `reopen` gives a context with the latest membership.
pub fn wait_for_settled_status(
    ctx: &Context,
    membership: &FabricMembership,
    reopen: impl Fn() -> Result<Context>,
) -> Result<FabricStatus> {
    let deadline = (ctx.interrupt).retry_timer(VOTER_PROMOTION_TIMEOUT, Duration::from_millis(500));
    let mut found = probe_hosts_and_collect_status(ctx, membership, None, Duration::ZERO)?;
    while !found.faults.is_empty()
        && is_store_restore_or_voter_change_recent(ctx, &found)
        && deadline.sleep_before_retry()?
    {
        let ctx = reopen()?;
        let Some(own) = &ctx.membership else { break };
        found = probe_hosts_and_collect_status(&ctx, own, None, Duration::ZERO)?;
    }
    Ok(found)
}

/// A manager that has not accepted a connection after this time counts as dead.
const MANAGER_CONNECT_TIMEOUT: Duration = Duration::from_millis(600);

/// Shortens the wait for the store if half of its managers are dead, because no election can end it then.
pub fn shorten_timeout_if_no_quorum(settings: &mut ResolvedHostOptions) {
    let own = settings
        .membership
        .as_ref()
        .filter(|own| own.etcd.is_none());
    let (Some(own), Some(remote)) = (own, &mut settings.remote) else {
        return;
    };
    let managers = own.manager_addresses();
    let (tell, accepted) = mpsc::channel();
    for &ip in &managers {
        let to = SocketAddr::new(ip, own.fabric.client_port());
        let tell = tell.clone();
        std::thread::spawn(move || {
            TcpStream::connect_timeout(&to, MANAGER_CONNECT_TIMEOUT)
                .is_ok()
                .then(|| tell.send(()))
        });
    }
    drop(tell);
    // A manager that this host cannot reach may still reach the others, so one short attempt is always made.
    let has_majority = accepted.iter().nth(managers.len() / 2).is_some();
    remote.access.answer_within = Some(if has_majority {
        ELECTION_TIMEOUT
    } else {
        MANAGER_CONNECT_TIMEOUT / 3
    });
}
