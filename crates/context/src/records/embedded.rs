//! Opens the embedded store, and finds the name that the host has in it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::{RecordStore, local_copy};
use netpipe_base::{Error, Result};
use netpipe_registry::{host, keys};
use netpipe_store::local::{DEFAULT_LOCK_TIMEOUT, STORE_FILE_NAME};
use netpipe_store::{Kv, LocalKv, MemberEndpointUrl, RangeRequest, local_member};
use netpipe_sys::{boot, saved_hostname};

impl RecordStore {
    pub(super) fn open_embedded(&self) -> Result<Box<dyn Kv>> {
        self.check_embedded_store_allowed()?;
        let state_dir = &self.config.state_dir;
        if self.purpose.is_read_only() {
            return self
                .recover_and_wrap_store(Box::new(LocalKv::open_read_only(state_dir)), false);
        }
        let kv = LocalKv::open(state_dir)?;
        self.save_host_name();
        self.recover_and_wrap_store(Box::new(kv), true)
    }

    /// Whether there is a store to read, without creating one.
    pub fn store_exists(&self) -> bool {
        self.is_shared() || self.config.state_dir.join(STORE_FILE_NAME).exists()
    }

    /// Opens an existing embedded store ahead of its first use, while the caller waits for something
    /// else. Errors are reported on use.
    pub fn preopen_embedded_store(&self) {
        if self.purpose.is_read_only() || self.kv.get().is_some() || !self.store_exists() {
            return;
        }
        if !self.is_shared()
            && self.check_embedded_store_allowed().is_ok()
            && let Ok(kv) = LocalKv::open(&self.config.state_dir)
        {
            // Do not wait for the store's lock here; the first real use does.
            let kv = kv.with_lock_timeout(Duration::ZERO);
            self.save_host_name();
            if kv.get(b"/").is_ok()
                && let Ok(kv) = self.recover_and_wrap_store(
                    Box::new(kv.with_lock_timeout(DEFAULT_LOCK_TIMEOUT)),
                    true,
                )
            {
                let _ = self.kv.set(kv);
            }
        }
        let _ = (self.store_id(), self.boot_id());
    }

    /// Refuses the embedded store if the host's records are in a shared one, unless it was asked for.
    pub fn check_embedded_store_allowed(&self) -> Result<()> {
        if self.is_shared() || self.config.is_embedded {
            return Ok(());
        }
        reject_if_host_uses_shared_store(&self.config.state_dir)
    }

    /// Without the saved name, the host's name can be inferred only while there are records.
    fn save_host_name(&self) {
        if self.config.saves_host_name
            && let Err(error) =
                saved_hostname::write_if_absent(&self.config.state_dir, &self.config.host)
        {
            tracing::info!(%error, "the host's name cannot be saved");
        }
    }
}

/// The host name that an embedded store's records use, or else the kernel's; and whether it is certain
/// enough to be saved. The kernel's name may change, but records and link marks keep the first one.
pub fn resolve_host_name(state_dir: &Path) -> Result<(String, bool)> {
    if let Some(saved) = saved_hostname::read(state_dir) {
        return Ok((saved, true));
    }
    let now = boot::read_hostname()?;
    if !state_dir.join(STORE_FILE_NAME).exists() {
        return Ok((now, true));
    }
    // Earlier releases did not save the name.
    let Ok(found) = host::list_host_names(&LocalKv::open_read_only(state_dir)) else {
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
fn reject_if_host_uses_shared_store(state_dir: &Path) -> Result<()> {
    let Some((copy, members, host)) = local_copy::open_if_present(state_dir) else {
        return Ok(());
    };
    // `kv take-back` has brought the records of the host's own member back.
    let socket = std::path::absolute(local_member::host_store_socket_path(state_dir)).ok();
    let own = socket.and_then(|socket| MemberEndpointUrl::from_socket_path(&socket));
    if own.is_some_and(|own| members.contains(&own.to_string())) {
        return Ok(());
    }
    let has = |kv: &LocalKv, prefix: Vec<u8>| {
        let found = kv.range(&RangeRequest::for_prefix(prefix).with_limit(1));
        found.is_ok_and(|found| !found.kvs.is_empty())
    };
    let embedded = LocalKv::open_read_only(state_dir);
    let written = |path: &Path| fs::metadata(path).and_then(|about| about.modified()).ok();
    let is_in_use = || {
        has(&embedded, keys::networks_prefix())
            || host::list_host_names(&embedded).is_ok_and(|all| !all.is_empty())
    };
    let is_newer = written(&state_dir.join(STORE_FILE_NAME)) > written(copy.path());
    let only_visited = || {
        !keys::host_record_prefixes(&host)
            .into_iter()
            .any(|key| has(&copy, key))
    };
    if (is_newer || only_visited()) && is_in_use() {
        return Ok(());
    }
    let members = members.join(",");
    Err(Error::usage(format!(
        "this host has its records in the shared store at {members}, which no setting names"
    ))
    .with_hint(format!(
        "name it for all commands, hooks and services: netpipe setup --kv {members}"
    ))
    .with_hint("or leave it for the host's own store: netpipe setup --kv embedded"))
}
