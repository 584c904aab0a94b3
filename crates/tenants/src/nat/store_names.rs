//! Resolves the store's names, and keeps the last answers for a boot or a flush without DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde::{Deserialize, Serialize};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_exec::dry_run;
use netpipe_store::MemberEndpointUrl;

/// The wait for all names. Callers hold locks, so this is shorter than the resolver's own timeout.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

type AddressesByUrl = BTreeMap<String, BTreeSet<SocketAddr>>;

#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct LastAnswers {
    addresses: AddressesByUrl,
    has_unresolved_name: bool,
}

impl LastAnswers {
    fn path(ctx: &Context) -> PathBuf {
        ctx.state_dir.join("store-names")
    }

    /// A damaged file counts as none, which closes more.
    fn read(ctx: &Context) -> Self {
        let bytes = fs::read(Self::path(ctx)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn write(&self, ctx: &Context) -> Result<()> {
        let path = Self::path(ctx);
        if self.addresses.is_empty() {
            return file::remove_if_exists(&path);
        }
        let bytes =
            serde_json::to_vec(self).or_fail_with(|| "cannot encode addresses".to_owned())?;
        file::write_atomically(&path, &bytes, FileMode::Private, Durability::Synced)
    }
}

/// Returns whether one of the store's names did not resolve at the last attempt.
pub fn has_unresolved_name(ctx: &Context) -> bool {
    LastAnswers::read(ctx).has_unresolved_name
}

/// Returns the addresses of `urls`. A name that does not resolve in time has those of its last answer.
pub(super) fn resolve_urls(ctx: &Context, urls: &[MemberEndpointUrl]) -> Vec<SocketAddr> {
    let (names, literals): (Vec<_>, Vec<_>) = urls.iter().partition(|url| url.needs_dns());
    let last = LastAnswers::read(ctx);
    let answers = resolve_names(&names);

    let mut current = LastAnswers::default();
    for url in names.iter().map(ToString::to_string) {
        let answer = answers.get(&url).filter(|answer| !answer.is_empty());
        current.has_unresolved_name |= answer.is_none();
        let addresses = answer.or_else(|| last.addresses.get(&url)).cloned();
        current.addresses.insert(url, addresses.unwrap_or_default());
    }
    // A full disk must not keep the store open.
    if current != last
        && !dry_run::is_enabled()
        && let Err(error) = current.write(ctx)
    {
        tracing::debug!("{error}");
    }

    let literals = literals
        .into_iter()
        .flat_map(MemberEndpointUrl::resolve_addresses);
    literals
        .chain(current.addresses.into_values().flatten())
        .collect()
}

fn resolve_names(urls: &[&MemberEndpointUrl]) -> AddressesByUrl {
    let (sender, answers) = mpsc::channel();
    for &url in urls {
        let (url, sender) = (url.clone(), sender.clone());
        let resolve = move || sender.send((url.to_string(), url.resolve_addresses()));
        // A thread that cannot start counts as a name that does not resolve.
        let _ = thread::Builder::new().spawn(resolve);
    }
    drop(sender);

    let mut addresses = AddressesByUrl::new();
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    while let Ok((url, answer)) =
        answers.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        addresses.entry(url).or_default().extend(answer);
    }
    addresses
}
