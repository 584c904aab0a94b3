//! Lets netpipe's commands find the store's server, if one runs on this host.
//!
//! Commands use the member's Unix socket, but should keep working while it is being restarted. So
//! the member writes a *members file* next to the socket, such as `kv.members` for `kv.sock`. It
//! lists the other members, and the TLS files for connecting to them:
//!
//! ```text
//! member https://b:2379
//! cacert /PATH
//! cert /PATH
//! key /PATH
//! ```

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf, absolute};

use crate::client_config::ClientTlsFiles;
use crate::{KvClientConfig, MemberEndpointUrl};
use netpipe_base::file::{AtomicFile, Durability, FileMode};

/// Returns the socket path of a member that has imported the embedded store of `state_dir`.
pub fn host_store_socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join("kv.sock")
}

/// Returns the Unix socket path of a cluster member that runs with a custom data directory. It
/// differs from `host_store_socket_path`, because such a member may not hold this host's records.
pub fn custom_data_dir_member_socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join("member.sock")
}

pub fn path_of_member_urls_file(socket: &Path) -> PathBuf {
    socket.with_extension("members")
}

pub fn save_member_urls_and_tls_paths(
    socket: &Path,
    member_urls: &[String],
    tls: &ClientTlsFiles,
) -> io::Result<()> {
    let mut text = String::new();
    for url in member_urls {
        let _ = writeln!(text, "member {url}");
    }
    for (name, file) in [("cacert", &tls.ca), ("cert", &tls.cert), ("key", &tls.key)] {
        if let Some(file) = file {
            let _ = writeln!(text, "{name} {}", absolute(file)?.display());
        }
    }

    let path = path_of_member_urls_file(socket);
    // This runs whenever the membership may have changed, which usually leaves the text the same.
    if fs::read_to_string(&path).is_ok_and(|current| current == text) {
        return Ok(());
    }
    let mut members_file = AtomicFile::create(&path, FileMode::Private)?;
    members_file.file.write_all(text.as_bytes())?;
    members_file.commit(Durability::Unsynced)
}

/// Returns the client configuration for the member at `socket`: the socket first, then the other
/// members as fallbacks. Returns `None` if the path cannot be expressed as a URL.
pub fn client_config_for_member_socket(socket: &Path) -> Option<KvClientConfig> {
    let socket_url = MemberEndpointUrl::from_socket_path(&absolute(socket).ok()?)?;
    let socket_only = KvClientConfig::new([socket_url]);
    let members_text = fs::read_to_string(path_of_member_urls_file(socket)).unwrap_or_default();
    let with_fallbacks = add_members_file_to_config(socket_only.clone(), &members_text);

    // If a TLS file is unreadable, leave out the other members: the local socket needs no TLS, and
    // must still work.
    let files = [&with_fallbacks.tls.ca, &with_fallbacks.tls.cert, &with_fallbacks.tls.key];
    let files_readable = files.into_iter().flatten().all(|path| File::open(path).is_ok());
    Some(if files_readable { with_fallbacks } else { socket_only })
}

/// Adds the endpoints and TLS paths from a members file to `client_config`. Ignores invalid lines.
fn add_members_file_to_config(
    mut client_config: KvClientConfig,
    members_text: &str,
) -> KvClientConfig {
    for line in members_text.lines() {
        match line.split_once(' ') {
            Some(("member", url)) => {
                if let Ok(url) = url.parse() {
                    client_config.endpoints.push(url);
                }
            }
            Some(("cacert", path)) => client_config.tls.ca = Some(path.into()),
            Some(("cert", path)) => client_config.tls.cert = Some(path.into()),
            Some(("key", path)) => client_config.tls.key = Some(path.into()),
            _ => {}
        }
    }
    client_config
}

/// Returns the name of the auth role that marks a private key as revoked. `digest` is the
/// hexadecimal SHA-256 of its public key, of which the name has the first 32 digits. While that
/// role exists and authentication is on, a member with `--known-users-only` rejects certificates
/// for that key.
///
/// A role is needed because all managers (the hosts that run a fabric's store) authenticate as the
/// user `root`, so deleting a user cannot lock out a single manager.
pub fn revoked_key_marker_role_name(digest: &str) -> String {
    format!("revoked-{digest:.32}")
}
#[cfg(test)]
mod tests {
    use super::{
        ClientTlsFiles, client_config_for_member_socket, host_store_socket_path,
        save_member_urls_and_tls_paths,
    };

    #[test]
    fn other_members_are_used_only_if_the_tls_files_are_readable() {
        let dir = tempfile::tempdir().unwrap();
        let socket = host_store_socket_path(dir.path());
        let ca = dir.path().join("the ca");
        let endpoint_count = || client_config_for_member_socket(&socket).unwrap().endpoints.len();
        assert_eq!(endpoint_count(), 1);

        let tls = ClientTlsFiles { ca: Some(ca.clone()), ..ClientTlsFiles::default() };
        save_member_urls_and_tls_paths(&socket, &["https://b:2379".into()], &tls).unwrap();
        assert_eq!(endpoint_count(), 1);

        std::fs::write(ca, "").unwrap();
        assert_eq!(
            (endpoint_count(), client_config_for_member_socket(&socket).unwrap().tls),
            (2, tls)
        );
    }
}
