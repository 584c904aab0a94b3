//! Files that give others the power of root, or the store's keys. They are the administrator's, so
//! netpipe only names them.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::SetupPaths;
use netpipe_context::settings_file::SettingsFile;

pub struct InsecureFileWarning {
    pub what: String,
    pub fix: String,
}

/// Whether users other than root have a right, given as its bit for "others".
fn non_root_has_permission(path: &Path, right: u32) -> bool {
    fs::metadata(path).is_ok_and(|about| {
        let group = if about.gid() == 0 { 0 } else { right << 3 };
        // Nobody can replace another's file in a sticky directory.
        about.mode() & (right | group) != 0 && about.mode() & libc::S_ISVTX == 0
    })
}

/// The keys that others can read, and the programs and directories that they can write.
pub fn find_readable_keys_and_writable_paths(
    file: &SettingsFile,
    paths: &SetupPaths,
    program: &Path,
) -> Vec<InsecureFileWarning> {
    let remote = &file.options.remote;
    let member = file.member.iter().flatten();
    let of_member = member.filter(|(key, _)| key.ends_with("key-file"));
    let keys = remote.kv_key.iter().chain(&remote.kv_password_file);
    let keys = keys
        .map(AsRef::as_ref)
        .chain(of_member.map(|(_, it)| Path::new(it)));
    let keys = keys
        .filter(|path| non_root_has_permission(path, 0o4))
        .map(|path| InsecureFileWarning {
            what: format!("other users can read the secret `{}`", path.display()),
            fix: format!("chmod go-rwx {}", path.display()),
        });
    let files = [
        paths.cdi_spec_file(),
        paths.oci_hook_file(),
        paths.unit_file("any"),
        file.path.clone(),
    ];
    let directories = files.iter().map(AsRef::as_ref).chain([program]);
    let run = directories
        .filter_map(Path::parent)
        .chain([program, &file.path]);
    let run = run
        .filter(|path| non_root_has_permission(path, 0o2))
        .map(|path| InsecureFileWarning {
            what: format!(
                "other users can write `{}`, and so become root",
                path.display()
            ),
            fix: format!("chmod go-w {}", path.display()),
        });
    keys.chain(run).collect()
}
