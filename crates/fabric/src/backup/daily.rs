//! The backups that each manager takes daily, for the user who has never taken one.
//!
//! A file is named `DATE-FABRIC-STATE.backup`, where `STATE` is a digest of the hosts, the CA and
//! the transport. When those change, the day's backup is taken again, because the older one would
//! lack a new host, or be rejected by all hosts.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::admin::FabricAdminClient;
use crate::ca;
use netpipe_base::{
    Error, ErrorKind, Result, ResultExt as _, create_private_dir, file, unix_now_secs,
};
use netpipe_context::SharedStoreConfig;
use netpipe_context::records::membership::{self, FabricFileName, FabricMembership};
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::encode;
use netpipe_spec::HexBytes32;

const RETENTION_DAYS: usize = 7;

/// The minimum time between two backup attempts, so that many joins cause few backups.
const MIN_ATTEMPT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct DailyBackupScheduler {
    last_attempt: Option<Instant>,
    has_last_attempt_failed: bool,
}

impl DailyBackupScheduler {
    /// Creates today's backup, and then deletes outdated backups. Does nothing if today's backup
    /// exists for the current hosts, CA and transport, or the last attempt was too recent. A
    /// failure is also left in a file for `netpipe status`.
    pub fn back_up_and_prune(
        &mut self,
        admin: &FabricAdminClient,
        etcd: Option<&SharedStoreConfig>,
        state_dir: &Path,
        membership: &FabricMembership,
        hosts: &FabricHosts,
    ) -> Result<()> {
        let keys: Vec<_> = hosts.0.values().map(|(node, _)| node.key).collect();
        let ca = ca::read_trusted_ca_digest(state_dir)?;
        let transport = (membership.fabric.transport, membership.fabric.transport_chosen);
        let state = HexBytes32::sha256(&encode(&(keys, ca, transport))?).to_string();
        let today =
            (rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_now_secs())).date();
        let directory = membership::backup_dir_path(state_dir);
        let path =
            directory.join(format!("{today}{}{state:.8}.backup", fabric_id_infix(membership)));

        let is_too_soon = self
            .last_attempt
            .is_some_and(|attempted_at| attempted_at.elapsed() < MIN_ATTEMPT_INTERVAL);
        if path.exists() {
            return self.clear_recorded_backup_failure(state_dir);
        }
        if is_too_soon {
            return Ok(());
        }

        self.last_attempt = Some(Instant::now());
        let result = create_private_dir(&directory)
            .or_file_error("create", &directory)
            .and_then(|()| super::read_store_into_backup(admin, state_dir, etcd)?.write(&path));
        if let Err(error) = result {
            self.record_backup_failure(state_dir, &error);
            return Err(error);
        }

        self.clear_recorded_backup_failure(state_dir)?;
        remove_files(&select_backups_to_prune(list_backups(state_dir, membership), &path))
    }

    fn clear_recorded_backup_failure(&mut self, state_dir: &Path) -> Result<()> {
        self.has_last_attempt_failed = false;
        FabricFileName::BackupError.remove(state_dir)
    }

    fn record_backup_failure(&mut self, state_dir: &Path, error: &Error) {
        // One request may go unanswered during an election.
        let may_pass = error.kind() == ErrorKind::Unreachable && !self.has_last_attempt_failed;
        self.has_last_attempt_failed = true;
        if !may_pass {
            // This fails on a full disk, which has its own finding.
            let _ = FabricFileName::BackupError.write(state_dir, error.to_string());
        }
    }
}

/// Deletes the daily backups when this host stops being a manager, because the backups contain the
/// CA's key.
pub fn remove_all(state_dir: &Path, membership: &FabricMembership) -> Result<()> {
    remove_files(&list_backups(state_dir, membership))?;
    FabricFileName::BackupError.remove(state_dir)?;

    // Also delete backups that were never written to the end.
    let infix = fabric_id_infix(membership);
    if let Ok(entries) = std::fs::read_dir(membership::backup_dir_path(state_dir)) {
        let unfinished: Vec<_> = entries
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| {
                let name = file_name_str(path);
                name.contains(&infix) && name.ends_with(".new")
            })
            .collect();
        remove_files(&unfinished)?;
    }

    // Remove the directory only if it is empty.
    let _ = std::fs::remove_dir(membership::backup_dir_path(state_dir));
    Ok(())
}

fn fabric_id_infix(membership: &FabricMembership) -> String {
    format!("-{:.8}-", membership.fabric.id.to_string())
}

fn file_name_str(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Lists this fabric's daily backups, oldest first. Backups of a fabric that the host was in
/// earlier are excluded.
fn list_backups(state_dir: &Path, membership: &FabricMembership) -> Vec<PathBuf> {
    let mut backups = membership::list_daily_backups(state_dir);
    let infix = fabric_id_infix(membership);
    backups.retain(|path| file_name_str(path).contains(&infix));
    backups
}

/// Returns the backups that `latest` makes obsolete: other backups of the same day, and all but the
/// newest `RETENTION_DAYS - 1` of the rest. `backups` must be sorted oldest first.
fn select_backups_to_prune(backups: Vec<PathBuf>, latest: &Path) -> Vec<PathBuf> {
    let day = |path: &Path| file_name_str(path).rsplit_once('-').map(|(day, _)| day.to_owned());

    let others = backups.into_iter().filter(|path| path != latest);
    let (mut outdated, mut earlier): (Vec<_>, Vec<_>) =
        others.partition(|path| day(path) == day(latest));
    earlier.truncate(earlier.len().saturating_sub(RETENTION_DAYS - 1));
    outdated.append(&mut earlier);
    outdated
}

fn remove_files(paths: &[PathBuf]) -> Result<()> {
    for path in paths {
        file::remove_if_exists(path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_backup_of_each_of_the_last_seven_days_stays() {
        let file =
            |day: u8, state: &str| PathBuf::from(format!("/b/2027-01-{day:02}-f-{state}.backup"));
        let mut backups: Vec<_> = (1..=9).map(|day| file(day, "b")).collect();
        backups.push(file(9, "a"));
        assert_eq!(
            select_backups_to_prune(backups, &file(9, "a")),
            [file(9, "b"), file(1, "b"), file(2, "b")]
        );
        assert!(
            select_backups_to_prune(vec![file(1, "a"), file(30, "a")], &file(30, "a")).is_empty()
        );
    }
}
