//! The settings from which contexts are made.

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

/// The global options, checked. Servers keep them, and make a context for each piece of work.
#[derive(Debug, Clone, Default)]
pub struct ResolvedHostOptions {
    pub state_dir: PathBuf,
    pub engine: Option<String>,
    pub ovs_db: Option<OvsdbRemote>,
    pub host_name: Option<String>,
    /// The shared store, if one was given.
    pub remote: Option<SharedStoreConfig>,
    /// The fabric that the host is in.
    pub membership: Option<Arc<FabricMembership>>,
    /// Whether the embedded store was asked for by name.
    pub is_embedded: bool,
    pub cache: Option<RecordCache>,
}

impl HostGlobalOptions {
    /// The host's file of settings. It is about one state directory: another one is another registry,
    /// with the same host name but other links, and gets no settings.
    pub fn read_settings_file(&self) -> Result<SettingsFile> {
        let file = SettingsFile::load_from_root(&settings_file::resolve_setup_root(
            self.custom_state_dir(),
        ))?;
        let real = |path: &Path| {
            path.canonicalize()
                .or_else(|_| std::path::absolute(path))
                .ok()
        };
        let its = file.options.state_dir_or_default();
        Ok(match &self.state_dir {
            Some(given) if *given != its && real(given) != real(&its) => SettingsFile {
                path: file.path,
                ..SettingsFile::default()
            },
            _ => file,
        })
    }

    /// These options, and the host's settings for those that are not given.
    pub fn with_settings_file_defaults(&self) -> Result<Self> {
        Ok(self.with_defaults_from(&self.read_settings_file()?.options))
    }

    pub fn load_settings(&self) -> Result<ResolvedHostOptions> {
        self.with_settings_file_defaults()?
            .to_settings_with_fabric()
    }

    pub fn build_context(&self, purpose: StoreAccessMode, interrupt: Interrupt) -> Result<Context> {
        self.load_settings()?.build_context(purpose, interrupt)
    }

    /// The settings of these options alone, and of the fabric that their state directory is in.
    pub fn to_settings_with_fabric(&self) -> Result<ResolvedHostOptions> {
        let mut settings = self.to_settings_without_fabric()?;
        let Some(membership) = FabricMembership::read(&settings.state_dir)? else {
            return Ok(settings);
        };
        let mut its =
            membership.shared_store_config(&settings.state_dir, FabricFileName::Certificate)?;
        if membership.etcd.is_none() {
            let state_dir = settings.state_dir.clone();
            let first = membership.clone();
            its.access.directory =
                Some(Arc::new(ManagerUrlsFromMembershipFile { state_dir, first }));
        }
        match &mut settings.remote {
            // The settings may have newer credentials for the fabric's etcd.
            Some(given) if given.is_same_store(&its) => {
                given.access.directory = its.access.directory;
            }
            Some(given) => {
                return Err(netpipe_base::Error::conflict(format!(
                    "this host is in a fabric, whose store is not the one at {}",
                    given.format_member_urls()
                ))
                .with_hint("leave --kv and NETPIPE_KV out, or name the fabric's own URLs too"));
            }
            None => settings.remote = Some(its),
        }
        settings.host_name = Some(membership.name.clone());
        settings.membership = Some(Arc::new(membership));
        Ok(settings)
    }

    /// The settings as they are before a host joins a fabric, and after it has left.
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

impl ResolvedHostOptions {
    /// The store in words: `embedded`, or its members and its prefix.
    pub fn describe_store(&self) -> String {
        let Some(remote) = &self.remote else {
            return crate::EMBEDDED_STORE_KEYWORD.into();
        };
        let words = format!("{} {}", remote.urls().join(","), remote.prefix);
        words.trim_end().to_owned()
    }

    /// The cache of the host's records, started by the first call; it follows a member that takes the
    /// store over. Contexts made from now on, by these settings or their later clones, read through it.
    pub fn start_cache(&mut self) -> Result<RecordCache> {
        if let Some(cache) = &self.cache {
            return Ok(cache.clone());
        }
        let ctx = self.build_context(StoreAccessMode::Read, Interrupt::default())?;
        ctx.records.check_embedded_store_allowed()?;
        let host = ctx.host;
        let state_dir = self.state_dir.clone();
        let mark = keys::host_last_write_key(&host);
        let location = match &self.remote {
            Some(remote) => remote.to_store_location(mark),
            None => StoreLocation::Host { state_dir, mark },
        };
        let cache = RecordCache::start(location, &host)?;
        Ok(self.cache.insert(cache).clone())
    }

    /// The context for one request. It connects to the store on first use.
    pub fn build_context(&self, purpose: StoreAccessMode, interrupt: Interrupt) -> Result<Context> {
        let (host, saves_host_name) = match (&self.host_name, &self.remote) {
            (Some(given), _) => (given.clone(), false),
            // In a shared store, a host always uses its current name.
            (None, Some(_)) => (boot::read_hostname()?, false),
            (None, None) => records::resolve_host_name(&self.state_dir)?,
        };
        let own_member = || SharedStoreConfig::for_local_member(&self.state_dir);
        let config = StoreConfig {
            state_dir: self.state_dir.clone(),
            host,
            host_cookie: interrupt
                .wakeup_socket()
                .map_or_else(netns::current_netns_cookie, netns::socket_netns_cookie),
            remote: self.remote.clone().or_else(own_member),
            fabric: self.membership.as_ref().map(|own| own.fabric.id),
            is_embedded: self.is_embedded,
            saves_host_name,
            cache: self.cache.clone(),
        };
        let records = RecordStore::open(config, purpose);
        Ok(Context::new(self, records, interrupt))
    }
}
