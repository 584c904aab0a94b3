//! The manual pages and completions of a program that no package has brought.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::files::{make_above, read, remove};
use super::{Change, Places, Step, units};
use netpipe_base::{Context as _, Result};

pub(super) const PAGES: &str = "usr/local/share/man/man1";

/// The end of each page's title, which tells netpipe's pages from others.
pub const TITLE: &str = "\"netpipe manual\"";

/// Each shell, and where it finds completions that an administrator has installed.
pub const SHELLS: [(&str, &str); 3] = [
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
pub const ASKED: &str = "NETPIPE_COMPLETE";

#[derive(Debug, Default)]
pub struct Manual {
    /// File names and texts.
    pub pages: Vec<(String, String)>,
    /// The paths of [`SHELLS`], and their scripts.
    pub scripts: Vec<(&'static str, String)>,
}

/// Whether a package has installed them. Copies would hide those of its next version.
pub fn is_packaged(places: &Places) -> bool {
    places.packaged_unit(units::AGENT).exists()
}

impl Manual {
    /// Writes these files, and removes all others of netpipe's. All pages together are one step. What is
    /// neither there nor wanted has none.
    pub fn install(&self, places: &Places, dry_run: bool) -> Result<Vec<Step>> {
        let directory = places.root.join(PAGES);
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
            changes.extend(put(&directory.join(name), text, TITLE, dry_run)?);
        }
        let order = [Change::Written, Change::Removed, Change::Unchanged];
        let change = order.into_iter().find(|one| changes.contains(one));
        let mut steps = Vec::from_iter(change.map(|change| Step::of(directory, change)));
        for (_, path) in SHELLS {
            let script = self.scripts.iter().find(|(own, _)| *own == path);
            let path = places.root.join(path);
            let change = put(&path, script.map(|(_, text)| text), ASKED, dry_run)?;
            steps.extend(change.map(|change| Step::of(path, change)));
        }
        Ok(steps)
    }
}

/// Makes a file have a text, or go. One without the mark is not netpipe's. Nothing is synced: these are
/// many, and the next `setup` mends what a power cut has emptied.
fn put(path: &Path, text: Option<&String>, mark: &str, dry_run: bool) -> Result<Option<Change>> {
    let is_foreign = |there: &String| !there.is_empty() && !there.contains(mark);
    let there = match read(path) {
        Ok(there) if !path.is_symlink() && !there.as_ref().is_some_and(is_foreign) => there,
        _ => return Ok(text.map(|_| Change::Kept)),
    };
    match (there, text) {
        (None, None) => Ok(None),
        (Some(_), None) if dry_run => Ok(Some(Change::Removed)),
        (Some(_), None) => remove(path).map(|()| Some(Change::Removed)),
        (Some(there), Some(text)) if there == *text => Ok(Some(Change::Unchanged)),
        (_, Some(_)) if dry_run => Ok(Some(Change::Written)),
        (_, Some(text)) => make_above(path)
            .and_then(|()| fs::write(path, text).inspect_err(|_| drop(fs::remove_file(path))))
            .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o644)))
            .map(|()| Some(Change::Written))
            .or_failed(|| format!("cannot write `{}`", path.display())),
    }
}
