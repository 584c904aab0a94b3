//! `netpipe fabric restore`: creates a new store from a backup, with this host as its manager.
//!
//! The fabric's own store is built in a staging directory and on separate ports, so that no host
//! sees it half built and a failure changes nothing. An external etcd is written directly. The other
//! hosts follow the store with the latest generation, and write back their newer records.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use super::build_store::PARTIAL_ETCD_RESTORE_HINT;
use super::file::FabricBackup;
use super::staging_dir::RestoreStagingDir;
use crate::enrolment::{EnrolmentOutcome, LockedLocalHost, UnderlayOptions};
use netpipe_base::{Error, Result};
use netpipe_context::HostGlobalOptions;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::host;
use netpipe_spec::join_with_commas;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::wait_notice::print;

/// How long the command waits for the hosts that responded to reconnect to the new store.
const HOST_RECONNECT_TIMEOUT: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct FabricRestoreOutcome {
    pub enrolment: EnrolmentOutcome,
    /// When the backup was taken, in seconds since the Unix epoch.
    pub backup_at: u64,
    pub hosts: Vec<String>,
    /// The hosts that do not use the new store yet.
    pub missing: Vec<String>,
}

pub fn restore(
    options: &HostGlobalOptions,
    path: &Path,
    underlay_options: UnderlayOptions,
    interrupt: &Interrupt,
) -> Result<FabricRestoreOutcome> {
    let backup = FabricBackup::read(path).map_err(add_nothing_has_changed_hint)?;
    let host = LockedLocalHost::lock_host_finishing_killed_leave(options, interrupt)?;
    let stage = RestoreStagingDir::create(&host, &backup).map_err(add_nothing_has_changed_hint)?;

    print("querying the other hosts, and building the store from the backup");
    let prepared = stage.build_store(underlay_options).map_err(add_nothing_has_changed_hint)?;

    print("switching this host to the restored store");
    let enrolment = match &host.membership {
        Some(_) => stage.switch_to_restored_store(&prepared.membership)?,
        None => stage.enrol_new_host(&prepared)?,
    };

    if prepared.has_skipped_keys {
        enrolment.ctx.warn(
            "the backup's keys under `services/` are left out, because the etcd's user has no \
             right to them"
                .into(),
        );
    }

    print("waiting for the other hosts to reconnect");
    let missing = wait_for_hosts_to_reconnect(&enrolment, &prepared.responding_hosts)?;
    let FabricHosts(mut hosts) = prepared.hosts;
    hosts.remove(&prepared.membership.name);
    let hosts = Vec::from_iter(hosts.into_keys());

    // If no running host knows of a removal after the backup, the removed host cannot be told from
    // the others.
    if let Some((current, backed_up)) = stage.etcd.as_ref().zip(backup.etcd.as_ref())
        && !current.has_same_secrets(backed_up)
        && !hosts.is_empty()
    {
        enrolment.ctx.warn(format!(
            "these hosts get the etcd's new credentials: {}; if one was removed after the backup, \
             run `netpipe host del HOST --force`, and change the credentials again",
            join_with_commas(&hosts)
        ));
    }

    Ok(FabricRestoreOutcome { hosts, missing, backup_at: backup.taken, enrolment })
}

fn add_nothing_has_changed_hint(error: Error) -> Error {
    let has_changed_etcd =
        error.hints().iter().any(|hint| hint.starts_with(PARTIAL_ETCD_RESTORE_HINT));
    if has_changed_etcd { error } else { error.with_hint("nothing has changed") }
}

/// Waits up to `HOST_RECONNECT_TIMEOUT` for the agents of the `running` hosts to reconnect, and
/// returns all other hosts whose agent is still missing.
fn wait_for_hosts_to_reconnect(
    EnrolmentOutcome { ctx, .. }: &EnrolmentOutcome,
    running: &BTreeSet<String>,
) -> Result<Vec<String>> {
    let retry_timer =
        ctx.interrupt.new_interruptible_retry_timer(HOST_RECONNECT_TIMEOUT, POLL_INTERVAL);
    let list_missing = || {
        let kv = ctx.records.kv()?;
        let hosts = FabricHosts::read(kv)?.0.into_keys();
        let agents = host::list_running_agents(kv)?;
        let missing = hosts.filter(|name| *name != ctx.host && !agents.contains_key(name));
        Ok::<Vec<_>, Error>(missing.collect())
    };

    let mut still_missing = list_missing()?;
    // Wait only for the hosts that are known to be running. A signal just ends the wait, because
    // the restore itself is complete.
    while still_missing.iter().any(|name| running.contains(name))
        && retry_timer.sleep_before_retry().unwrap_or(false)
    {
        // Ignore errors: the voters change meanwhile, so a request may fail.
        still_missing = list_missing().unwrap_or(still_missing);
    }
    Ok(still_missing)
}
