//! Follows the host's settings and the files that they name. Everything in the agent depends on them,
//! so after a change it ends, and starts again in the same process.

use std::fs;
use std::path::PathBuf;

use sha2::{Digest as _, Sha256};

use super::Work;
use crate::inbox::Key;
use crate::queue::Outcome;
use netpipe_base::{Kind, Result};
use netpipe_context::agent::{Event, What};
use netpipe_context::records::ELECTION_TIMEOUT;
use netpipe_context::records::membership::{self, File};
use netpipe_context::{HostOptions, Purpose, Settings, settings_file};
use netpipe_host::setup;
use netpipe_reconcile::Topic;
use netpipe_sys::signal::Interrupt;

/// What the agent's settings were made of.
pub struct Origin {
    options: HostOptions,
    pub digest: Vec<u8>,
}

impl Origin {
    pub fn new(options: &HostOptions, settings: &Settings) -> Self {
        let (options, digest) = (options.clone(), digest(settings));
        Self { options, digest }
    }
}

fn certificates(settings: &Settings) -> impl Iterator<Item = &PathBuf> {
    let all = settings.remote.iter().map(|remote| &remote.access.tls);
    all.flat_map(|tls| [&tls.ca, &tls.cert, &tls.key]).flatten()
}

fn digest(settings: &Settings) -> Vec<u8> {
    let settings = Settings {
        cache: None,
        ..settings.clone()
    };
    let password = settings
        .remote
        .as_ref()
        .and_then(|remote| remote.password());
    let mut digest = Sha256::new_with_prefix(format!("{settings:?} {password:?}"));
    certificates(&settings).for_each(|path| digest.update(fs::read(path).unwrap_or_default()));
    digest.finalize().to_vec()
}

/// Settings that cannot be used are a problem, and the agent goes on with those that it has.
pub(super) fn follow(work: &Work) -> Result<Outcome> {
    let options = &work.origin.options;
    let root = settings_file::root(options.own_directory());
    // `fabric leave` deletes this directory, which ends the watches in it, and `fabric join` makes a new one.
    // It is subscribed to first, so that it cannot appear unnoticed while the files in it are looked for.
    let directory = membership::directory(&work.settings.state_dir);
    work.subscribe(Key::Settings, vec![Topic::File(directory.clone())]);
    let mut files = vec![root.join(settings_file::PATH), directory];
    let of_fabric = [File::Membership, File::Certificate];
    files.extend(of_fabric.map(|file| file.path(&work.settings.state_dir)));
    if let Ok(HostOptions { remote, .. }) = options.completed() {
        let named = [
            remote.kv_cacert,
            remote.kv_cert,
            remote.kv_key,
            remote.kv_password_file,
        ];
        files.extend(named.into_iter().flatten());
    }
    let targets: Vec<_> = files
        .iter()
        .filter_map(|it| it.canonicalize().ok())
        .collect();
    let topics = files.into_iter().chain(targets).map(Topic::File);
    work.subscribe(Key::Settings, topics.collect());
    let settings = options.settings()?;
    let ctx = settings.context(Purpose::Read, Interrupt::default())?;
    if digest(&settings) == work.origin.digest {
        return setup::adopt(&ctx, options).map(|()| Outcome::Done);
    }
    ctx.records.refuse_second_registry()?;
    // A new certificate may still lack its key. A store that is away is no mistake of the settings.
    if let Some(remote) = &settings.remote
        && let Err(error) = remote.open(&ctx.host, Some(ELECTION_TIMEOUT))
        && error.kind() != Kind::Unreachable
    {
        return Err(error);
    }
    let mut event = Event::new(What::Warning, "the settings have changed: starting again");
    event.state = Some("restarting".into());
    work.reporter.report(&event);
    work.inbox.stop(Ok(()));
    Ok(Outcome::Done)
}
