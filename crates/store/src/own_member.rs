//! The member on this host: its socket, and its note of how to reach the other members.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf, absolute};

use crate::access::Tls;
use crate::{Access, KvUrl};
use netpipe_base::file::{Durability, FileMode, NewFile};

/// The socket of a member that has taken over the store of a state directory.
pub fn socket(state_dir: &Path) -> PathBuf {
    state_dir.join("kv.sock")
}

/// The socket of a member that has its data elsewhere. The host's records need not be in it.
pub fn socket_beside(state_dir: &Path) -> PathBuf {
    state_dir.join("member.sock")
}

fn note_of(socket: &Path) -> PathBuf {
    socket.with_extension("members")
}

/// Notes the other members beside a socket, and the files of TLS that they accept.
pub fn note_others(socket: &Path, others: &[String], tls: &Tls) -> io::Result<()> {
    let mut text = String::new();
    for url in others {
        let _ = writeln!(text, "member {url}");
    }
    for (name, file) in [("cacert", &tls.ca), ("cert", &tls.cert), ("key", &tls.key)] {
        if let Some(file) = file {
            let _ = writeln!(text, "{name} {}", absolute(file)?.display());
        }
    }
    let path = note_of(socket);
    if fs::read_to_string(&path).is_ok_and(|known| known == text) {
        return Ok(());
    }
    let mut new = NewFile::create(&path, FileMode::Private)?;
    new.file.write_all(text.as_bytes())?;
    new.commit(Durability::Unsynced)
}

/// The way to the store of the member at this socket: the socket first, then the other members.
/// None if the path cannot be written as a URL.
pub fn access(socket: &Path) -> Option<Access> {
    let own = Access::new([KvUrl::socket(&absolute(socket).ok()?)?]);
    let note = fs::read_to_string(note_of(socket)).unwrap_or_default();
    let all = with_others(own.clone(), &note);
    // The socket needs none of these files, so it must work without them.
    let files = [&all.tls.ca, &all.tls.cert, &all.tls.key];
    let are_there = files
        .into_iter()
        .flatten()
        .all(|path| File::open(path).is_ok());
    Some(if are_there { all } else { own })
}

fn with_others(mut access: Access, note: &str) -> Access {
    for line in note.lines() {
        match line.split_once(' ') {
            Some(("member", url)) => access.endpoints.extend(url.parse().ok()),
            Some(("cacert", path)) => access.tls.ca = Some(path.into()),
            Some(("cert", path)) => access.tls.cert = Some(path.into()),
            Some(("key", path)) => access.tls.key = Some(path.into()),
            _ => {}
        }
    }
    access
}

/// The role whose existence makes a member with `--known-users-only` refuse the key with this SHA-256. All managers
/// are the user `root`, so deleting a user cannot shut one of them out.
pub fn revocation(digest: &str) -> String {
    format!("revoked-{digest:.32}")
}
#[cfg(test)]
mod tests {
    use super::{Tls, access, note_others, socket};

    #[test]
    fn the_others_count_only_while_their_files_are_there() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, ca) = (socket(dir.path()), dir.path().join("the ca"));
        let members = || access(&socket).unwrap().endpoints.len();
        assert_eq!(members(), 1);
        let tls = Tls {
            ca: Some(ca.clone()),
            ..Tls::default()
        };
        note_others(&socket, &["https://b:2379".into()], &tls).unwrap();
        assert_eq!(members(), 1);
        std::fs::write(ca, "").unwrap();
        assert_eq!((members(), access(&socket).unwrap().tls), (2, tls));
    }
}
