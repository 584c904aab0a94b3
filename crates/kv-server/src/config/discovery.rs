//! Lets the servers of a new cluster find each other without `--initial-cluster`.
//!
//! Each founder writes a registration such as `a=https://10.0.0.1:2380` to a store that already
//! runs, the *discovery store*. The oldest registrations are the founders, so all members arrive at
//! the same list (etcd 3.6: `v3discovery`). Without such a store, `--discovery-srv` reads DNS.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use tokio_stream::StreamExt as _;

use super::flag_parser::RawFlagValueParser;
use super::{MemberUrl, url};
use crate::node::identity::MemberBootstrapRecord;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_store::etcd::{
    EtcdConnection, EtcdKv, KvClientConfig, UserCredentials, new_channel_with_first_request, srv,
};
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::types::prefix_range_end;
use netpipe_store::{Kv as _, RangeRequest, RangeResponse, SortOrder, SortTarget};
use xxhash_rust::xxh3::xxh3_64;

type PeerUrlsByName = BTreeMap<String, Vec<MemberUrl>>;

pub fn cluster_key_prefix(token: &str) -> String {
    format!("/_etcd/registry/{token}")
}

pub fn cluster_size_key(token: &str) -> String {
    format!("{}/_config/size", cluster_key_prefix(token))
}

const MAX_TOKEN_LEN: usize = 64;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long a watch on the discovery store may be silent before it is reopened. A store member that
/// has no leader sends nothing, and reopening may reach a different member.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

struct DiscoveryStore {
    client_config: KvClientConfig,
    /// The name of the new cluster in the discovery store.
    token: String,
}

impl RawFlagValueParser<'_> {
    /// Returns the founding members, from the discovery store (after registering this member there)
    /// or from DNS.
    ///
    /// `name` and `own_urls` describe this member. Returns `None` if discovery is not configured,
    /// or this member has already been bootstrapped.
    pub(super) fn register_and_discover_members(
        &self,
        name: &str,
        own_urls: &[MemberUrl],
        data_dir: &Path,
    ) -> Result<Option<PeerUrlsByName>> {
        let domain = self.value_or_default("discovery-srv");
        let discovery_store = self.parse_discovery_flags()?;
        let is_configured = !domain.is_empty() || discovery_store.is_some();
        // A member that restarts already knows its cluster from its data directory.
        if !is_configured || MemberBootstrapRecord::read(data_dir)?.is_some() {
            return Ok(None);
        }

        // Port 0 lets the kernel choose a port later, which is too late to tell the other members.
        if own_urls.iter().any(|url| url.port == 0) {
            return Err(Error::usage("the other members must know this one's port")
                .with_hint("pass --advertise-peer"));
        }

        let members = match discovery_store {
            Some(store) => {
                ClusterDiscoveryClient::new(store)?.register_and_wait_for_members(name, own_urls)?
            }
            None => self.lookup_members_by_srv(domain, name, own_urls)?,
        };
        Ok(Some(members))
    }

    /// Parses `--discovery URLS/TOKEN`, or else `--discovery-endpoints` and `--discovery-token`.
    /// Returns `None` if the flags give neither URLs nor a token.
    fn parse_discovery_flags(&self) -> Result<Option<DiscoveryStore>> {
        // An empty `--discovery` means that the flag was not given. Otherwise the token follows the
        // last `/`. Without a `/`, the token is empty and is rejected below.
        let (urls, token) = match self.value_or_default("discovery") {
            "" => (
                self.value_or_default("discovery-endpoints"),
                self.value_or_default("discovery-token"),
            ),
            urls_and_token => urls_and_token.rsplit_once('/').unwrap_or((urls_and_token, "")),
        };
        if urls.is_empty() && token.is_empty() {
            return Ok(None);
        }

        if !is_valid_discovery_token(token) {
            return Err(Error::usage("--discovery has no token")
                .with_hint("`netpipe kv discovery new --size 3` prints the value to use"));
        }

        Ok(Some(DiscoveryStore {
            client_config: self.parse_discovery_client_config(urls)?,
            token: token.into(),
        }))
    }

    fn parse_discovery_client_config(&self, urls: &str) -> Result<KvClientConfig> {
        let mut client_config = KvClientConfig::parse_endpoints(urls)?;
        client_config.tls.ca = self.parse_path("discovery-cacert");
        client_config.tls.cert = self.parse_path("discovery-cert");
        client_config.tls.key = self.parse_path("discovery-key");
        if !self.value_or_default("discovery-user").is_empty() {
            client_config.user = Some(UserCredentials {
                name: self.value_or_default("discovery-user").into(),
                password: self.value_or_default("discovery-password").into(),
            });
        }

        Ok(client_config)
    }

    /// Returns the members in the SRV records of `domain`. This member is called `name`, and the
    /// others are named by their `HOST:PORT`. Fails if this member is not listed.
    fn lookup_members_by_srv(
        &self,
        domain: &str,
        name: &str,
        own_urls: &[MemberUrl],
    ) -> Result<PeerUrlsByName> {
        let srv_name = self.value_or_default("discovery-srv-name");
        let srv_urls = srv::lookup_service_urls(srv::PEER_SERVICE_NAME, srv_name, domain)?;

        let mut cluster = PeerUrlsByName::new();
        for srv_url in srv_urls {
            let url: MemberUrl = srv_url.parse()?;
            // DNS may list each member twice, with and without TLS. Keep only the scheme that this
            // member uses.
            if own_urls.iter().all(|own_url| own_url.tls != url.tls) {
                continue;
            }
            // An SRV record carries no member name, so this member recognises itself by its URL.
            let member_name =
                if own_urls.contains(&url) { name.to_owned() } else { url.authority() };
            cluster.entry(member_name).or_default().push(url);
        }

        if cluster.contains_key(name) {
            return Ok(cluster);
        }

        let urls: Vec<_> = cluster.values().flatten().map(ToString::to_string).collect();
        Err(Error::usage(format!(
            "the DNS has {} for {domain}, and not this member",
            urls.join(",")
        ))
        .with_hint("pass --advertise-peer with the URL that DNS lists for this host"))
    }
}

fn is_valid_discovery_token(token: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
    (1..=MAX_TOKEN_LEN).contains(&token.len()) && token.chars().all(is_allowed)
}

struct ClusterDiscoveryClient {
    client_config: KvClientConfig,
    kv: EtcdKv,
    token: String,
}

impl ClusterDiscoveryClient {
    fn new(store: DiscoveryStore) -> Result<Self> {
        Ok(Self {
            kv: EtcdKv::open(&store.client_config)?,
            client_config: store.client_config,
            token: store.token,
        })
    }

    /// Returns the number of founding members. Fails if the store has no positive number for this
    /// token.
    fn read_expected_cluster_size(&self) -> Result<usize> {
        let size = self.kv.get(cluster_size_key(&self.token).as_bytes())?;
        // The size is stored as decimal text. A value that is not a number counts as a missing key.
        let size = size.and_then(|kv| std::str::from_utf8(&kv.value).ok()?.trim().parse().ok());
        size.filter(|size| *size > 0).ok_or_else(|| {
            Error::not_found("there is no cluster of that --discovery token")
                .with_hint("create one with `netpipe kv discovery new --size 3`")
        })
    }

    fn register_and_wait_for_members(
        &self,
        name: &str,
        own_urls: &[MemberUrl],
    ) -> Result<PeerUrlsByName> {
        let size = self.read_expected_cluster_size()?;
        let prefix = format!("{}/members/", cluster_key_prefix(&self.token));
        let own_key = self.register(&prefix, name, own_urls)?;
        self.wait_for_founders(&prefix, &own_key, size)
    }

    /// Writes this member's name and URLs under `prefix`, unless they are already there. Returns
    /// the key of the registration. Fails if a different registration uses `name`.
    fn register(&self, prefix: &str, name: &str, own_urls: &[MemberUrl]) -> Result<String> {
        let registration =
            own_urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",");
        // The key ends in a hash of the registration, so a member that is restarted while waiting
        // finds its own earlier entry.
        let own_key = format!("{prefix}{:x}", xxh3_64(registration.as_bytes()));

        let registered = self.kv.range(&RangeRequest::for_prefix(prefix.to_owned()))?.kvs;
        let name_prefix = format!("{name}=");
        // A registration with this member's name under another key has different URLs, as when two
        // hosts were given the same `--name`.
        let is_name_taken = registered
            .iter()
            .any(|kv| kv.key != own_key.as_bytes() && kv.value.starts_with(name_prefix.as_bytes()));
        if is_name_taken {
            let text = format!("another member of the new cluster is called {name}");
            return Err(Error::conflict(text).with_hint("pass another --name to this member"));
        }

        let is_already_registered = registered.iter().any(|kv| kv.key == own_key.as_bytes());
        if !is_already_registered {
            self.kv.put(own_key.as_bytes(), registration.as_bytes())?;
        }
        Ok(own_key)
    }

    /// Waits until `size` members have registered under `prefix`, and returns the founders: the
    /// first `size`. Fails if this member, which registered as `own_key`, is not among them.
    #[allow(clippy::print_stderr)]
    fn wait_for_founders(
        &self,
        prefix: &str,
        own_key: &str,
        size: usize,
    ) -> Result<PeerUrlsByName> {
        loop {
            let response = self.list_registrations(prefix)?;
            let founders = &response.kvs[..size.min(response.kvs.len())];

            let is_founder = founders.iter().any(|kv| kv.key == own_key.as_bytes());
            // Enough other members registered earlier, so this member is one too many.
            if !is_founder {
                return Err(Error::conflict(format!("the cluster already has its {size} members"))
                    .with_hint("add this one with `netpipe kv member add` there"));
            }
            if founders.len() == size {
                return parse_registered_member_urls(founders.iter().map(|kv| kv.value.as_slice()));
            }

            eprintln!(
                "{} of {size} members have registered; waiting for the others",
                response.kvs.len()
            );
            self.wait_for_registration(prefix, response.revision)?;
        }
    }

    /// Returns the registrations under `prefix`, oldest first. Retries while the store is unreachable.
    #[allow(clippy::print_stderr)]
    fn list_registrations(&self, prefix: &str) -> Result<RangeResponse> {
        let request = RangeRequest::for_prefix(prefix.to_owned())
            .sorted_by(SortTarget::Create, SortOrder::Ascend);
        loop {
            match self.kv.range(&request).map_err(Error::from) {
                Err(error) if error.kind() == ErrorKind::Unreachable => {
                    eprintln!("{error}");
                    std::thread::sleep(RETRY_INTERVAL);
                }
                response => return response,
            }
        }
    }

    /// Waits until a member registers after `revision`, the store's revision at which the caller
    /// last read the list.
    ///
    /// Also returns `Ok` after a timeout or a connection error, so the caller has to read the list
    /// again to learn whether anything has changed.
    fn wait_for_registration(&self, prefix: &str, revision: i64) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .or_fail_with(|| "cannot start a runtime".into())?;

        runtime.block_on(async {
            let connection = self.client_config.connect().await;
            let outcome = match &connection {
                Ok(connection) => {
                    let watch = wait_for_change_under_key_prefix(connection, prefix, revision);
                    tokio::time::timeout(WATCH_IDLE_TIMEOUT, watch)
                        .await
                        .unwrap_or(WatchOutcome::Idle)
                }
                Err(_) => WatchOutcome::Failed,
            };
            // Pause after a failure, so that the caller's loop does not spin while watches keep
            // failing.
            if outcome == WatchOutcome::Failed {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        });
        Ok(())
    }
}

#[derive(PartialEq, Eq)]
enum WatchOutcome {
    Changed,
    Idle,
    /// The watch could not be opened, broke, or was cancelled.
    Failed,
}

async fn wait_for_change_under_key_prefix(
    connection: &EtcdConnection,
    prefix: &str,
    revision: i64,
) -> WatchOutcome {
    let create = pb::WatchCreateRequest {
        key: prefix.into(),
        range_end: prefix_range_end(prefix.as_bytes()),
        start_revision: revision + 1,
        ..pb::WatchCreateRequest::default()
    };
    let first_request = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    // A watch is a stream in both directions. `_sender` keeps the stream of requests open until
    // this function returns.
    let (_sender, requests) = new_channel_with_first_request(first_request);

    let Ok(responses) = connection.watch().watch(requests).await else {
        return WatchOutcome::Failed;
    };

    let mut responses = responses.into_inner();
    // A response without events, such as the confirmation that the watch exists, is not a change.
    while let Some(Ok(response)) = responses.next().await {
        if !response.events.is_empty() {
            return WatchOutcome::Changed;
        }
        if response.canceled {
            break;
        }
    }
    WatchOutcome::Failed
}

/// Parses the members' registrations, each of the form `NAME=URL[,NAME=URL]…`.
fn parse_registered_member_urls<'a>(
    registrations: impl Iterator<Item = &'a [u8]>,
) -> Result<PeerUrlsByName> {
    let mut cluster = PeerUrlsByName::new();
    for text in registrations {
        let text = std::str::from_utf8(text)
            .or_fail_with(|| "a member sent an invalid response".into())?;
        for part in text.split(',') {
            // A part without `=` yields an empty name and an empty URL.
            let (name, url) = part.split_once('=').unwrap_or_default();
            let tls_by_default = false;
            let urls = url::parse_url_list(url, tls_by_default)?;
            cluster.entry(name.into()).or_default().extend(urls);
        }
    }
    Ok(cluster)
}
