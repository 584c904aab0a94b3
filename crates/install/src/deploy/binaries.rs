//! Puts netpipe's programs in place on a host, in a way that can be undone.
//!
//! The programs are *staged* in a temporary directory on the host. Whether the new version works is
//! known only later, so a replaced `netpipe` is kept beside the new one, as `.netpipe.earlier`,
//! until the change is confirmed.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::deb_package;
use super::release::find_raft_member_binary;
use netpipe_base::file::{self, AtomicFile, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_host::setup::runc_wrapper;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum InstallMethod {
    /// Keep the existing executable at this path.
    Keep(PathBuf),
    /// Copy the staged executable to this path.
    Copy(PathBuf),
    /// Install the staged Debian package.
    Package,
}

impl InstallMethod {
    pub fn program_path(&self) -> &Path {
        match self {
            Self::Keep(path) | Self::Copy(path) => path,
            Self::Package => deb_package::PROGRAM_PATH.as_ref(),
        }
    }
}

/// Puts `backup` back at `path`, or removes `path` if it replaced no file.
fn restore_file(path: &Path, backup: Option<&Path>) -> Result<()> {
    let Some(backup) = backup else {
        return file::remove_if_exists(path);
    };

    fs::rename(backup, path).or_file_error("restore", path)?;
    // Remove the backup explicitly: renaming one hard link onto another link to the same file leaves
    // both in place.
    file::remove_if_exists(backup)
}

struct WrittenFile {
    path: PathBuf,
    backup: Option<PathBuf>,
}

/// Makes `backup` a hard link to `path`, or else a copy. Leaves no partial copy behind.
fn create_backup(path: &Path, backup: &Path) -> std::io::Result<()> {
    if fs::hard_link(path, backup).is_ok() {
        return Ok(());
    }
    if let Err(error) = fs::copy(path, backup) {
        let _ = fs::remove_file(backup);
        return Err(error);
    }
    Ok(())
}

/// A record of the changes made by installing the binaries, so that they can be rolled back.
#[derive(Default)]
pub struct BinaryInstallUndoLog {
    files: Vec<WrittenFile>,
    /// The directories that were created, deepest first.
    directories: Vec<PathBuf>,
    package: Option<deb_package::PackageBackup>,
}

impl BinaryInstallUndoLog {
    pub fn install(&mut self, method: &InstallMethod) -> Result<()> {
        // This process was started from the uploaded copy of `netpipe`, which is the one to
        // install.
        let staged = runc_wrapper::current_exe_path()?;
        match method {
            InstallMethod::Keep(_) => Ok(()),
            InstallMethod::Copy(path) => {
                let staged_member = find_raft_member_binary(&staged);
                let member = find_raft_member_binary(path);
                self.copy_with_backup(&staged_member, &member).or_file_error("write", &member)?;
                self.copy_with_backup(&staged, path).or_file_error("write", path)
            }
            InstallMethod::Package => {
                let backup = self.package.insert(deb_package::PackageBackup::save(&staged)?);
                backup.install_new_package(&staged)
            }
        }
    }

    /// Replaces `destination` atomically, because a container engine may run it at any moment. The
    /// new file is created in the destination's directory, so that it gets the right SELinux label.
    fn copy_with_backup(&mut self, source: &Path, destination: &Path) -> std::io::Result<()> {
        let missing = destination.ancestors().skip(1).take_while(|directory| !directory.exists());
        self.directories.extend(missing.map(Path::to_owned));
        destination.parent().map_or(Ok(()), fs::create_dir_all)?;

        let name = destination.file_name().unwrap_or_default().display();
        let backup = destination.with_file_name(format!(".{name}.earlier"));
        let had_file = destination.exists();
        let _ = fs::remove_file(&backup);

        let mut new_file = AtomicFile::create(destination, FileMode::Exact(0o755))?;
        std::io::copy(&mut fs::File::open(source)?, &mut new_file.file)?;
        if had_file {
            create_backup(destination, &backup)?;
        }

        // Record the file before committing: the commit can fail before or after its rename, and
        // `undo` handles both.
        self.files
            .push(WrittenFile { path: destination.into(), backup: had_file.then_some(backup) });
        new_file.commit(Durability::Synced)
    }

    /// Makes the installation final, by deleting the backups of the replaced files.
    pub fn commit(self) {
        for backup in self.files.into_iter().filter_map(|written| written.backup) {
            let _ = fs::remove_file(backup);
        }
    }

    /// Restores the previous package or files. `may_purge` allows purging a newly installed
    /// package, which deletes netpipe's records and settings.
    pub fn undo(self, may_purge: bool) -> Result<()> {
        let mut outcome = self.package.map_or(Ok(()), |package| package.restore(may_purge));
        for WrittenFile { path, backup } in self.files.iter().rev() {
            outcome = outcome.and(restore_file(path, backup.as_deref()));
        }

        for directory in &self.directories {
            let _ = fs::remove_dir(directory);
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_undo_restores_the_earlier_files_and_a_commit_removes_them() {
        let directory = tempfile::tempdir().unwrap();
        let [new, old, added] = ["new", "old", "a/b/added"].map(|name| directory.path().join(name));
        fs::write(&new, "new").unwrap();
        fs::write(&old, "old").unwrap();
        let state = || {
            let count = fs::read_dir(&directory).unwrap().count();
            (fs::read_to_string(&old).unwrap(), count)
        };

        let mut undo_log = BinaryInstallUndoLog::default();
        undo_log.copy_with_backup(&new, &old).unwrap();
        undo_log.copy_with_backup(&new, &added).unwrap();
        undo_log.undo(false).unwrap();
        assert_eq!(state(), ("old".into(), 2));

        let mut undo_log = BinaryInstallUndoLog::default();
        undo_log.copy_with_backup(&new, &old).unwrap();
        undo_log.commit();
        assert_eq!(state(), ("new".into(), 2));
    }
}
