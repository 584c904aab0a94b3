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
    /// Writes these pages and scripts, and removes netpipe's other ones. Returns one step for all
    /// pages together, and one for each script that exists or is to be written.
    pub fn install(&self, paths: &SetupPaths, dry_run: bool) -> Result<Vec<SetupFileStep>> {
        let directory = paths.root.join(MAN_PAGES_DIR);
        let is_desired = |name: &str| self.pages.iter().any(|(page_name, _)| page_name == name);
        let stale_pages: Vec<_> = fs::read_dir(&directory)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| name.starts_with("netpipe") && !is_desired(name))
            .map(|name| (name, None))
            .collect();
        let desired_pages = self
            .pages
            .iter()
            .map(|(name, text)| (name.clone(), Some(text)));

        let mut changes = Vec::new();
        for (name, text) in desired_pages.chain(stale_pages) {
            changes.extend(write_or_remove_file(
                &directory.join(name),
                text,
                MAN_PAGE_TITLE,
                dry_run,
            )?);
        }

        let order = [
            SetupFileChangeKind::Written,
            SetupFileChangeKind::Removed,
            SetupFileChangeKind::Unchanged,
        ];
        let change = order.into_iter().find(|kind| changes.contains(kind));
        let mut steps = Vec::from_iter(change.map(|change| SetupFileStep::new(directory, change)));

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
            steps.extend(change.map(|change| SetupFileStep::new(path, change)));
        }
        Ok(steps)
    }
}

/// Writes `text` to a file, or removes the file if `text` is `None`. Keeps a non-empty file that
/// lacks `mark`, because it is not netpipe's. Nothing is synced: there are many files, and the next
/// `setup` rewrites any that a power failure has emptied.
fn write_or_remove_file(
    path: &Path,
    text: Option<&String>,
    mark: &str,
    dry_run: bool,
) -> Result<Option<SetupFileChangeKind>> {
    let is_foreign =
        |current_text: &String| !current_text.is_empty() && !current_text.contains(mark);
    let current_text = match read_if_exists(path) {
        Ok(current_text)
            if !path.is_symlink() && !current_text.as_ref().is_some_and(is_foreign) =>
        {
            current_text
        }
        _ => return Ok(text.map(|_| SetupFileChangeKind::Kept)),
    };
    match (current_text, text) {
        (None, None) => Ok(None),
        (Some(_), None) if dry_run => Ok(Some(SetupFileChangeKind::Removed)),
        (Some(_), None) => remove_if_exists(path).map(|()| Some(SetupFileChangeKind::Removed)),
        (Some(current_text), Some(text)) if current_text == *text => {
            Ok(Some(SetupFileChangeKind::Unchanged))
        }
        (_, Some(_)) if dry_run => Ok(Some(SetupFileChangeKind::Written)),
        (_, Some(text)) => create_parent_dirs(path)
            .and_then(|()| fs::write(path, text).inspect_err(|_| drop(fs::remove_file(path))))
            .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o644)))
            .map(|()| Some(SetupFileChangeKind::Written))
            .or_fail_with(|| format!("cannot write `{}`", path.display())),
    }
}
