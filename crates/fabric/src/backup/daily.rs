//! The backups that each manager's controller keeps by itself, one for each of the last days.
//!
//! A file is named `DATE-FABRIC-STATE.backup`. STATE is a digest of the hosts and the CA, so the day's backup is made
//! again when those change: an older one would lack a host, or be refused by all.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::admin::Admin;
use crate::ca;
use netpipe_base::{Context as _, Result, create_private_dir, file, now};
use netpipe_context::Remote;
use netpipe_context::records::membership::{self, Membership};
use netpipe_registry::fabric::Hosts;
use netpipe_registry::record::encode;
use netpipe_spec::Hex32;

/// The number of days whose backups are kept.
const KEPT: usize = 7;

/// The least time between two attempts, so that many joins cause few backups.
const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Daily {
    attempted: Option<Instant>,
}

impl Daily {
    /// Makes today's backup, unless it exists.
    pub fn keep(
        &mut self,
        admin: &Admin,
        etcd: Option<&Remote>,
        state_dir: &Path,
        own: &Membership,
        hosts: &Hosts,
    ) -> Result<()> {
        let keys: Vec<_> = hosts.0.values().map(|(node, _)| node.key).collect();
        let state = Hex32::digest(&encode(&(keys, ca::trusted(state_dir)?))?).to_string();
        let today = (rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now())).date();
        let directory = membership::backups(state_dir);
        let path = directory.join(format!("{today}{}{state:.8}.backup", infix(own)));
        if path.exists() || self.attempted.is_some_and(|at| at.elapsed() < INTERVAL) {
            return Ok(());
        }
        self.attempted = Some(Instant::now());
        create_private_dir(&directory).or_cannot("create", &directory)?;
        super::take(admin, state_dir, etcd)?.write(&path)?;
        remove(&outdated(all(state_dir, own), &path))
    }
}

/// Deletes the backups of a host that stops being a manager, because they have the CA's key.
pub fn remove_all(state_dir: &Path, own: &Membership) -> Result<()> {
    remove(&all(state_dir, own))?;
    let entries = std::fs::read_dir(membership::backups(state_dir));
    let mut unfinished =
        Vec::from_iter(entries.into_iter().flatten().flatten().map(|it| it.path()));
    unfinished.retain(|it| name(it).contains(&infix(own)) && name(it).ends_with(".new"));
    remove(&unfinished)?;
    // The directory stays if it has anything else.
    let _ = std::fs::remove_dir(membership::backups(state_dir));
    Ok(())
}

fn infix(own: &Membership) -> String {
    format!("-{:.8}-", own.fabric.id.to_string())
}

fn name(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
}

/// The daily backups of this fabric, oldest first. Those of a fabric that the host was in earlier are left alone.
fn all(state_dir: &Path, own: &Membership) -> Vec<PathBuf> {
    let (mut all, infix) = (membership::daily_backups(state_dir), infix(own));
    all.retain(|path| name(path).contains(&infix));
    all
}

/// The backups that `latest` replaces: the others of its day, and the oldest.
fn outdated(all: Vec<PathBuf>, latest: &Path) -> Vec<PathBuf> {
    let day = |path: &Path| name(path).rsplit_once('-').map(|(day, _)| day.to_owned());
    let others = all.into_iter().filter(|path| path != latest);
    let (mut outdated, mut earlier): (Vec<_>, Vec<_>) =
        others.partition(|path| day(path) == day(latest));
    earlier.truncate(earlier.len().saturating_sub(KEPT - 1));
    outdated.append(&mut earlier);
    outdated
}

fn remove(all: &[PathBuf]) -> Result<()> {
    all.iter().try_for_each(|path| file::remove(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_backup_of_each_of_the_last_seven_days_stays() {
        let file =
            |day: u8, state: &str| PathBuf::from(format!("/b/2027-01-{day:02}-f-{state}.backup"));
        let mut all: Vec<_> = (1..=9).map(|day| file(day, "b")).collect();
        all.push(file(9, "a"));
        assert_eq!(
            outdated(all, &file(9, "a")),
            [file(9, "b"), file(1, "b"), file(2, "b")]
        );
        assert!(outdated(vec![file(1, "a"), file(30, "a")], &file(30, "a")).is_empty());
    }
}
