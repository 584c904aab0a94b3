//! Installs the manual pages and shell completions when netpipe was not installed from a package.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::files::{create_parent_dirs, read_if_exists, remove_if_exists};
use super::{SetupFileChangeKind, SetupFileStep, SetupPaths, units};
use netpipe_base::{Result, ResultExt as _};

pub(super) const MAN_PAGES_DIR: &str = "usr/local/share/man/man1";

/// The end of each manual page's title, which distinguishes netpipe's pages from others.
pub const MAN_PAGE_TITLE: &str = "\"netpipe manual\"";

/// Each supported shell, with the path at which it finds locally installed completions.
pub const SHELL_COMPLETION_PATHS: [(&str, &str); 3] = [
    (
        "bash",
        "usr/local/share/bash-completion/completions/netpipe",
    ),
    ("zsh", "usr/local/share/zsh/site-functions/_netpipe"),
    (
        "fish",
        "usr/local/share/fish/vendor_completions.d/netpipe.fish",
    ),
];

/// The environment variable with which each completion script calls netpipe. It distinguishes
/// netpipe's scripts from others.
pub const COMPLETION_ENV_VAR: &str = "NETPIPE_COMPLETE";

#[derive(Debug, Default)]
pub struct ManPagesAndCompletions {
    /// The manual pages, as file name and text.
    pub pages: Vec<(String, String)>,
    /// The completion scripts, as a path from [`SHELL_COMPLETION_PATHS`] and the script's text.
    pub scripts: Vec<(&'static str, String)>,
}

/// Returns whether a package has installed netpipe, and so its manual pages and completions. Local
/// copies would hide those of the package's next version.
pub fn is_installed_by_package(paths: &SetupPaths) -> bool {
    paths.packaged_unit_file(units::AGENT_UNIT).exists()
}

impl ManPagesAndCompletions {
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
            let path = directory.join(name);
            changes.push(write_or_remove_file(
                &path,
                Some(text),
                MAN_PAGE_TITLE,
                dry_run,
            )?);
        }
        for name in stale_pages {
            let path = directory.join(name);
            changes.push(write_or_remove_file(&path, None, MAN_PAGE_TITLE, dry_run)?);
        }

        let by_significance = [
            SetupFileChangeKind::Written,
            SetupFileChangeKind::Removed,
            SetupFileChangeKind::Unchanged,
        ];
        Ok(by_significance
            .into_iter()
            .find(|kind| changes.contains(&Some(*kind))))
    }

    /// Writes these manual pages and completion scripts, and removes any others that netpipe
    /// installed. Returns one step for all pages together, and one for each script that exists or
    /// should exist.
    pub fn install(&self, paths: &SetupPaths, dry_run: bool) -> Result<Vec<SetupFileStep>> {
        let mut steps = Vec::new();
        let directory = paths.root.join(MAN_PAGES_DIR);
        if let Some(change) = self.install_pages(&directory, dry_run)? {
            steps.push(SetupFileStep::new(directory, change));
        }

        for (_, path) in SHELL_COMPLETION_PATHS {
            let script = self
                .scripts
                .iter()
                .find(|(script_path, _)| *script_path == path);
            let path = paths.root.join(path);
            let change = write_or_remove_file(
                &path,
                script.map(|(_, text)| text),
                COMPLETION_ENV_VAR,
                dry_run,
            )?;
            if let Some(change) = change {
                steps.push(SetupFileStep::new(path, change));
            }
        }
        Ok(steps)
    }
}

/// Writes `text` to a file, or removes the file if `text` is `None`. Returns `None` if there is
/// nothing to remove.
///
/// Keeps what may not be netpipe's: a non-empty file that lacks `mark`, a symbolic link, or an
/// unreadable file. Nothing is synced: there are many files, and the next `setup` rewrites any that
/// a power failure has emptied.
fn write_or_remove_file(
    path: &Path,
    text: Option<&String>,
    mark: &str,
    dry_run: bool,
) -> Result<Option<SetupFileChangeKind>> {
    let kept = text.is_some().then_some(SetupFileChangeKind::Kept);
    let Ok(current_text) = read_if_exists(path) else {
        return Ok(kept);
    };
    let lacks_mark = current_text
        .as_ref()
        .is_some_and(|current| !current.is_empty() && !current.contains(mark));
    if path.is_symlink() || lacks_mark {
        return Ok(kept);
    }

    let Some(text) = text else {
        if current_text.is_none() {
            return Ok(None);
        }
        if !dry_run {
            remove_if_exists(path)?;
        }
        return Ok(Some(SetupFileChangeKind::Removed));
    };

    if current_text.as_ref() == Some(text) {
        return Ok(Some(SetupFileChangeKind::Unchanged));
    }
    if !dry_run {
        write_public_file(path, text)
            .or_fail_with(|| format!("cannot write `{}`", path.display()))?;
    }
    Ok(Some(SetupFileChangeKind::Written))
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
