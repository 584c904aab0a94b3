//! The credentials for an external etcd, in a form that can be sent to another host.
//!
//! A fabric, a group of hosts with a shared store, can keep its records in an etcd that the user
//! runs. The user gives its URLs, TLS files and password on the fabric's first host. A path means
//! nothing on another host, so each joining host gets the contents of the files, and saves its own
//! copies in its state directory.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::SharedStoreConfig;
use netpipe_context::records::membership::{
    ExternalEtcdConfig, FabricFileName, FabricMembership, OriginalTlsFilePaths,
};

/// An external etcd's settings, with the contents of its TLS files and its password.
#[derive(Clone, Serialize, Deserialize)]
pub struct EtcdCredentials {
    pub etcd: ExternalEtcdConfig,
    ca: Option<String>,
    certificate: Option<String>,
    key: Option<String>,
    password: Option<String>,
}

impl EtcdCredentials {
    /// Reads the credentials of `remote`. Fails if one of its URLs works only on this host.
    pub fn from_store_config(remote: &SharedStoreConfig) -> Result<Self> {
        let access = &remote.access;
        let tls = &remote.access.tls;
        let urls = remote.urls();
        let is_local = |url: &&String| {
            ["unix:", "//localhost", "//127.", "//[::1]"]
                .iter()
                .any(|host| url.contains(host))
        };
        if let Some(url) = urls.iter().find(is_local) {
            return Err(
                Error::usage(format!("other hosts cannot reach the store at {url}"))
                    .with_hint("pass addresses that all hosts can reach to --kv"),
            );
        }

        let read_optional = |path: &Option<PathBuf>| {
            let read = |path: &PathBuf| std::fs::read_to_string(path).or_file_error("read", path);
            path.as_ref().map(read).transpose()
        };

        Ok(Self {
            etcd: ExternalEtcdConfig {
                urls: urls.join(","),
                prefix: remote.prefix.clone(),
                server_name: tls.server_name.clone(),
                user: access.user.as_ref().map(|user| user.name.clone()),
                sources: OriginalTlsFilePaths {
                    ca: find_original_tls_path(
                        tls.ca.as_deref(),
                        FabricFileName::EtcdCa,
                        |paths| paths.ca,
                    ),
                    certificate: find_original_tls_path(
                        tls.cert.as_deref(),
                        FabricFileName::EtcdCertificate,
                        |paths| paths.certificate,
                    ),
                    key: find_original_tls_path(
                        tls.key.as_deref(),
                        FabricFileName::EtcdKey,
                        |paths| paths.key,
                    ),
                },
            },
            ca: read_optional(&tls.ca)?,
            certificate: read_optional(&tls.cert)?,
            key: read_optional(&tls.key)?,
            password: remote.password().map(Into::into),
        })
    }

    /// Writes the TLS files and the password to the fabric's directory, deletes those that are
    /// unset, and returns the settings.
    pub fn save(self, state_dir: &Path) -> Result<ExternalEtcdConfig> {
        for (file, text) in [
            (FabricFileName::EtcdCa, self.ca),
            (FabricFileName::EtcdCertificate, self.certificate),
            (FabricFileName::EtcdKey, self.key),
            (FabricFileName::EtcdPassword, self.password),
        ] {
            match text {
                Some(text) => file.write(state_dir, text)?,
                None => file.remove(state_dir)?,
            }
        }
        Ok(self.etcd)
    }
}

/// Returns the administrator's original TLS file for `path`, which may be the fabric's `copy` of
/// that file.
fn find_original_tls_path(
    path: Option<&Path>,
    copy: FabricFileName,
    select: fn(OriginalTlsFilePaths) -> Option<PathBuf>,
) -> Option<PathBuf> {
    let path = std::path::absolute(path?).ok()?;
    // The fabric's copy lies two levels below the state directory.
    let state_dir = path.ancestors().nth(2).filter(|dir| copy.path(dir) == path);
    match state_dir.and_then(|dir| FabricMembership::read(dir).ok()?) {
        Some(membership) => select(membership.etcd?.sources),
        // Drop a path that is not UTF-8, because JSON cannot store it.
        None => path.to_str().map(PathBuf::from),
    }
}
