//! Discovers a new cluster's founding members as an alternative to `--initial-cluster`: through
//! keys in another store, the discovery store (etcd 3.6: `v3discovery`), or through DNS SRV
//! records.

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
use netpipe_store::{KeyValue, Kv as _, RangeRequest, SortOrder, SortTarget};
use xxhash_rust::xxh3::xxh3_64;

type PeerUrlsByName = BTreeMap<String, Vec<MemberUrl>>;

/// Returns the key prefix under which the members of the cluster `token` register.
pub fn cluster_key_prefix(token: &str) -> String {
    format!("/_etcd/registry/{token}")
}

/// Returns the key that holds the number of founding members of the cluster `token`.
pub fn cluster_size_key(token: &str) -> String {
    format!("{}/_config/size", cluster_key_prefix(token))
}

const MAX_TOKEN_LEN: usize = 64;

/// The delay before retrying when the discovery store is unreachable.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long a watch on the discovery store may be silent before it is reopened. A store member that
/// has no leader sends nothing, and reopening may reach a different member.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

impl RawFlagValueParser<'_> {
    /// Returns the founding members, from the discovery store (after registering this member there)
    /// or from DNS. Returns `None` if discovery is not configured, or this member has already been
    /// bootstrapped.
    pub(super) fn register_and_discover_members(
        &self,
        name: &str,
        own_urls: &[MemberUrl],
        data_dir: &Path,
    ) -> Result<Option<PeerUrlsByName>> {
        let domain = self.value_or_default("discovery-srv");
        let discovery_store = self.parse_discovery_flags()?;
        let is_configured = !domain.is_empty() || discovery_store.is_some();
        if !is_configured || MemberBootstrapRecord::read(data_dir)?.is_some() {
            return Ok(None);
        }

        if own_urls.iter().any(|url| url.port == 0) {
            return Err(Error::usage("the other members must know this one's port")
                .with_hint("pass --advertise-peer"));
        }

        match discovery_store {
            Some((client_config, token)) => ClusterDiscoveryClient::new(client_config, &token)?
                .register_and_wait_for_members(name, own_urls)
                .map(Some),
            None => self.lookup_members_by_srv(domain, name, own_urls).map(Some),
        }
    }

    /// Parses the discovery flags into a client configuration for the discovery store, and the
    /// discovery token. Returns `None` if the flags give neither URLs nor a token.
    fn parse_discovery_flags(&self) -> Result<Option<(KvClientConfig, String)>> {
        let (urls, token) = match self.value_or_default("discovery") {
            "" => (
                self.value_or_default("discovery-endpoints"),
                self.value_or_default("discovery-token"),
            ),
            url => url.rsplit_once('/').unwrap_or((url, "")),
        };
        if urls.is_empty() && token.is_empty() {
            return Ok(None);
        }

        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
        if token.is_empty() || token.len() > MAX_TOKEN_LEN || !token.chars().all(is_allowed) {
            return Err(Error::usage("--discovery has no token")
                .with_hint("`netpipe kv discovery new --size 3` prints the value to use"));
        }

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

        Ok(Some((client_config, token.into())))
    }

    /// Returns the members in the SRV records of `domain`. This member is called `name`, and the
    /// others are named by their `HOST:PORT`. Fails if this member is not listed.
    fn lookup_members_by_srv(
        &self,
        domain: &str,
        name: &str,
        own_urls: &[MemberUrl],
    ) -> Result<PeerUrlsByName> {
        let mut cluster = PeerUrlsByName::new();
        for srv_url in srv::lookup_service_urls(
            srv::PEER_SERVICE_NAME,
            self.value_or_default("discovery-srv-name"),
            domain,
        )? {
            let url: MemberUrl = srv_url.parse()?;
            // DNS may list each member twice, with and without TLS. Keep only the scheme that this
            // member uses.
            if own_urls.iter().all(|own_url| own_url.tls != url.tls) {
                continue;
            }
            let name = if own_urls.contains(&url) {
                name.to_owned()
            } else {
                url.authority()
            };
            cluster.entry(name).or_default().push(url);
        }

        if cluster.contains_key(name) {
            return Ok(cluster);
        }

        let urls: Vec<_> = cluster
            .values()
            .flatten()
            .map(ToString::to_string)
            .collect();
        Err(Error::usage(format!(
            "the DNS has {} for {domain}, and not this member",
            urls.join(",")
        ))
        .with_hint("pass --advertise-peer with the URL that DNS lists for this host"))
    }
}

/// A client for one cluster's keys in the discovery store.
struct ClusterDiscoveryClient {
    client_config: KvClientConfig,
    kv: EtcdKv,
    token: String,
}

impl ClusterDiscoveryClient {
    fn new(client_config: KvClientConfig, token: &str) -> Result<Self> {
        Ok(Self {
            kv: EtcdKv::open(&client_config)?,
            client_config,
            token: token.into(),
        })
    }

    fn read_cluster_size(&self) -> Result<usize> {
        let size = self.kv.get(cluster_size_key(&self.token).as_bytes())?;
        let size = size.and_then(|kv| std::str::from_utf8(&kv.value).ok()?.trim().parse().ok());
        size.filter(|size| *size > 0).ok_or_else(|| {
            Error::not_found("there is no cluster of that --discovery token")
                .with_hint("create one with `netpipe kv discovery new --size 3`")
        })
    }

    /// Registers this member in the discovery store, and waits until all founding members have
    /// registered.
    fn register_and_wait_for_members(
        &self,
        name: &str,
        own_urls: &[MemberUrl],
    ) -> Result<PeerUrlsByName> {
        let size = self.read_cluster_size()?;
        let prefix = format!("{}/members/", cluster_key_prefix(&self.token));
        let key = self.register(&prefix, name, own_urls)?;
        self.wait_for_founders(&prefix, &key, size)
    }

    /// Writes this member's name and URLs under `prefix`, unless they are already there. Returns
    /// the key of the registration. Fails if a different registration uses `name`.
    fn register(&self, prefix: &str, name: &str, own_urls: &[MemberUrl]) -> Result<String> {
        let registration = own_urls
            .iter()
            .map(|url| format!("{name}={url}"))
            .collect::<Vec<_>>()
            .join(",");
        let key = format!("{prefix}{:x}", xxh3_64(registration.as_bytes()));

        let registered = self
            .kv
            .range(&RangeRequest::for_prefix(prefix.to_owned()))?
            .kvs;
        let name_prefix = format!("{name}=");
        let is_other_member = |kv: &KeyValue| kv.key != key.as_bytes();
        let is_name_taken = registered
            .iter()
            .any(|kv| is_other_member(kv) && kv.value.starts_with(name_prefix.as_bytes()));
        if is_name_taken {
            let text = format!("another member of the new cluster is called {name}");
            return Err(Error::conflict(text).with_hint("pass another --name to this member"));
        }

        if registered.iter().all(is_other_member) {
            self.kv.put(key.as_bytes(), registration.as_bytes())?;
        }
        Ok(key)
    }

    /// Waits until `size` members have registered under `prefix`, and returns them. Fails if this
    /// member, which registered as `key`, is not among them.
    #[allow(clippy::print_stderr)]
    fn wait_for_founders(&self, prefix: &str, key: &str, size: usize) -> Result<PeerUrlsByName> {
        let list_members = RangeRequest::for_prefix(prefix.to_owned())
            .sorted_by(SortTarget::Create, SortOrder::Ascend);
        loop {
            let response = match self.kv.range(&list_members).map_err(Error::from) {
                Err(error) if error.kind() == ErrorKind::Unreachable => {
                    eprintln!("{error}");
                    std::thread::sleep(RETRY_INTERVAL);
                    continue;
                }
                response => response?,
            };

            // Only the first `size` members that register become founding members.
            let position = response.kvs.iter().position(|kv| kv.key == key.as_bytes());
            if position.is_none_or(|position| position >= size) {
                return Err(
                    Error::conflict(format!("the cluster already has its {size} members"))
                        .with_hint("add this one with `netpipe kv member add` there"),
                );
            }
            if response.kvs.len() >= size {
                let founders = response.kvs.iter().take(size);
                return parse_registered_member_urls(founders.map(|kv| kv.value.as_slice()));
            }

            eprintln!(
                "{} of {size} members have registered; waiting for the others",
                response.kvs.len()
            );
            self.wait_for_registration(prefix, response.revision)?;
        }
    }

    /// Waits until a member registers after `revision`. May also return after a timeout or a
    /// connection error.
    fn wait_for_registration(&self, prefix: &str, revision: i64) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .or_fail_with(|| "cannot start a runtime".into())?;

        runtime.block_on(async {
            let connection = self.client_config.connect().await;
            let watch_failed = match &connection {
                Ok(connection) => {
                    let event = wait_for_prefix_event(connection, prefix, revision);
                    let result = tokio::time::timeout(WATCH_IDLE_TIMEOUT, event).await;
                    result.is_ok_and(|got_event| !got_event)
                }
                Err(_) => true,
            };
            if watch_failed {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        });
        Ok(())
    }
}

/// Waits for a change under `prefix` after `revision`. Returns false if the watch fails or is
/// cancelled first.
async fn wait_for_prefix_event(connection: &EtcdConnection, prefix: &str, revision: i64) -> bool {
    let create = pb::WatchCreateRequest {
        key: prefix.into(),
        range_end: prefix_range_end(prefix.as_bytes()),
        start_revision: revision + 1,
        ..pb::WatchCreateRequest::default()
    };
    let create = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    let (_sender, requests) = new_channel_with_first_request(create);

    let Ok(responses) = connection.watch().watch(requests).await else {
        return false;
    };

    let mut responses = responses.into_inner();
    while let Some(Ok(response)) = responses.next().await {
        if !response.events.is_empty() {
            return true;
        }
        if response.canceled {
            break;
        }
    }
    false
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
            let (name, url) = part.split_once('=').unwrap_or_default();
            // `false`: a URL without a scheme means `http://`.
            let urls = url::parse_url_list(url, false)?;
            cluster.entry(name.into()).or_default().extend(urls);
        }
    }
    Ok(cluster)
}
