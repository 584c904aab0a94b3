//! The member on this host: its socket, and its note of how to reach the other members.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf, absolute};

use crate::client_config::ClientTlsFiles;
use crate::{KvClientConfig, MemberEndpointUrl};
use netpipe_base::file::{AtomicFile, Durability, FileMode};

/// The socket of a member that has taken over the store of a state directory.
pub fn host_store_socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join("kv.sock")
}

/// The socket of a member that has its data elsewhere. The host's records need not be in it.
pub fn custom_data_dir_member_socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join("member.sock")
}

fn members_file_path(socket: &Path) -> PathBuf {
    socket.with_extension("members")
}

/// Notes the other members beside a socket, and the files of TLS that they accept.
pub fn save_member_urls_and_tls_paths(
    socket: &Path,
    others: &[String],
    tls: &ClientTlsFiles,
) -> io::Result<()> {
    let mut text = String::new();
    for url in others {
        let _ = writeln!(text, "member {url}");
    }
    for (name, file) in [("cacert", &tls.ca), ("cert", &tls.cert), ("key", &tls.key)] {
        if let Some(file) = file {
            let _ = writeln!(text, "{name} {}", absolute(file)?.display());
        }
    }
    let path = members_file_path(socket);
    if fs::read_to_string(&path).is_ok_and(|known| known == text) {
        return Ok(());
    }
    let mut new = AtomicFile::create(&path, FileMode::Private)?;
    new.file.write_all(text.as_bytes())?;
    new.commit(Durability::Unsynced)
}

/// The way to the store of the member at this socket: the socket first, then the other members.
/// None if the path cannot be written as a URL.
pub fn client_config_for_member_socket(socket: &Path) -> Option<KvClientConfig> {
    let own = KvClientConfig::new([MemberEndpointUrl::from_socket_path(
        &absolute(socket).ok()?,
    )?]);
    let note = fs::read_to_string(members_file_path(socket)).unwrap_or_default();
    let all = parse_members_file(own.clone(), &note);
    // The socket needs none of these files, so it must work without them.
    let files = [&all.tls.ca, &all.tls.cert, &all.tls.key];
    let are_there = files
        .into_iter()
        .flatten()
        .all(|path| File::open(path).is_ok());
    Some(if are_there { all } else { own })
}

fn parse_members_file(mut client_config: KvClientConfig, note: &str) -> KvClientConfig {
    for line in note.lines() {
        match line.split_once(' ') {
            Some(("member", url)) => client_config.endpoints.extend(url.parse().ok()),
            Some(("cacert", path)) => client_config.tls.ca = Some(path.into()),
            Some(("cert", path)) => client_config.tls.cert = Some(path.into()),
            Some(("key", path)) => client_config.tls.key = Some(path.into()),
            _ => {}
        }
    }
    client_config
}

/// The role whose existence makes a member with `--known-users-only` refuse the key with this SHA-256. All managers
/// are the user `root`, so deleting a user cannot shut one of them out.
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
    fn the_others_count_only_while_their_files_are_there() {
        let dir = tempfile::tempdir().unwrap();
        let socket = host_store_socket_path(dir.path());
        let ca = dir.path().join("the ca");
        let members = || {
            client_config_for_member_socket(&socket)
                .unwrap()
                .endpoints
                .len()
        };
        assert_eq!(members(), 1);
        let tls = ClientTlsFiles {
            ca: Some(ca.clone()),
            ..ClientTlsFiles::default()
        };
        save_member_urls_and_tls_paths(&socket, &["https://b:2379".into()], &tls).unwrap();
        assert_eq!(members(), 1);
        std::fs::write(ca, "").unwrap();
        assert_eq!(
            (
                members(),
                client_config_for_member_socket(&socket).unwrap().tls
            ),
            (2, tls)
        );
    }
}
