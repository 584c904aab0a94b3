//! The credentials for an external etcd. The first host has them, and each joining host gets a copy.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use netpipe_base::{Context as _, Error, Result};
use netpipe_context::Remote;
use netpipe_context::records::membership::{Etcd, File, Membership, TlsSources};

#[derive(Clone, Serialize, Deserialize)]
pub struct Credentials {
    pub etcd: Etcd,
    ca: Option<String>,
    certificate: Option<String>,
    key: Option<String>,
    password: Option<String>,
}

impl Credentials {
    pub fn from_remote(remote: &Remote) -> Result<Self> {
        let (access, tls) = (&remote.access, &remote.access.tls);
        let urls = remote.urls();
        let is_local = |url: &&String| {
            ["unix:", "//localhost", "//127.", "//[::1]"]
                .iter()
                .any(|host| url.contains(host))
        };
        if let Some(url) = urls.iter().find(is_local) {
            return Err(
                Error::usage(format!("other hosts cannot reach the store at {url}"))
                    .hint("pass addresses that all hosts can reach to --kv"),
            );
        }
        let read = |path: &Option<PathBuf>| {
            let read = |path: &PathBuf| std::fs::read_to_string(path).or_cannot("read", path);
            path.as_ref().map(read).transpose()
        };
        Ok(Self {
            etcd: Etcd {
                urls: urls.join(","),
                prefix: remote.prefix.clone(),
                server_name: tls.server_name.clone(),
                user: access.user.as_ref().map(|user| user.name.clone()),
                sources: TlsSources {
                    ca: find_source(tls.ca.as_deref(), File::EtcdCa, |it| it.ca),
                    certificate: find_source(tls.cert.as_deref(), File::EtcdCertificate, |it| {
                        it.certificate
                    }),
                    key: find_source(tls.key.as_deref(), File::EtcdKey, |it| it.key),
                },
            },
            ca: read(&tls.ca)?,
            certificate: read(&tls.cert)?,
            key: read(&tls.key)?,
            password: remote.password().map(Into::into),
        })
    }

    pub fn save(self, state_dir: &Path) -> Result<Etcd> {
        for (file, text) in [
            (File::EtcdCa, self.ca),
            (File::EtcdCertificate, self.certificate),
            (File::EtcdKey, self.key),
            (File::EtcdPassword, self.password),
        ] {
            text.map_or_else(
                || file.remove(state_dir),
                |text| file.write(state_dir, text),
            )?;
        }
        Ok(self.etcd)
    }
}

/// The administrator's file behind a path, which may be a fabric's `copy` of that file.
fn find_source(
    path: Option<&Path>,
    copy: File,
    select: fn(TlsSources) -> Option<PathBuf>,
) -> Option<PathBuf> {
    let path = std::path::absolute(path?).ok()?;
    let state_dir = path.ancestors().nth(2).filter(|it| copy.path(it) == path);
    match state_dir.and_then(|it| Membership::read(it).ok()?) {
        Some(own) => select(own.etcd?.sources),
        // JSON has no other paths than those in UTF-8.
        None => path.to_str().map(PathBuf::from),
    }
}
