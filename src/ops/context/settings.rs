//! The settings from which contexts are made.

use std::path::PathBuf;

use super::remote::Remote;
use super::{Context, host_name};
use crate::error::Result;
use crate::registry::cache::RecordCache;
use crate::registry::keys;
use crate::spec::OvsdbRemote;
use crate::sys::signal::Interrupt;
use netpipe_store::Location;

/// The global options, checked. Servers keep them, and make a context for each piece of work.
#[derive(Debug, Clone)]
pub struct Settings {
    pub state_dir: PathBuf,
    pub engine: Option<String>,
    pub ovs_db: Option<OvsdbRemote>,
    pub host_name: Option<String>,
    /// The shared store, if one was given.
    pub remote: Option<Remote>,
    pub cache: Option<RecordCache>,
}

impl Settings {
    /// The cache of the host's records, started by the first call; it follows a member that takes the
    /// store over. Contexts made from now on, by these settings or their later clones, read through it.
    pub fn start_cache(&mut self) -> Result<RecordCache> {
        if let Some(cache) = &self.cache {
            return Ok(cache.clone());
        }
        let host = self.context(Interrupt::default())?.host;
        let (state_dir, mark) = (self.state_dir.clone(), keys::mark(&host));
        let location = match self.remote.clone() {
            Some(Remote { access, prefix }) => Location::Shared {
                access: Box::new(access),
                prefix,
                mark,
            },
            None => Location::Host { state_dir, mark },
        };
        let cache = RecordCache::start(location, &host)?;
        Ok(self.cache.insert(cache).clone())
    }

    /// A context with nothing opened yet.
    pub fn context(&self, interrupt: Interrupt) -> Result<Context> {
        let state_dir = self.state_dir.clone();
        // In a shared store, a host always uses its current name.
        let is_own = self.remote.is_none() && self.host_name.is_none();
        let (host, is_certain) = match is_own {
            true => host_name::of_own_store(&state_dir).map(|(name, is)| (Some(name), is))?,
            false => (self.host_name.clone(), false),
        };
        let mut ctx = Context::new(state_dir, host, self.engine.clone(), interrupt)?;
        ctx.notes_host = is_certain;
        ctx.ovs_db.clone_from(&self.ovs_db);
        let of_host = || Remote::of_host(&self.state_dir);
        ctx.remote = self.remote.clone().or_else(of_host);
        ctx.cache.clone_from(&self.cache);
        Ok(ctx)
    }
}
