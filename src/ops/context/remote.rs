//! The settings of a shared store.

use std::ffi::OsString;
use std::path::{Path, absolute};
use std::time::Duration;

use crate::error::{Context as _, Result};
use crate::registry::keys;
use netpipe_store::local::taken::{socket, was_taken};
use netpipe_store::{Access, Kv, KvUrl};

/// The answer and connect timeouts for callers that can do without the store. They are short
/// because a starting container waits for them.
pub(super) const SOON: Duration = Duration::from_secs(3);
const SOON_DIALLED: Duration = Duration::from_secs(1);

/// The environment variable with the store user's password.
pub const PASSWORD: &str = "NETPIPE_KV_PASSWORD";

/// The shared store's endpoints, credentials and key prefix.
#[derive(Debug, Clone)]
pub struct Remote {
    pub access: Access,
    /// The prefix of all keys; empty if the store is netpipe's alone.
    pub prefix: String,
}

impl Remote {
    /// The member on this host that has taken over a state directory's store, if any.
    pub fn of_host(state_dir: &Path) -> Option<Self> {
        let taken = was_taken(state_dir);
        let path = taken.then(|| absolute(socket(state_dir)).ok()).flatten()?;
        let access = Access::new([KvUrl::socket(&path)?]);
        let prefix = String::new();
        Some(Self { access, prefix })
    }

    pub fn open(&self, host: &str) -> Result<Box<dyn Kv>> {
        self.access.open(&self.prefix, keys::mark(host))
    }

    /// Opens the store with short timeouts, for a caller that can do without it.
    pub fn open_soon(&self, host: &str) -> Result<Box<dyn Kv>> {
        let mut access = self.access.clone();
        access.dial_timeout = access.dial_timeout.min(SOON_DIALLED);
        access.answer_within = Some(SOON);
        access.open(&self.prefix, keys::mark(host))
    }

    /// The command line options for this store, with absolute paths and without the password.
    pub fn words(&self) -> Result<Vec<OsString>> {
        let Access {
            endpoints,
            tls,
            user,
            request_timeout,
            ..
        } = &self.access;
        let urls: Vec<_> = endpoints.iter().map(ToString::to_string).collect();
        let mut words: Vec<OsString> = vec!["--kv".into(), urls.join(",").into()];
        let full =
            |path: &Path| absolute(path).or_failed(|| format!("cannot find `{}`", path.display()));
        for (name, path) in [
            ("--kv-cacert", &tls.ca),
            ("--kv-cert", &tls.cert),
            ("--kv-key", &tls.key),
        ] {
            if let Some(path) = path {
                words.extend([name.into(), full(path)?.into()]);
            }
        }
        if let Some(name) = &tls.server_name {
            words.extend(["--kv-server-name".into(), name.into()]);
        }
        if let Some(user) = user {
            words.extend(["--kv-user".into(), user.name.clone().into()]);
        }
        if !self.prefix.is_empty() {
            words.extend(["--kv-prefix".into(), self.prefix.clone().into()]);
        }
        let seconds = request_timeout.as_secs().max(1).to_string();
        words.extend(["--kv-timeout".into(), seconds.into()]);
        Ok(words)
    }

    pub fn password(&self) -> Option<&str> {
        self.access.user.as_ref().map(|user| user.password.as_str())
    }
}
