//! Finds files whose permissions let other users become root, or read the keys to the store.
//!
//! Docker and systemd run netpipe as root, so whoever can replace the program, or a hook, unit or
//! settings file, becomes root. These files belong to the administrator, so netpipe only reports
//! them.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::SetupPaths;
use netpipe_base::{command, path_word};
use netpipe_context::settings_file::SettingsFile;

pub struct InsecureFileWarning {
    pub problem: String,
    pub fix: String,
}

/// Finds the secrets that other users can read, and the programs and directories that they can
/// write.
pub fn find_readable_keys_and_writable_paths(
    settings: &SettingsFile,
    paths: &SetupPaths,
    program: &Path,
) -> Vec<InsecureFileWarning> {
    let mut warnings = Vec::new();
    for path in list_secret_files(settings) {
        if non_root_has_permission(path, libc::S_IROTH) {
            warnings.push(InsecureFileWarning {
                problem: format!("other users can read the secret `{}`", path.display()),
                fix: command!("chmod go-rwx", path_word(path)).to_string(),
            });
        }
    }

    for path in list_paths_trusted_by_root(settings, paths, program) {
        if non_root_has_permission(&path, libc::S_IWOTH) {
            warnings.push(InsecureFileWarning {
                problem: format!("other users can write `{}`, and so become root", path.display()),
                fix: command!("chmod go-w", path_word(&path)).to_string(),
            });
        }
    }
    warnings
}

/// Lists the key and password files for connecting to a remote store, and the key files of this
/// host's `kv serve` server.
fn list_secret_files(settings: &SettingsFile) -> Vec<&Path> {
    let client = &settings.options.remote;
    let client_files = client.kv_key.iter().chain(&client.kv_password_file);
    let mut files: Vec<&Path> = client_files.map(AsRef::as_ref).collect();

    for (option, value) in settings.member.iter().flatten() {
        if option.ends_with("key-file") {
            files.push(Path::new(value));
        }
    }
    files
}

/// Lists the directories and files whose contents decide what runs as root.
fn list_paths_trusted_by_root(
    settings: &SettingsFile,
    paths: &SetupPaths,
    program: &Path,
) -> Vec<PathBuf> {
    // All unit files share one directory, so the unit's name does not matter.
    let any_unit_file = paths.unit_file("any");
    let installed_files = [
        paths.cdi_spec_file(),
        paths.oci_hook_file(),
        any_unit_file,
        settings.path.clone(),
        program.to_owned(),
    ];

    let directories = installed_files.iter().filter_map(|file| file.parent());
    let mut trusted: Vec<PathBuf> = directories.map(Path::to_path_buf).collect();
    trusted.extend([program.to_owned(), settings.path.clone()]);
    trusted
}

/// Returns whether a file's mode gives a permission to others, or to a group other than root's. The
/// file's owner is not examined. `other_bit` is that permission's mode bit for "others".
fn non_root_has_permission(path: &Path, other_bit: u32) -> bool {
    let Ok(metadata) = fs::metadata(path) else {
        return false;
    };
    let mode = metadata.mode();
    // A path with the sticky bit counts as safe. In such a directory, nobody can replace another
    // user's file.
    if mode & libc::S_ISVTX != 0 {
        return false;
    }

    // In a mode, the group's three permission bits are just above those for others.
    let group_bit = other_bit << 3;
    let is_root_group = metadata.gid() == 0;
    mode & other_bit != 0 || (mode & group_bit != 0 && !is_root_group)
}
