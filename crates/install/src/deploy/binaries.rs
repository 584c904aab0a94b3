//! Puts the staged programs in their place, and keeps the earlier ones until the change is confirmed.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::deb_package;
use super::release::find_raft_member_binary;
use netpipe_base::file::{self, AtomicFile, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_host::setup::runc_wrapper;

/// How a host gets its programs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum InstallMethod {
    /// The program at this path stays.
    Keep(PathBuf),
    /// The program is copied to this path.
    Copy(PathBuf),
    Package,
}

impl InstallMethod {
    /// The path of the program after the installation.
    pub fn program_path(&self) -> &Path {
        match self {
            Self::Keep(path) | Self::Copy(path) => path,
            Self::Package => deb_package::PROGRAM_PATH.as_ref(),
        }
    }
}

/// The changes so far.
#[derive(Default)]
pub struct BinaryInstallUndoLog {
    /// Each file that was written, and the other name of the file that it has replaced.
    files: Vec<(PathBuf, Option<PathBuf>)>,
    /// The directories that were created, the deepest first.
    directories: Vec<PathBuf>,
    package: Option<deb_package::PackageBackup>,
}

impl BinaryInstallUndoLog {
    pub fn install(&mut self, method: &InstallMethod) -> Result<()> {
        let staged = runc_wrapper::current_exe_path()?;
        match method {
            InstallMethod::Keep(_) => Ok(()),
            InstallMethod::Copy(path) => {
                let files = [
                    (
                        find_raft_member_binary(&staged),
                        find_raft_member_binary(path),
                    ),
                    (staged, path.clone()),
                ];
                files.iter().try_for_each(|(from, to)| {
                    let copied = self.copy_with_backup(from, to);
                    copied.or_file_error("write", to)
                })
            }
            InstallMethod::Package => {
                let earlier = self
                    .package
                    .insert(deb_package::PackageBackup::save(&staged)?);
                earlier.install_new_package(&staged)
            }
        }
    }

    /// Engines may run the program at any moment, so the path always has a whole one. The new file is created in
    /// its directory, from which it gets its SELinux label.
    fn copy_with_backup(&mut self, from: &Path, to: &Path) -> std::io::Result<()> {
        let missing = to.ancestors().skip(1).take_while(|it| !it.exists());
        self.directories.extend(missing.map(Path::to_owned));
        to.parent().map_or(Ok(()), fs::create_dir_all)?;
        let name = to.file_name().unwrap_or_default().display();
        let earlier = to.with_file_name(format!(".{name}.earlier"));
        let had_file = to.exists();
        let _ = fs::remove_file(&earlier);
        let mut new = AtomicFile::create(to, FileMode::Exact(0o755))?;
        std::io::copy(&mut fs::File::open(from)?, &mut new.file)?;
        if had_file && fs::hard_link(to, &earlier).is_err() {
            fs::copy(to, &earlier).inspect_err(|_| drop(fs::remove_file(&earlier)))?;
        }
        // The commit can fail before or after its rename, and `undo` handles both.
        self.files.push((to.into(), had_file.then_some(earlier)));
        new.commit(Durability::Synced)
    }

    pub fn commit(self) {
        let earlier = self.files.into_iter().filter_map(|(_, earlier)| earlier);
        earlier.for_each(|path| drop(fs::remove_file(path)));
    }

    pub fn undo(self, may_purge: bool) -> Result<()> {
        let mut outcome = self.package.map_or(Ok(()), |it| it.restore(may_purge));
        for (path, earlier) in self.files.iter().rev() {
            let restored = earlier.as_ref().map_or(Ok(()), |it| fs::rename(it, path));
            // A rename between two links to one file leaves both.
            let remove = |()| file::remove_if_exists(earlier.as_ref().unwrap_or(path));
            outcome = outcome.and(restored.or_file_error("restore", path).and_then(remove));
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
        let [new, old, added] = ["new", "old", "a/b/added"].map(|it| directory.path().join(it));
        fs::write(&new, "new").unwrap();
        fs::write(&old, "old").unwrap();
        let state = || {
            let count = fs::read_dir(&directory).unwrap().count();
            (fs::read_to_string(&old).unwrap(), count)
        };
        let mut programs = BinaryInstallUndoLog::default();
        programs.copy_with_backup(&new, &old).unwrap();
        programs.copy_with_backup(&new, &added).unwrap();
        programs.undo(false).unwrap();
        assert_eq!(state(), ("old".into(), 2));

        let mut programs = BinaryInstallUndoLog::default();
        programs.copy_with_backup(&new, &old).unwrap();
        programs.commit();
        assert_eq!(state(), ("new".into(), 2));
    }
}
