//! The times of a fabric's latest backups, and the findings about missing or failing ones.
//!
//! Each manager writes a daily backup to its own disk. With only one manager, a single disk failure
//! takes the store and those backups together, so the user should also run `fabric backup`.

use std::os::unix::fs::MetadataExt as _;

use serde::Serialize;

use super::faults::SEE_AGENT_LOG_HINT;
use crate::finding::{Finding, FindingCode};
use netpipe_base::{Result, unix_now_secs};
use netpipe_context::Context;
use netpipe_context::records::membership::{self, FabricFileName, FabricMembership};
use netpipe_registry::fabric::{self, FabricHosts, LastBackupRecord};
use netpipe_registry::keys;
use netpipe_registry::trust::CaRecord;

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
const MAX_SAVED_BACKUP_AGE_SECS: u64 = 7 * SECONDS_PER_DAY;
const MAX_DAILY_BACKUP_AGE_SECS: u64 = 2 * SECONDS_PER_DAY;

/// The times of the latest backups that can still be restored, in seconds since the Unix epoch.
#[derive(Debug, Serialize)]
pub struct LatestBackupTimes {
    /// The time of the latest `fabric backup` on any manager.
    pub saved_at: Option<u64>,
    /// The time of this host's latest daily backup.
    pub daily_at: Option<u64>,
}

impl LatestBackupTimes {
    pub fn read(ctx: &Context, membership: &FabricMembership) -> Result<Self> {
        let kv = ctx.records.kv()?;
        let ca = CaRecord::read(kv, &membership.fabric)?.digest;
        let saved =
            fabric::get_and_decode_by_key::<LastBackupRecord>(kv, &keys::last_backup_key())?;
        let daily = membership::list_daily_backups(&ctx.state_dir)
            .pop()
            .and_then(|path| path.metadata().ok()?.mtime().try_into().ok());

        // A backup can be restored only with the current CA: ignore a saved backup of another CA,
        // and daily backups on a host without the CA's key.
        let has_ca_key = FabricFileName::CaKey.path(&ctx.state_dir).exists();
        Ok(Self {
            saved_at: saved.filter(|backup| backup.ca == ca).map(|backup| backup.at),
            daily_at: if has_ca_key { daily } else { None },
        })
    }
}

/// Returns a warning if the store has only one copy and no recent `fabric backup`, and another
/// warning if this manager's daily backups have stopped. Returns nothing while the store is
/// unreachable.
pub fn missing_or_stale_backup_findings(
    ctx: &Context,
    membership: &FabricMembership,
) -> Result<Vec<Finding>> {
    if ctx.records.is_offline() {
        return Ok(Vec::new());
    }
    let LatestBackupTimes { saved_at, daily_at } = LatestBackupTimes::read(ctx, membership)?;

    let mut findings = Vec::new();
    if let Some(manager) = find_sole_manager_holding_store(ctx, membership)?
        && saved_at.is_none_or(|time| time + MAX_SAVED_BACKUP_AGE_SECS < unix_now_secs())
    {
        findings.push(no_saved_backup_finding(&manager));
    }
    if daily_at.is_some_and(|time| time + MAX_DAILY_BACKUP_AGE_SECS < unix_now_secs()) {
        findings.push(stale_daily_backup_finding(&membership.name));
    }
    Ok(findings)
}

pub fn find_daily_backup_failure(ctx: &Context) -> Result<Vec<Finding>> {
    let state_dir = &ctx.state_dir;
    if ctx.membership.is_none() || !FabricFileName::CaKey.path(state_dir).exists() {
        return Ok(Vec::new());
    }
    let Some(reason) = FabricFileName::BackupError.read_if_exists(state_dir)? else {
        return Ok(Vec::new());
    };

    let detail = format!("the daily backup fails: {reason}");
    let fix = "mend that, and the agent tries again; until then, run `netpipe fabric backup FILE`";
    let finding = FindingCode::BackupFailed.finding("daily", detail);
    Ok(vec![finding.with_fix(fix)])
}

/// Returns the name of the manager that has the only copy of the store. Returns `None` if there are
/// several managers, or the store is an external etcd.
fn find_sole_manager_holding_store(
    ctx: &Context,
    membership: &FabricMembership,
) -> Result<Option<String>> {
    let manager_addresses = &membership.fabric.managers;
    if membership.etcd.is_some() || manager_addresses.len() != 1 {
        return Ok(None);
    }

    let FabricHosts(hosts) = FabricHosts::read(ctx.records.kv()?)?;
    for (name, (_, tunnel_endpoint)) in hosts {
        if manager_addresses.contains(&tunnel_endpoint.address) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn no_saved_backup_finding(manager: &str) -> Finding {
    let hint = format!(
        "on {manager}, run `netpipe fabric backup FILE` and keep the file on another machine"
    );
    let detail = "the store has one copy, and no usable backup of the last 7 days other than \
                      those on its own disk";
    let finding = FindingCode::BackupMissing.finding("", detail);
    finding.with_default_host(manager).with_fix(hint)
}

fn stale_daily_backup_finding(host: &str) -> Finding {
    let detail = "its last daily backup is older than two days";
    let finding = FindingCode::BackupMissing.finding("daily", detail);
    finding.with_default_host(host).with_fix(SEE_AGENT_LOG_HINT)
}
