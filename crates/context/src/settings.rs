//! Turns the global *options*, the values as given, into validated *settings*, and those into a
//! `Context`.
//!
//! The settings file fills the options' gaps. In a fabric, the membership file determines the store
//! and the host's name, and options that name another store are an error.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::records::managers::ManagerUrlsFromMembershipFile;
use crate::records::membership::{FabricFileName, FabricMembership};
use crate::records::shared_config::SharedStoreConfig;
use crate::records::{self, RecordStore, StoreAccessMode, StoreConfig};
use crate::settings_file::{self, SettingsFile};
use crate::{Context, HostGlobalOptions};
use netpipe_base::Result;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::keys;
use netpipe_spec::OvsdbRemote;
use netpipe_store::StoreLocation;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{boot, netns};

/// The validated global options. Servers keep them, and build a context for each request.
#[derive(Debug, Clone, Default)]
pub struct ResolvedHostOptions {
    pub state_dir: PathBuf,
    pub engine: Option<String>,
    pub ovs_db: Option<OvsdbRemote>,
    /// The configured name of this host. `None` to derive it when a context is built.
    pub host_name: Option<String>,
    /// The configured shared store. `None` for the store in the state directory, which a local
    /// `kv serve` server may have taken over.
    pub remote: Option<SharedStoreConfig>,
    /// The host's fabric membership; `None` if it is in no fabric.
    pub membership: Option<Arc<FabricMembership>>,
    /// Whether `--kv embedded` was set explicitly.
    pub is_embedded: bool,
    /// The in-memory copy of the host's records, once `start_cache` has started it.
    pub cache: Option<RecordCache>,
}

impl HostGlobalOptions {
    /// Reads the host's settings file. The file applies to one state directory; for any other,
    /// returns empty settings, because that directory is a separate registry with other links under
    /// the same host name.
    pub fn read_settings_file(&self) -> Result<SettingsFile> {
        let file = SettingsFile::load_from_root(&settings_file::resolve_setup_root(
            self.custom_state_dir(),
        ))?;

        let resolve = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
        let file_state_dir = file.options.state_dir_or_default();
        let is_other_state_dir = self.state_dir.as_ref().is_some_and(|state_dir| {
            *state_dir != file_state_dir && resolve(state_dir) != resolve(&file_state_dir)
        });
        if is_other_state_dir {
            return Ok(SettingsFile { path: file.path, ..SettingsFile::default() });
        }
        Ok(file)
    }

    pub fn with_settings_file_defaults(&self) -> Result<Self> {
        Ok(self.with_defaults_from(&self.read_settings_file()?.options))
    }

    /// Resolves these options together with the settings file and the host's fabric membership.
    pub fn load_settings(&self) -> Result<ResolvedHostOptions> {
        self.with_settings_file_defaults()?.to_settings_with_fabric()
    }

    pub fn build_context(&self, purpose: StoreAccessMode, interrupt: Interrupt) -> Result<Context> {
        self.load_settings()?.build_context(purpose, interrupt)
    }

    /// Resolves these options without the settings file, and applies the fabric membership found in
    /// their state directory.
    pub fn to_settings_with_fabric(&self) -> Result<ResolvedHostOptions> {
        let mut settings = self.to_settings_without_fabric()?;
        let Some(membership) = FabricMembership::read(&settings.state_dir)? else {
            return Ok(settings);
        };

        let fabric_store = build_fabric_store_config(&membership, &settings.state_dir)?;
        settings.remote = Some(match settings.remote.take() {
            Some(configured) => {
                let configured = membership.substitute_current_etcd_urls(configured)?;
                let merged = merge_configured_and_fabric_store(configured, fabric_store)?;
                membership.fill_in_fabric_etcd_credentials(&settings.state_dir, merged)?
            }
            None => fabric_store,
        });
        settings.host_name = Some(membership.name.clone());
        settings.membership = Some(Arc::new(membership));
        Ok(settings)
    }

    /// Resolves these options, ignoring any fabric: as before the host joins one, or after it
    /// leaves.
    pub fn to_settings_without_fabric(&self) -> Result<ResolvedHostOptions> {
        Ok(ResolvedHostOptions {
            state_dir: self.state_dir_or_default(),
            engine: self.engine.clone(),
            ovs_db: self.ovs_db.clone(),
            host_name: self.host_name.clone(),
            remote: self.remote.shared_store_config()?,
            membership: None,
            is_embedded: self.remote.is_embedded(),
            cache: None,
        })
    }
}

/// Returns the settings for reaching the fabric's store. Unless that is an external etcd, its members
/// are the fabric's managers, whose current URLs are in the membership file.
fn build_fabric_store_config(
    membership: &FabricMembership,
    state_dir: &Path,
) -> Result<SharedStoreConfig> {
    let mut store = membership.shared_store_config(state_dir, FabricFileName::Certificate)?;
    if membership.etcd.is_none() {
        store.access.member_provider = Some(Arc::new(ManagerUrlsFromMembershipFile {
            state_dir: state_dir.to_owned(),
            initial_membership: membership.clone(),
        }));
    }
    Ok(store)
}

/// Keeps the `configured` store, whose credentials for the fabric's etcd may be newer. Fails unless
/// it is the fabric's store.
fn merge_configured_and_fabric_store(
    mut configured: SharedStoreConfig,
    fabric_store: SharedStoreConfig,
) -> Result<SharedStoreConfig> {
    if !configured.is_same_store(&fabric_store) {
        return Err(netpipe_base::Error::conflict(format!(
            "this host is in a fabric, whose store is not the one at {}",
            configured.format_member_urls()
        ))
        .with_hint("omit --kv and NETPIPE_KV, or specify the fabric's own URLs too"));
    }
    configured.access.member_provider = fabric_store.access.member_provider;
    Ok(configured)
}

impl ResolvedHostOptions {
    /// Describes the store for messages: `embedded`, or its member URLs and prefix.
    pub fn describe_store(&self) -> String {
        let Some(remote) = &self.remote else {
            return crate::EMBEDDED_STORE_KEYWORD.into();
        };
        let description = format!("{} {}", remote.urls().join(","), remote.prefix);
        description.trim_end().to_owned()
    }

    /// Returns the cache of the host's records, and starts it on the first call. The cache keeps
    /// working if a `kv serve` server takes over the embedded store. Contexts built afterwards from
    /// these settings, or from later clones, read through the cache.
    pub fn start_cache(&mut self) -> Result<RecordCache> {
        if let Some(cache) = &self.cache {
            return Ok(cache.clone());
        }

        let ctx = self.build_context(StoreAccessMode::Read, Interrupt::default())?;
        ctx.records.check_embedded_store_allowed()?;
        let host = ctx.host;
        let state_dir = self.state_dir.clone();
        let marker_key = keys::host_last_write_key(&host);

        let location = match &self.remote {
            Some(remote) => remote.to_store_location(marker_key),
            None => StoreLocation::Host { state_dir, marker_key },
        };
        let cache = RecordCache::start(location, &host)?;
        Ok(self.cache.insert(cache).clone())
    }

    /// Builds the context for one request. It connects to the store on first use.
    pub fn build_context(&self, purpose: StoreAccessMode, interrupt: Interrupt) -> Result<Context> {
        let mut saves_host_name = false;
        let host = if let Some(name) = &self.host_name {
            name.clone()
        } else if self.remote.is_some() {
            // With a shared store, a host always uses its current host name.
            boot::read_hostname()?
        } else {
            // The embedded store keeps the name under which it first recorded the host, even if the
            // machine has been renamed since.
            let (name, is_certain) = records::determine_own_host_name(&self.state_dir)?;
            saves_host_name = is_certain;
            name
        };

        // Without a configured store, a local `kv serve` server may have taken over the embedded
        // one, and is then used like a shared store.
        let local_member = || SharedStoreConfig::for_local_member(&self.state_dir);
        let config = StoreConfig {
            state_dir: self.state_dir.clone(),
            host,
            // Any socket shows its namespace's cookie, so reuse an open one if possible.
            host_cookie: interrupt
                .wakeup_socket()
                .map_or_else(netns::current_netns_cookie, netns::socket_netns_cookie),
            remote: self.remote.clone().or_else(local_member),
            fabric: self.membership.as_ref().map(|membership| membership.fabric.id),
            is_embedded: self.is_embedded,
            saves_host_name,
            cache: self.cache.clone(),
        };
        let records = RecordStore::open(config, purpose);
        Ok(Context::new(self, records, interrupt))
    }
}
