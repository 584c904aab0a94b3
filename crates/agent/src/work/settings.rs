//! Restarts the agent, in the same process, when the host's settings change.
//!
//! A write to a file does not have to be a change, so the agent compares a digest of the settings,
//! including the contents of the TLS files. New settings are tried out before the restart, so that
//! a half-finished edit does not stop an agent that works.

use std::fs;
use std::path::PathBuf;

use sha2::{Digest as _, Sha256};

use super::AgentSharedResources;
use crate::inbox::WorkKey;
use crate::queue::WorkOutcome;
use netpipe_base::{ErrorKind, Result};
use netpipe_context::agent::{AgentEvent, AgentEventKind};
use netpipe_context::records::ELECTION_TIMEOUT;
use netpipe_context::records::membership::{self, FabricFileName};
use netpipe_context::{HostGlobalOptions, ResolvedHostOptions, StoreAccessMode, settings_file};
use netpipe_host::setup;
use netpipe_reconcile::WatchKey;
use netpipe_sys::signal::Interrupt;

/// The options that the agent's settings were loaded from, and a digest of the result.
pub struct SettingsFingerprint {
    options: HostGlobalOptions,
    pub digest: Vec<u8>,
}

impl SettingsFingerprint {
    pub fn new(options: &HostGlobalOptions, settings: &ResolvedHostOptions) -> Self {
        let options = options.clone();
        let digest = hash_settings_and_tls_files(settings);
        Self { options, digest }
    }
}

fn tls_file_paths(settings: &ResolvedHostOptions) -> impl Iterator<Item = &PathBuf> {
    settings
        .remote
        .iter()
        .map(|remote| &remote.access.tls)
        .flat_map(|tls| [&tls.ca, &tls.cert, &tls.key])
        .flatten()
}

/// Computes a digest that changes when the settings, the store's password or the contents of a TLS
/// file change. An unreadable file counts as empty.
fn hash_settings_and_tls_files(settings: &ResolvedHostOptions) -> Vec<u8> {
    let settings = ResolvedHostOptions { cache: None, ..settings.clone() };
    // The `Debug` output of the credentials omits the password, so the password is hashed
    // separately.
    let password = settings.remote.as_ref().and_then(|remote| remote.password());

    let mut digest = Sha256::new_with_prefix(format!("{settings:?} {password:?}"));
    for path in tls_file_paths(&settings) {
        digest.update(fs::read(path).unwrap_or_default());
    }
    digest.finalize().to_vec()
}

/// Has the settings checked again when the settings file at `path`, the store's credentials or the
/// fabric's membership files change.
fn watch_settings_files(shared: &AgentSharedResources, path: PathBuf) {
    // Subscribe to the fabric directory first, so that it cannot appear unnoticed while its files
    // are being looked up. `fabric leave` deletes the directory, which ends the watches in it, and
    // `fabric join` creates a new one.
    let directory = membership::fabric_dir_path(&shared.settings.state_dir);
    shared.subscribe_key_to_topics(WorkKey::Settings, vec![WatchKey::File(directory.clone())]);

    let mut files = vec![path, directory];
    let fabric_files = [
        FabricFileName::Membership,
        FabricFileName::Certificate,
        FabricFileName::EtcdCa,
        FabricFileName::EtcdCertificate,
        FabricFileName::EtcdKey,
        FabricFileName::EtcdPassword,
    ];
    files.extend(fabric_files.map(|file| file.path(&shared.settings.state_dir)));
    let options = &shared.initial_fingerprint.options;
    if let Ok(HostGlobalOptions { remote, .. }) = options.with_settings_file_defaults() {
        let credential_files =
            [remote.kv_cacert, remote.kv_cert, remote.kv_key, remote.kv_password_file];
        files.extend(credential_files.into_iter().flatten());
    }

    // A watched file may be a symbolic link whose target is rewritten while the link stays the
    // same, so the targets are watched too.
    let targets: Vec<_> = files.iter().filter_map(|file| file.canonicalize().ok()).collect();
    let topics = files.into_iter().chain(targets).map(WatchKey::File);
    shared.subscribe_key_to_topics(WorkKey::Settings, topics.collect());
}

/// Restarts the agent if its settings have changed. Unusable new settings are reported as a
/// problem, and the agent keeps running with the old ones.
pub(super) fn restart_agent_if_changed(shared: &AgentSharedResources) -> Result<WorkOutcome> {
    let options = &shared.initial_fingerprint.options;
    let root = settings_file::resolve_setup_root(options.custom_state_dir());

    watch_settings_files(shared, root.join(settings_file::SETTINGS_FILE));

    let settings = options.load_settings()?;
    let ctx = settings.build_context(StoreAccessMode::Read, Interrupt::default())?;
    if hash_settings_and_tls_files(&settings) == shared.initial_fingerprint.digest {
        setup::ensure_settings_file_and_cdi_symlink(&ctx, options)?;
        return Ok(WorkOutcome::Done);
    }

    ctx.records.check_embedded_store_allowed()?;
    // Test the new settings first, because a new certificate may still lack its key. An unreachable
    // store does not make them invalid, and nothing may keep an unencrypted transport in use.
    let transport_of = |settings: &ResolvedHostOptions| {
        let membership = settings.membership.as_ref();
        membership.map(|membership| membership.fabric.transport)
    };
    let transports = transport_of(&settings).zip(transport_of(&shared.settings));
    if transports.is_none_or(|(new, old)| new == old)
        && let Some(remote) = &settings.remote
        && let Err(error) = remote.connect(&ctx.host, Some(ELECTION_TIMEOUT))
        && error.kind() != ErrorKind::Unreachable
    {
        return Err(error);
    }

    let mut event =
        AgentEvent::new(AgentEventKind::Warning, "the settings have changed: restarting");
    event.state = Some("restarting".into());
    shared.reporter.emit_event(&event);
    shared.inbox.request_shutdown(Ok(()));
    Ok(WorkOutcome::Done)
}
