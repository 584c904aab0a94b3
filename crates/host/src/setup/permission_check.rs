//! Finds files whose permissions let other users become root or read the store's keys. These files
//! belong to the administrator, so netpipe only reports them.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::SetupPaths;
use netpipe_context::settings_file::SettingsFile;

pub struct InsecureFileWarning {
    pub problem: String,
    pub fix: String,
}

/// Returns whether a file's mode gives a permission to others, or to a group other than root's. The
/// file's owner is not examined. `other_bit` is that permission's mode bit for "others".
fn non_root_has_permission(path: &Path, other_bit: u32) -> bool {
    let Ok(metadata) = fs::metadata(path) else {
        return false;
    };
    let mode = metadata.mode();
    // A sticky directory is safe: nobody can replace another user's file in it.
    if mode & libc::S_ISVTX != 0 {
        return false;
    }

    let group_bit = other_bit << 3;
    let is_root_group = metadata.gid() == 0;
    mode & other_bit != 0 || (mode & group_bit != 0 && !is_root_group)
}

/// Finds the secrets that other users can read, and the programs and directories that they can
/// write.
pub fn find_readable_keys_and_writable_paths(
    file: &SettingsFile,
    paths: &SetupPaths,
    program: &Path,
) -> Vec<InsecureFileWarning> {
    let remote = &file.options.remote;
    let member_key_files = file
        .member
        .iter()
        .flatten()
        .filter(|(key, _)| key.ends_with("key-file"))
        .map(|(_, path)| Path::new(path));
    let secret_paths = remote
        .kv_key
        .iter()
        .chain(&remote.kv_password_file)
        .map(AsRef::as_ref)
        .chain(member_key_files);
    let readable_secrets = secret_paths
        .filter(|path| non_root_has_permission(path, libc::S_IROTH))
        .map(|path| InsecureFileWarning {
            problem: format!("other users can read the secret `{}`", path.display()),
            fix: format!("chmod go-rwx {}", path.display()),
        });

    // Check whether other users can write the program, the settings file, or the directories that
    // hold the program and `files`. The unit name `any` is a placeholder, used only to get the
    // directory of the unit files.
    let files = [
        paths.cdi_spec_file(),
        paths.oci_hook_file(),
        paths.unit_file("any"),
        file.path.clone(),
    ];
    let writable_paths = files
        .iter()
        .map(AsRef::as_ref)
        .chain([program])
        .filter_map(Path::parent)
        .chain([program, &file.path])
        .filter(|path| non_root_has_permission(path, libc::S_IWOTH))
        .map(|path| InsecureFileWarning {
            problem: format!(
                "other users can write `{}`, and so become root",
                path.display()
            ),
            fix: format!("chmod go-w {}", path.display()),
        });

    readable_secrets.chain(writable_paths).collect()
}
