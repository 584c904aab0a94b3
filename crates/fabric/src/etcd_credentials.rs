//! The credentials for an external etcd, in a form that can be sent to another host.
//!
//! A path means nothing on another host, so each host gets the contents of the TLS files and the
//! password, and keeps copies in its state directory. It gets them from a manager when it joins,
//! and again, with the URLs, whenever it can no longer use the etcd.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::pki::PublicKey;
use crate::protocol::{self, ControlRequest};
use crate::{ca, membership_check};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::{
    self, ExternalEtcdConfig, FabricFileName, FabricMembership, OriginalTlsFilePaths,
};
use netpipe_context::records::{ELECTION_TIMEOUT, removed_hosts};
use netpipe_context::{HostGlobalOptions, SharedStoreConfig};
use netpipe_registry::fabric::{self, FabricRecord};
use netpipe_spec::escape_and_truncate;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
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
            ["unix:", "//localhost", "//127.", "//[::1]"].iter().any(|host| url.contains(host))
        };
        if let Some(url) = urls.iter().find(is_local) {
            return Err(Error::usage(format!("other hosts cannot reach the store at {url}"))
                .with_hint("pass addresses that all hosts can reach to --kv"));
        }

        let read_optional = |path: &Option<PathBuf>| {
            let read = |path: &PathBuf| {
                let bytes = netpipe_base::file::read_key_file(path).or_file_error("read", path)?;
                String::from_utf8(bytes).or_file_error("read", path)
            };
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
        self.write_files(state_dir)?;
        self.delete_files_of_unset_credentials(state_dir)?;
        Ok(self.etcd)
    }

    /// Replaces the credentials of a host that is in the fabric. The membership never names a user
    /// whose password is missing, so the controller still starts after a crash in between.
    pub fn install(&self, state_dir: &Path, options: &HostGlobalOptions) -> Result<()> {
        self.write_files(state_dir)?;
        FabricMembership::update_membership_file(state_dir, |stored| {
            self.record_in_membership(stored, options);
        })?;
        self.delete_files_of_unset_credentials(state_dir)
    }

    /// Names these credentials in `membership`, and lets them overrule any others that the host's
    /// settings have now, alone or together with `options`.
    pub fn record_in_membership(
        &self,
        membership: &mut FabricMembership,
        options: &HostGlobalOptions,
    ) {
        membership.set_etcd_and_remember_old_urls(self.etcd.clone());
        membership.replaced_credentials.clear();

        let saved_options = options.read_settings_file().map(|file| file.options);
        for options in [saved_options, options.with_settings_file_defaults()] {
            if let Ok(Some(configured)) =
                options.and_then(|options| options.remote.shared_store_config())
                && !Self::from_store_config(&configured)
                    .is_ok_and(|other| other.has_same_secrets(self))
            {
                let digest = configured.hash_credentials();
                membership.replaced_credentials.push(digest);
            }
        }
        membership.replaced_credentials.dedup();
    }

    /// Saves the credentials in `staging_dir`, and reads the fabric's record with them.
    pub fn stage_credentials_and_read_fabric_record(
        &self,
        staging_dir: &Path,
    ) -> Result<Option<FabricRecord>> {
        let etcd = self.clone().save(staging_dir)?;
        let kv = etcd.store_config(staging_dir)?.connect("", None)?;
        fabric::read_fabric_record(&*kv)
    }

    #[must_use]
    pub fn with_urls_and_prefix_of(mut self, etcd: &ExternalEtcdConfig) -> Self {
        self.etcd.urls.clone_from(&etcd.urls);
        self.etcd.prefix.clone_from(&etcd.prefix);
        self
    }

    /// Takes the URLs of `etcd` if these credentials have no others, so that the fabric keeps the
    /// members that a command has left out.
    #[must_use]
    pub fn with_full_url_list_if_subset(self, etcd: &ExternalEtcdConfig) -> Self {
        if self.etcd.list_urls().is_subset(&etcd.list_urls()) {
            return self.with_urls_and_prefix_of(etcd);
        }
        self
    }

    /// Returns whether `successor` would get in plain text what these credentials send encrypted.
    pub fn would_successor_etcd_drop_tls(&self, successor: &ExternalEtcdConfig) -> bool {
        let has_plain_url =
            |etcd: &ExternalEtcdConfig| etcd.list_urls().iter().any(|url| url.starts_with("http:"));
        has_plain_url(successor) && !has_plain_url(&self.etcd)
    }

    pub fn has_same_secrets(&self, other: &Self) -> bool {
        self.list_files() == other.list_files()
            && self.etcd.user == other.etcd.user
            && self.etcd.server_name == other.etcd.server_name
    }

    fn list_files(&self) -> [(FabricFileName, Option<&str>); 4] {
        [
            (FabricFileName::EtcdCa, self.ca.as_deref()),
            (FabricFileName::EtcdCertificate, self.certificate.as_deref()),
            (FabricFileName::EtcdKey, self.key.as_deref()),
            (FabricFileName::EtcdPassword, self.password.as_deref()),
        ]
    }

    fn write_files(&self, state_dir: &Path) -> Result<()> {
        for (file, text) in self.list_files() {
            if let Some(text) = text {
                file.write(state_dir, text)?;
            }
        }
        Ok(())
    }

    fn delete_files_of_unset_credentials(&self, state_dir: &Path) -> Result<()> {
        for (file, text) in self.list_files() {
            if text.is_none() {
                file.remove(state_dir)?;
            }
        }
        Ok(())
    }

    /// Fails if the etcd of these credentials still has the fabric, and `successor` is another one.
    /// The hosts that can use it would never look for the successor.
    pub fn require_old_etcd_down_if_replaced(
        &self,
        successor: &ExternalEtcdConfig,
        fabric: &FabricRecord,
        state_dir: &Path,
    ) -> Result<()> {
        if self.etcd.list_urls().is_disjoint(&successor.list_urls())
            && self.test_credentials_reach_fabric_store(state_dir, fabric).unwrap_or(false)
        {
            return Err(Error::conflict(format!(
                "the fabric's etcd still works at {}",
                escape_and_truncate(&self.etcd.urls)
            ))
            .with_hint("stop it first, or its hosts would stay there"));
        }
        Ok(())
    }

    fn test_credentials_reach_fabric_store(
        &self,
        state_dir: &Path,
        fabric: &FabricRecord,
    ) -> Result<bool> {
        // The controller ignores hidden files, and a command may try credentials at the same time.
        let name = format!(".trial-{}", std::process::id());
        let directory = membership::fabric_dir_path(state_dir).join(name);
        membership::remove_dir_with_retries(&directory)?;
        std::fs::create_dir(&directory).or_file_error("create", &directory)?;

        let stored = self.stage_credentials_and_read_fabric_record(&directory);
        membership::remove_dir_with_retries(&directory)?;
        Ok(is_same_fabric_and_not_superseded(stored?.as_ref(), fabric))
    }
}

/// Returns whether a store with the record `stored` is that of `fabric`, and not one that a restore
/// has replaced.
fn is_same_fabric_and_not_superseded(stored: Option<&FabricRecord>, fabric: &FabricRecord) -> bool {
    stored.is_some_and(|stored| stored.id == fabric.id && stored.epoch() >= fabric.epoch())
}

/// Returns whether the command itself names credentials, rather than the host's settings.
pub fn command_line_specifies_credentials(options: &HostGlobalOptions) -> bool {
    let named = &options.remote;
    let files = [&named.kv_cacert, &named.kv_cert, &named.kv_password_file];
    named.kv_user.is_some() || files.iter().any(|path| path.is_some())
}

/// Makes the URLs and credentials that the command names the fabric's, if they are new and lead to
/// its records. Those in the settings alone stay this host's own.
pub fn adopt_command_line_etcd_credentials(
    state_dir: &Path,
    options: &HostGlobalOptions,
) -> Result<()> {
    let membership = FabricMembership::read(state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
    let Some(etcd) = &membership.etcd else {
        return Ok(());
    };

    let merged_options = options.with_settings_file_defaults()?;
    let Some(remote) = merged_options.remote.shared_store_config()? else {
        return Ok(());
    };
    let saved = etcd.store_config(state_dir)?;
    let has_new_credentials = command_line_specifies_credentials(options)
        && remote.hash_credentials() != saved.hash_credentials();
    let has_moved = !options.remote.kv.is_empty() && !remote.is_same_store(&saved);
    if !has_new_credentials && !has_moved {
        return Ok(());
    }

    let mut credentials = EtcdCredentials::from_store_config(&remote)?;
    if !has_moved {
        credentials = credentials.with_urls_and_prefix_of(etcd);
    }
    if credentials.etcd.prefix == etcd.prefix
        && credentials.test_credentials_reach_fabric_store(state_dir, &membership.fabric)?
    {
        let former = EtcdCredentials::from_store_config(&saved)?;
        former.require_old_etcd_down_if_replaced(
            &credentials.etcd,
            &membership.fabric,
            state_dir,
        )?;
        credentials.install(state_dir, options)?;
    }
    Ok(())
}

/// Logs in to the fabric's etcd, if it has one. If that fails, asks each manager for its URLs
/// and credentials, and installs the first that work. Otherwise returns the login's error.
pub fn log_in_or_fetch_credentials(options: &HostGlobalOptions) -> Result<()> {
    let settings = options.load_settings()?;
    let state_dir = &settings.state_dir;
    let (Some(membership), Some(remote)) = (&settings.membership, &settings.remote) else {
        return Ok(());
    };
    let Some(etcd) = &membership.etcd else {
        return Ok(());
    };
    if removed_hosts::is_this_host_removed(state_dir) {
        return Ok(());
    }

    let login = remote.connect(&membership.name, Some(ELECTION_TIMEOUT));
    let login_error = match login.and_then(|kv| fabric::read_fabric_record(&*kv)) {
        Ok(stored) if is_same_fabric_and_not_superseded(stored.as_ref(), &membership.fabric) => {
            return Ok(());
        }
        Ok(_) => Error::failed("the etcd lacks the fabric's current records"),
        Err(error) => error,
    };

    let fetch_and_install = |manager| {
        let mut credentials = fetch_etcd_credentials_from_manager(state_dir, manager)?;
        credentials.etcd.prefix.clone_from(&etcd.prefix);
        let current = EtcdCredentials::from_store_config(remote);
        let is_new = credentials.etcd.urls != etcd.urls
            || !current.is_ok_and(|current| current.has_same_secrets(&credentials));
        let is_usable = is_new
            && credentials.test_credentials_reach_fabric_store(state_dir, &membership.fabric)?;
        if is_usable {
            credentials.install(state_dir, options)?;
        }
        Ok::<_, Error>(is_usable)
    };
    for manager in membership_check::other_manager_addresses(membership, std::iter::empty()) {
        match fetch_and_install(manager) {
            Ok(true) => {
                tracing::warn!(
                    "this host has taken the etcd's new URLs or credentials from {manager}"
                );
                return Ok(());
            }
            Ok(false) => {}
            Err(error) => tracing::debug!(%error, "{manager} has no credentials for the etcd"),
        }
    }
    Err(login_error)
}

/// Asks one manager for its credentials. Fails if it was removed, because its certificate stays
/// valid until the CA is replaced.
fn fetch_etcd_credentials_from_manager(
    state_dir: &Path,
    manager: SocketAddr,
) -> Result<EtcdCredentials> {
    let (channel, credentials) = protocol::call_first_reachable_manager(
        &[manager],
        &protocol::read_tls_identity(state_dir)?,
        ca::read_trusted_ca_digest(state_dir)?,
        &ControlRequest::EtcdCredentials,
    )?;

    let removed = removed_hosts::read_removed_hosts_file(state_dir)?;
    let chain = channel.peer_certificate_chain();
    let key = chain.first().and_then(PublicKey::from_certificate);
    if key.is_none_or(|key| removed.0.contains_key(&key.digest())) {
        return Err(Error::failed("it was removed from the fabric"));
    }
    Ok(credentials)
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
