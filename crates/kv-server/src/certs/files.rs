//! The certificate directory. Only its owner can read the keys, and files are written atomically.

use std::path::{Path, PathBuf};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _, create_private_dir};

const MAX_PEM_FILE_BYTES: u64 = 1 << 20;

/// A directory of certificates, `NAME.crt`, and their keys, `NAME.key`.
#[derive(Debug)]
pub(super) struct CertDirectory(PathBuf);

impl CertDirectory {
    /// Opens the directory, and creates it with mode 0700 if it is missing.
    pub(super) fn open_or_create(path: &Path) -> Result<Self> {
        create_private_dir(path)
            .or_fail_with(|| format!("cannot create the directory {}", path.display()))?;
        Ok(Self(path.to_owned()))
    }

    pub(super) fn cert_path(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.crt"))
    }

    pub(super) fn key_path(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.key"))
    }

    pub(super) fn read_pem_file(path: &Path) -> Result<String> {
        file::read_text(path, MAX_PEM_FILE_BYTES)
    }

    pub(super) fn write_cert(&self, name: &str, pem: &str) -> Result<()> {
        let path = self.cert_path(name);
        file::write_atomically(&path, pem.as_bytes(), FileMode::Public, Durability::Synced)
    }

    pub(super) fn write_key(&self, name: &str, pem: &str) -> Result<()> {
        let path = self.key_path(name);
        file::write_atomically(&path, pem.as_bytes(), FileMode::Private, Durability::Synced)
    }
}
