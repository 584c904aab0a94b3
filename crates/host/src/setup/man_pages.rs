//! The manual pages and completions of a program that no package has brought.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::files::{create_parent_dirs, read_if_exists, remove_if_exists};
use super::{SetupFileChangeKind, SetupFileStep, SetupPaths, units};
use netpipe_base::{Result, ResultExt as _};

pub(super) const MAN_PAGES_DIR: &str = "usr/local/share/man/man1";

/// The end of each page's title, which tells netpipe's pages from others.
pub const MAN_PAGE_TITLE: &str = "\"netpipe manual\"";

/// Each shell, and where it finds completions that an administrator has installed.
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

/// The variable by which each script asks netpipe, which tells it from a script of somebody else's.
pub const COMPLETION_ENV_VAR: &str = "NETPIPE_COMPLETE";

#[derive(Debug, Default)]
pub struct ManPagesAndCompletions {
    /// File names and texts.
    pub pages: Vec<(String, String)>,
    /// The paths of [`SHELL_COMPLETION_PATHS`], and their scripts.
    pub scripts: Vec<(&'static str, String)>,
}

/// Whether a package has installed them. Copies would hide those of its next version.
pub fn is_installed_by_package(paths: &SetupPaths) -> bool {
    paths.packaged_unit_file(units::AGENT_UNIT).exists()
}

impl ManPagesAndCompletions {
    /// Writes these files, and removes all others of netpipe's. All pages together are one step. What is
    /// neither there nor wanted has none.
    pub fn install(&self, paths: &SetupPaths, dry_run: bool) -> Result<Vec<SetupFileStep>> {
        let directory = paths.root.join(MAN_PAGES_DIR);
        let there = fs::read_dir(&directory).into_iter().flatten().flatten();
        let there = there.filter_map(|entry| entry.file_name().into_string().ok());
        let is_wanted = |name: &str| self.pages.iter().any(|(own, _)| own == name);
        let stale = there.filter(|name| name.starts_with("netpipe") && !is_wanted(name));
        let stale: Vec<_> = stale.map(|name| (name, None)).collect();
        let wanted = self.pages.iter();
        let mut changes = Vec::new();
        for (name, text) in wanted
            .map(|(name, text)| (name.clone(), Some(text)))
            .chain(stale)
        {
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
        let change = order.into_iter().find(|one| changes.contains(one));
        let mut steps = Vec::from_iter(change.map(|change| SetupFileStep::new(directory, change)));
        for (_, path) in SHELL_COMPLETION_PATHS {
            let script = self.scripts.iter().find(|(own, _)| *own == path);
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

/// Makes a file have a text, or go. One without the mark is not netpipe's. Nothing is synced: these are
/// many, and the next `setup` mends what a power cut has emptied.
fn write_or_remove_file(
    path: &Path,
    text: Option<&String>,
    mark: &str,
    dry_run: bool,
) -> Result<Option<SetupFileChangeKind>> {
    let is_foreign = |there: &String| !there.is_empty() && !there.contains(mark);
    let there = match read_if_exists(path) {
        Ok(there) if !path.is_symlink() && !there.as_ref().is_some_and(is_foreign) => there,
        _ => return Ok(text.map(|_| SetupFileChangeKind::Kept)),
    };
    match (there, text) {
        (None, None) => Ok(None),
        (Some(_), None) if dry_run => Ok(Some(SetupFileChangeKind::Removed)),
        (Some(_), None) => remove_if_exists(path).map(|()| Some(SetupFileChangeKind::Removed)),
        (Some(there), Some(text)) if there == *text => Ok(Some(SetupFileChangeKind::Unchanged)),
        (_, Some(_)) if dry_run => Ok(Some(SetupFileChangeKind::Written)),
        (_, Some(text)) => create_parent_dirs(path)
            .and_then(|()| fs::write(path, text).inspect_err(|_| drop(fs::remove_file(path))))
            .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o644)))
            .map(|()| Some(SetupFileChangeKind::Written))
            .or_fail_with(|| format!("cannot write `{}`", path.display())),
    }
}
