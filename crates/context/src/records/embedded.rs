//! Opens the embedded store, and determines the host's name in it.
//!
//! If a host that uses a shared store forgot `--kv` once, netpipe would find an empty database, and
//! take all of its own links for orphans. The local copy gives that mistake away, and the command
//! is refused. Records are filed under the host's name, so the name is saved on first use.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::tracked_store::StoreOpenMode;
use super::{RecordStore, local_copy};
use netpipe_base::{Error, Result, command};
use netpipe_registry::{host, keys};
use netpipe_store::local::{DEFAULT_LOCK_TIMEOUT, STORE_FILE_NAME};
use netpipe_store::{Kv, LocalKv, MemberEndpointUrl, RangeRequest, local_member};
use netpipe_sys::{boot, saved_hostname};

impl RecordStore {
    pub(super) fn open_embedded(&self) -> Result<Box<dyn Kv>> {
        self.check_embedded_store_allowed()?;
        let state_dir = &self.config.state_dir;
        if self.access_mode.is_read_only() {
            return self.republish_lost_writes_and_track_store(
                Box::new(LocalKv::open_read_only(state_dir)),
                StoreOpenMode::ReadOnly,
            );
        }

        let kv = LocalKv::open(state_dir)?;
        self.save_host_name();
        self.republish_lost_writes_and_track_store(Box::new(kv), StoreOpenMode::ReadWrite)
    }

    /// Returns whether a shared store is configured or the embedded store exists, without creating
    /// one.
    pub fn store_exists(&self) -> bool {
        self.is_shared() || self.config.state_dir.join(STORE_FILE_NAME).exists()
    }

    /// Opens an existing embedded store ahead of its first use, while the caller waits for
    /// something else. With a shared store, only reads the store ID and the boot ID. Errors are
    /// reported on use.
    pub fn preopen_embedded_store(&self) {
        let is_already_open = self.kv.get().is_some();
        if self.access_mode.is_read_only() || is_already_open || !self.store_exists() {
            return;
        }

        if !self.is_shared()
            && let Some(kv) = self.try_open_embedded_without_waiting()
        {
            let _ = self.kv.set(kv);
        }

        let _ = self.store_id();
        let _ = self.boot_id();
    }

    /// Returns `None` after any error, or if another process holds the store's lock.
    fn try_open_embedded_without_waiting(&self) -> Option<Box<dyn Kv>> {
        self.check_embedded_store_allowed().ok()?;
        let kv = LocalKv::open(&self.config.state_dir).ok()?.with_lock_timeout(Duration::ZERO);
        self.save_host_name();

        // This read fails at once if the store is locked. Later accesses wait as usual.
        kv.get(b"/").ok()?;
        let kv = kv.with_lock_timeout(DEFAULT_LOCK_TIMEOUT);
        let kv = self
            .republish_lost_writes_and_track_store(Box::new(kv), StoreOpenMode::ReadWrite)
            .ok()?;
        self.run_pending_migration(&*kv).ok()?;
        Some(kv)
    }

    /// Fails if the embedded store would be used although the host's records are in a shared store,
    /// unless the embedded store was requested explicitly.
    pub fn check_embedded_store_allowed(&self) -> Result<()> {
        if self.is_shared() || self.config.is_embedded {
            return Ok(());
        }
        reject_unconfigured_shared_store(&self.config.state_dir)
    }

    /// Saves the host's name in the state directory. An unsaved name can be inferred only while the
    /// store has records of the host.
    fn save_host_name(&self) {
        if self.config.saves_host_name
            && let Err(error) =
                saved_hostname::write_if_absent(&self.config.state_dir, &self.config.host)
        {
            tracing::info!(%error, "the host's name cannot be saved");
        }
    }
}

/// Returns the host name that the embedded store's records use, or else the kernel's host name.
/// Also returns whether the name is certain enough to be saved. The kernel's name may change, but
/// the records, and the labels on netpipe's kernel objects, keep the first name.
pub fn determine_own_host_name(state_dir: &Path) -> Result<(String, bool)> {
    const SAVE: bool = true;
    const DO_NOT_SAVE: bool = false;

    if let Some(saved) = saved_hostname::read(state_dir) {
        return Ok((saved, SAVE));
    }

    let kernel_name = boot::read_hostname()?;
    if !state_dir.join(STORE_FILE_NAME).exists() {
        return Ok((kernel_name, SAVE));
    }

    // The saved name is lost, but the records still have it.
    let Ok(recorded_names) = host::list_host_names(&LocalKv::open_read_only(state_dir)) else {
        // The store may only be locked temporarily. A real error is reported when the store is
        // used.
        return Ok((kernel_name, DO_NOT_SAVE));
    };
    let name = match &Vec::from_iter(recorded_names)[..] {
        [only_name] => only_name.clone(),
        _ => kernel_name,
    };
    Ok((name, SAVE))
}

/// Fails if the host has used a shared store since it last used the embedded store. Both stores
/// would have the same ID, so each would treat the other's links as its own orphans.
fn reject_unconfigured_shared_store(state_dir: &Path) -> Result<()> {
    let Some((copy, members, host)) = local_copy::open_if_present(state_dir) else {
        return Ok(());
    };

    // Allow the embedded store if the shared store was this host's own `kv serve` server:
    // `kv take-back` has then moved the records back.
    let socket = std::path::absolute(local_member::host_store_socket_path(state_dir)).ok();
    let local_member_url = socket.and_then(|socket| MemberEndpointUrl::from_socket_path(&socket));
    if local_member_url.is_some_and(|url| members.contains(&url.to_string())) {
        return Ok(());
    }

    if has_returned_to_embedded_store(state_dir, &copy, &host) {
        return Ok(());
    }

    let members = members.join(",");
    Err(Error::usage(format!(
        "this host's records are in the shared store at {members}, which is not configured"
    ))
    .with_hint(format!(
        "configure it for all commands, hooks and services: {}",
        command!("netpipe setup --kv", members)
    ))
    .with_hint(
        "or switch to the host's embedded store, which gets these records only if you run that \
         command first: netpipe setup --kv embedded",
    ))
}

/// Returns whether the embedded store has records and supersedes `copy`, the local copy of a shared
/// store. It does if it was written later, or if the copy has no records of `host`.
fn has_returned_to_embedded_store(state_dir: &Path, copy: &LocalKv, host: &str) -> bool {
    let has_keys = |kv: &LocalKv, prefix: Vec<u8>| {
        let response = kv.range(&RangeRequest::for_prefix(prefix).with_limit(1));
        response.is_ok_and(|response| !response.kvs.is_empty())
    };
    let modified_at = |path: &Path| fs::metadata(path).ok()?.modified().ok();
    let embedded = LocalKv::open_read_only(state_dir);

    let is_newer = modified_at(&state_dir.join(STORE_FILE_NAME)) > modified_at(copy.path());
    let copy_has_host_records =
        || keys::host_record_prefixes(host).into_iter().any(|prefix| has_keys(copy, prefix));
    let embedded_has_records = || {
        has_keys(&embedded, keys::networks_prefix())
            || host::list_host_names(&embedded).is_ok_and(|hosts| !hosts.is_empty())
    };

    let supersedes_copy = is_newer || !copy_has_host_records();
    supersedes_copy && embedded_has_records()
}
