//! Opens the embedded store, and finds the name that the host has in it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::{Records, copy};
use netpipe_base::{Error, Result};
use netpipe_registry::{host, keys};
use netpipe_store::local::{FILE_NAME, LOCK_WAIT};
use netpipe_store::{Kv, KvUrl, LocalKv, RangeRequest, own_member};
use netpipe_sys::{boot, host_note};

impl Records {
    pub(super) fn open_embedded(&self) -> Result<Box<dyn Kv>> {
        self.refuse_second_registry()?;
        let state_dir = &self.config.state_dir;
        if self.purpose.is_read_only() {
            return self.verified(Box::new(LocalKv::open_read_only(state_dir)), false);
        }
        let kv = LocalKv::open(state_dir)?;
        self.save_host_name();
        self.verified(Box::new(kv), true)
    }

    /// Whether there is a store to read, without creating one.
    pub fn exist(&self) -> bool {
        self.is_shared() || self.config.state_dir.join(FILE_NAME).exists()
    }

    /// Opens an existing embedded store ahead of its first use, while the caller waits for something
    /// else. Errors are reported on use.
    pub fn prefetch(&self) {
        if self.purpose.is_read_only() || self.kv.get().is_some() || !self.exist() {
            return;
        }
        if !self.is_shared()
            && self.refuse_second_registry().is_ok()
            && let Ok(kv) = LocalKv::open(&self.config.state_dir)
        {
            // Do not wait for the store's lock here; the first real use does.
            let kv = kv.lock_wait(Duration::ZERO);
            self.save_host_name();
            if kv.get(b"/").is_ok()
                && let Ok(kv) = self.verified(Box::new(kv.lock_wait(LOCK_WAIT)), true)
            {
                let _ = self.kv.set(kv);
            }
        }
        let _ = (self.store_id(), self.boot_id());
    }

    /// Refuses the embedded store if the host's records are in a shared one, unless it was asked for.
    pub fn refuse_second_registry(&self) -> Result<()> {
        if self.is_shared() || self.config.is_embedded {
            return Ok(());
        }
        refuse_if_shared(&self.config.state_dir)
    }

    /// Without the saved name, the host's name can be inferred only while there are records.
    fn save_host_name(&self) {
        if self.config.saves_host_name
            && let Err(error) = host_note::write(&self.config.state_dir, &self.config.host)
        {
            tracing::info!(%error, "the host's name cannot be saved");
        }
    }
}

/// The host name that an embedded store's records use, or else the kernel's; and whether it is certain
/// enough to be saved. The kernel's name may change, but records and link marks keep the first one.
pub fn host_name(state_dir: &Path) -> Result<(String, bool)> {
    if let Some(saved) = host_note::read(state_dir) {
        return Ok((saved, true));
    }
    let now = boot::host()?;
    if !state_dir.join(FILE_NAME).exists() {
        return Ok((now, true));
    }
    // Earlier releases did not save the name.
    let Ok(found) = host::names(&LocalKv::open_read_only(state_dir)) else {
        // The store may only be locked for now. A real error is reported when it is used.
        return Ok((now, false));
    };
    let mut found = found.into_iter();
    Ok(match (found.next(), found.next()) {
        (Some(only), None) => (only, true),
        _ => (now, true),
    })
}

/// Fails if the host has used a shared store since it last used the embedded one. Both registries would
/// have the same id, so each would take the other's links for its own orphans.
fn refuse_if_shared(state_dir: &Path) -> Result<()> {
    let Some((copy, members, host)) = copy::find(state_dir) else {
        return Ok(());
    };
    // `kv take-back` has brought the records of the host's own member back.
    let socket = std::path::absolute(own_member::socket(state_dir)).ok();
    let own = socket.and_then(|socket| KvUrl::socket(&socket));
    if own.is_some_and(|own| members.contains(&own.to_string())) {
        return Ok(());
    }
    let has = |kv: &LocalKv, prefix: Vec<u8>| {
        let found = kv.range(&RangeRequest::prefix(prefix).limit(1));
        found.is_ok_and(|found| !found.kvs.is_empty())
    };
    let embedded = LocalKv::open_read_only(state_dir);
    let written = |path: &Path| fs::metadata(path).and_then(|about| about.modified()).ok();
    let is_in_use = || {
        has(&embedded, keys::networks()) || host::names(&embedded).is_ok_and(|all| !all.is_empty())
    };
    let is_newer = written(&state_dir.join(FILE_NAME)) > written(copy.path());
    let only_visited = || !keys::of_host(&host).into_iter().any(|key| has(&copy, key));
    if (is_newer || only_visited()) && is_in_use() {
        return Ok(());
    }
    let members = members.join(",");
    Err(Error::usage(format!(
        "this host has its records in the shared store at {members}, which no setting names"
    ))
    .hint(format!(
        "name it for all commands, hooks and services: netpipe setup --kv {members}"
    ))
    .hint("or leave it for the host's own store: netpipe setup --kv embedded"))
}
