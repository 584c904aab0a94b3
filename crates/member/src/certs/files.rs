//! The directory of certificates: only its owner can read the keys, and files are written
//! completely or not at all.

use std::path::{Path, PathBuf};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Context as _, Result, create_private_dir, without_mark};

const MAX_FILE: u64 = 1 << 20;

/// A directory of certificates, `NAME.crt`, and their keys, `NAME.key`.
#[derive(Debug)]
pub(super) struct Directory(PathBuf);

impl Directory {
    /// Opens it, and makes it (0700) if it is missing.
    pub(super) fn open(path: &Path) -> Result<Self> {
        let made = create_private_dir(path);
        made.or_failed(|| format!("cannot create the directory {}", path.display()))?;
        Ok(Self(path.to_owned()))
    }

    pub(super) fn cert(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.crt"))
    }

    pub(super) fn key(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.key"))
    }

    pub(super) fn read(path: &Path) -> Result<String> {
        let bytes = file::read_start(path, MAX_FILE).or_cannot("read", path)?;
        String::from_utf8(without_mark(bytes)).or_cannot("read", path)
    }

    pub(super) fn write_cert(&self, name: &str, pem: &str) -> Result<()> {
        let path = self.cert(name);
        file::replace(&path, pem.as_bytes(), FileMode::Public, Durability::Synced)
    }

    /// Writes a key (0600) in the place of a former one.
    pub(super) fn write_key(&self, name: &str, pem: &str) -> Result<()> {
        let path = self.key(name);
        file::replace(&path, pem.as_bytes(), FileMode::Private, Durability::Synced)
    }
}
