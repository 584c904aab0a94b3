//! Saves all files and the states of all units that a setup may change, so that a setup that has succeeded can be
//! undone exactly.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::{missing_above, remove, replace};
use super::manual::{Manual, PAGES, SHELLS};
use super::podman::Podman;
use super::systemd::{self, Unit};
use super::units::UNITS;
use super::{Places, devices, sidecar, stand_in};
use netpipe_base::{Context as _, Result};
use netpipe_context::settings_file;

pub struct Snapshot {
    places: Places,
    /// Each file with its contents; none if it did not exist.
    files: Vec<(PathBuf, Option<Vec<u8>>)>,
    /// The directories that did not exist, the deepest first.
    missing: Vec<PathBuf>,
    units: Vec<Unit>,
}

impl Snapshot {
    pub fn take(places: Places, state_dir: &Path) -> Result<Self> {
        let pages = places.root.join(PAGES);
        let mut paths = vec![
            places.root.join(settings_file::PATH),
            places.devices(),
            places.hook(),
            places.quadlet(),
            places.podman_scopes(),
            places.log_format(),
            places.daemon(),
            stand_in::path(&places),
            devices::note_file(state_dir),
            pages.join("netpipe.1"),
        ];
        paths.extend(sidecar::list_files(&places));
        paths.extend(UNITS.map(|(name, _)| places.unit(name)));
        paths.extend(SHELLS.map(|(_, path)| places.root.join(path)));
        let entries = fs::read_dir(&pages).into_iter().flatten().flatten();
        let own = entries.filter(|it| it.file_name().to_string_lossy().starts_with("netpipe-"));
        paths.extend(own.map(|entry| entry.path()));
        // A link is the administrator's, such as that of a masked unit.
        paths.retain(|path| !path.is_symlink() || path.is_file());
        let mut missing = Vec::from_iter(paths.iter().flat_map(|path| missing_above(path)));
        missing.extend(Podman::below(&places.root).missing_directories());
        missing.sort_by(|one, other| other.cmp(one));
        let save = |path: PathBuf| {
            let contents = path.exists().then(|| fs::read(&path)).transpose();
            let contents = contents.or_cannot("read", &path)?;
            Ok((path, contents))
        };
        let names = UNITS.iter().filter(|_| systemd::runs());
        Ok(Self {
            files: paths.into_iter().map(save).collect::<Result<_>>()?,
            units: names
                .map(|(name, _)| Unit::ask(name))
                .collect::<Result<_>>()?,
            missing,
            places,
        })
    }

    /// Stops the units that did not run, calls `restore_programs`, restores the files, and restarts the units whose
    /// files or programs have changed. It runs every step even if one fails.
    pub fn restore(&self, restore_programs: impl FnOnce() -> Result<()>) -> Result<()> {
        // systemctl refuses a whole list if one unit in it has no file.
        self.units.chunks(1).rev().for_each(systemd::retract);
        let mut outcome = restore_programs();
        let _ = Manual::default().install(&self.places, false);
        let mut changed = Vec::new();
        for (path, contents) in &self.files {
            if fs::read(path).ok() != *contents || contents.is_none() && path.is_symlink() {
                changed.push(path);
                outcome = outcome.and(match contents {
                    Some(bytes) => replace(path, bytes),
                    None => remove(path),
                });
            }
        }
        for directory in &self.missing {
            let _ = fs::remove_dir(directory);
        }
        if self.units.is_empty() {
            return outcome;
        }
        let now = self
            .units
            .iter()
            .filter_map(|unit| Unit::ask(unit.name).ok());
        let outdated = Vec::from_iter(now.filter(|it| it.is_outdated || !it.is_active()));
        let restarts = |name: &str| {
            outdated.iter().any(|it| it.name == name) || changed.iter().any(|it| it.ends_with(name))
        };
        outcome.and(systemd::restore(&self.units, restarts))
    }
}
