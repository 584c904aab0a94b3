//! The part of `netpipe setup` that installs manual pages, shell completions and the topology schema
//! under `/usr/local`, when no package has provided them.
//!
//! Those directories are shared with other software and with the administrator, so a name does not
//! prove that a file is netpipe's. Each of netpipe's files contains a telltale text, its *mark*,
//! such as `"netpipe manual"` in a page's title. A file without the mark is neither overwritten nor
//! removed. A page that has the mark but is no longer wanted is removed, so installing an empty set
//! uninstalls everything.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use super::files::{create_parent_dirs, read_if_exists, remove_if_exists};
use super::{SetupFileChangeKind, SetupFileStep, SetupPaths, units};
use netpipe_base::{Result, ResultExt as _};
use netpipe_spec::topology::{SCHEMA_TITLE, render_schema};

pub(super) const MAN_PAGES_DIR: &str = "usr/local/share/man/man1";

/// The end of each manual page's title, which distinguishes netpipe's pages from others.
pub const MAN_PAGE_TITLE: &str = "\"netpipe manual\"";

const SCHEMA_PATH: &str = "usr/local/share/netpipe/topology.schema.json";
const PACKAGED_SCHEMA_PATH: &str = "usr/share/netpipe/topology.schema.json";

/// Each argument of `netpipe completions`, with the path and the mark of its locally installed file.
pub const COMPLETION_FILES: [(&str, &str, &str); 4] = [
    ("bash", "usr/local/share/bash-completion/completions/netpipe", COMPLETION_ENV_VAR),
    ("zsh", "usr/local/share/zsh/site-functions/_netpipe", COMPLETION_ENV_VAR),
    ("fish", "usr/local/share/fish/vendor_completions.d/netpipe.fish", COMPLETION_ENV_VAR),
    ("schema", SCHEMA_PATH, SCHEMA_TITLE),
];

/// The environment variable with which each completion script calls netpipe. It distinguishes
/// netpipe's scripts from others.
pub const COMPLETION_ENV_VAR: &str = "NETPIPE_COMPLETE";

/// The manual pages, completion scripts and schema that the host should have.
#[derive(Debug, Default)]
pub struct InstalledHelpFiles {
    /// The manual pages, as file name and text.
    pub pages: Vec<(String, String)>,
    /// The completion scripts, as a path from [`COMPLETION_FILES`] and the script's text.
    pub scripts: Vec<(&'static str, String)>,
}

/// Returns whether a package has installed netpipe, and so its manual pages and completions. Copies
/// under `/usr/local` would then hide the package's files, even after an upgrade.
pub fn is_installed_by_package(paths: &SetupPaths) -> bool {
    paths.packaged_unit_file(units::AGENT_UNIT).exists()
}

/// Returns the installed file that has this program's schema. That of another release would make an
/// editor reject valid keys.
pub fn find_installed_schema(paths: &SetupPaths) -> Option<PathBuf> {
    let candidates = [SCHEMA_PATH, PACKAGED_SCHEMA_PATH].map(|path| paths.root.join(path));
    let is_current =
        |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| text == render_schema());
    candidates.into_iter().find(is_current)
}

impl InstalledHelpFiles {
    /// Writes these manual pages and completion scripts, and removes any others that netpipe
    /// installed. Returns one step for all pages together, and one for each script that exists or
    /// should exist.
    pub fn install(&self, paths: &SetupPaths, dry_run: bool) -> Result<Vec<SetupFileStep>> {
        let mut steps = Vec::new();
        let directory = paths.root.join(MAN_PAGES_DIR);
        if let Some(change) = self.install_pages(&directory, dry_run)? {
            steps.push(SetupFileStep::new(directory, change));
        }

        for (_name, path, mark) in COMPLETION_FILES {
            let script = self.scripts.iter().find(|(script_path, _)| *script_path == path);
            let path = paths.root.join(path);
            let change = match script {
                Some((_, text)) => Some(write_own_file(&path, text, mark, dry_run)?),
                None => remove_own_file(&path, mark, dry_run)?,
            };
            if let Some(change) = change {
                steps.push(SetupFileStep::new(path, change));
            }
        }

        // The schema's directory is netpipe's own. Its removal fails unless it is empty.
        if !dry_run {
            let _ = paths.root.join(SCHEMA_PATH).parent().map(fs::remove_dir);
        }
        Ok(steps)
    }

    /// Writes the manual pages into `directory`, and removes netpipe's other pages there. Returns
    /// the most significant kind of change, or `None` if netpipe has no pages to report.
    fn install_pages(
        &self,
        directory: &Path,
        dry_run: bool,
    ) -> Result<Option<SetupFileChangeKind>> {
        let is_desired = |name: &str| self.pages.iter().any(|(page_name, _)| page_name == name);
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let stale_pages: Vec<_> = entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| name.starts_with("netpipe") && !is_desired(name))
            .collect();

        let mut changes = Vec::new();
        for (name, text) in &self.pages {
            changes.push(write_own_file(&directory.join(name), text, MAN_PAGE_TITLE, dry_run)?);
        }
        for name in stale_pages {
            changes.extend(remove_own_file(&directory.join(name), MAN_PAGE_TITLE, dry_run)?);
        }

        // `Kept` is not listed, so pages that are not netpipe's go unreported.
        let by_significance = [
            SetupFileChangeKind::Written,
            SetupFileChangeKind::Removed,
            SetupFileChangeKind::Unchanged,
        ];
        Ok(by_significance.into_iter().find(|kind| changes.contains(kind)))
    }
}

/// What is at the path of a file that netpipe installs.
enum ExistingFile {
    Missing,
    /// netpipe's file, or an empty file, with its text.
    Own(String),
    /// Something that may not be netpipe's: a file that lacks netpipe's identifying text, a
    /// symbolic link, or an unreadable file.
    Foreign,
}

impl ExistingFile {
    /// Examines `path`. `mark` is the text by which netpipe recognises its file.
    fn read(path: &Path, mark: &str) -> Self {
        if path.is_symlink() {
            return Self::Foreign;
        }
        match read_if_exists(path) {
            Ok(None) => Self::Missing,
            Ok(Some(text)) if text.is_empty() || text.contains(mark) => Self::Own(text),
            Ok(Some(_)) | Err(_) => Self::Foreign,
        }
    }
}

/// Writes `text` to a file, unless someone else's file is at `path`. Nothing is synced: there are
/// many files, and the next `setup` rewrites any that a power failure has emptied.
fn write_own_file(
    path: &Path,
    text: &str,
    mark: &str,
    dry_run: bool,
) -> Result<SetupFileChangeKind> {
    match ExistingFile::read(path, mark) {
        ExistingFile::Foreign => return Ok(SetupFileChangeKind::Kept),
        ExistingFile::Own(current_text) if current_text == text => {
            return Ok(SetupFileChangeKind::Unchanged);
        }
        ExistingFile::Own(_) | ExistingFile::Missing => {}
    }

    if !dry_run {
        write_public_file(path, text)
            .or_fail_with(|| format!("cannot write `{}`", path.display()))?;
    }
    Ok(SetupFileChangeKind::Written)
}

fn remove_own_file(path: &Path, mark: &str, dry_run: bool) -> Result<Option<SetupFileChangeKind>> {
    if !matches!(ExistingFile::read(path, mark), ExistingFile::Own(_)) {
        return Ok(None);
    }

    if !dry_run {
        remove_if_exists(path)?;
    }
    Ok(Some(SetupFileChangeKind::Removed))
}

/// Writes a file that everyone may read. Removes the file if it cannot be written completely.
fn write_public_file(path: &Path, text: &str) -> std::io::Result<()> {
    create_parent_dirs(path)?;
    if let Err(error) = fs::write(path, text) {
        let _ = fs::remove_file(path);
        return Err(error);
    }
    fs::set_permissions(path, fs::Permissions::from_mode(0o644))
}
