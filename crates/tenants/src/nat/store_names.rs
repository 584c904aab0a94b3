//! Finds the store's other members and resolves its names. Keeps the last answers for a boot or a
//! flush at which the store or the DNS is down.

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
use netpipe_store::{Kv, MemberEndpointUrl};

/// The wait for all names. Callers hold locks, so this is shorter than the resolver's own timeout.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

type AddressesByUrl = BTreeMap<String, BTreeSet<SocketAddr>>;

#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct LastAnswers {
    addresses: AddressesByUrl,
    has_unresolved_name: bool,
    #[serde(default)]
    members: OtherMembers,
}

/// The URLs of the members that the settings do not name.
#[derive(Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct OtherMembers {
    /// The URLs in the settings, which identify the store.
    configured: BTreeSet<String>,
    urls: BTreeSet<String>,
}

impl OtherMembers {
    fn find(ctx: &Context, configured: &[MemberEndpointUrl], last: &Self) -> Self {
        let configured = BTreeSet::from_iter(configured.iter().map(ToString::to_string));
        if configured.is_empty() {
            return Self::default();
        }
        let Some(listed) = ctx.records.kv().ok().and_then(Kv::list_member_urls) else {
            let is_same_store = !last.configured.is_disjoint(&configured);
            return if is_same_store { last.clone() } else { Self::default() };
        };

        let urls = listed.iter().filter_map(|url| url.parse::<MemberEndpointUrl>().ok());
        let mut urls = BTreeSet::from_iter(urls.map(|url| url.to_string()));
        urls.retain(|url| !configured.contains(url));
        Self { configured, urls }
    }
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
        if self.addresses.is_empty() && self.members.urls.is_empty() {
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

/// Returns the addresses of `urls`, and of the store's other members. A name that does not resolve in
/// time has those of its last answer.
pub(super) fn resolve_urls(ctx: &Context, urls: &[MemberEndpointUrl]) -> Vec<SocketAddr> {
    let last = LastAnswers::read(ctx);
    let mut current = LastAnswers {
        members: OtherMembers::find(ctx, urls, &last.members),
        ..LastAnswers::default()
    };
    let members = Vec::from_iter(current.members.urls.iter().filter_map(|url| url.parse().ok()));
    let all_urls = || urls.iter().chain(&members);
    let answers = resolve_names(&Vec::from_iter(all_urls().filter(|url| url.needs_dns())));

    let mut found = Vec::new();
    for url in all_urls() {
        let is_configured = urls.contains(url);
        let mut addresses = if url.needs_dns() {
            let url = url.to_string();
            let answer = answers.get(&url).filter(|answer| !answer.is_empty());
            // A member may have a name that only its peers can resolve.
            current.has_unresolved_name |= answer.is_none() && is_configured;
            let addresses = answer.or_else(|| last.addresses.get(&url)).cloned();
            let addresses = addresses.unwrap_or_default();
            current.addresses.insert(url, addresses.clone());
            Vec::from_iter(addresses)
        } else {
            url.resolve_addresses()
        };
        // A member's `localhost` is its own machine.
        let is_remote =
            |address: &SocketAddr| !address.ip().is_loopback() && !address.ip().is_unspecified();
        addresses.retain(|address| is_configured || is_remote(address));
        found.extend(addresses);
    }
    // A full disk must not keep the store open.
    if current != last
        && !dry_run::is_enabled()
        && let Err(error) = current.write(ctx)
    {
        tracing::debug!("{error}");
    }
    found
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
