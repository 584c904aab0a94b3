//! The first members of a cluster where nobody names them: they find each other by the keys of another
//! store (etcd 3.6: `v3discovery`), or are in the DNS.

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

/// The key below which a cluster's members are, by its token.
pub fn cluster_key_prefix(token: &str) -> String {
    format!("/_etcd/registry/{token}")
}

/// The key that says how many members begin a cluster.
pub fn cluster_size_key(token: &str) -> String {
    format!("{}/_config/size", cluster_key_prefix(token))
}

/// The pause after which the others are looked for again when the store was away.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// After how long without a word another member of the store is asked: one without a leader says nothing.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

impl RawFlagValueParser<'_> {
    /// The first members, if they are to be found; none once this one has begun.
    pub(super) fn register_and_discover_members(
        &self,
        name: &str,
        own: &[MemberUrl],
        data: &Path,
    ) -> Result<Option<PeerUrlsByName>> {
        let domain = self.value_or_default("discovery-srv");
        let at = self.parse_discovery_flags()?;
        if domain.is_empty() && at.is_none() || MemberBootstrapRecord::read(data)?.is_some() {
            return Ok(None);
        }
        if own.iter().any(|url| url.port == 0) {
            return Err(Error::usage("the other members must know this one's port")
                .with_hint("pass --advertise-peer"));
        }
        match at {
            Some((access, token)) => ClusterDiscoveryClient::new(access, &token)?
                .register_and_wait_for_members(name, own)
                .map(Some),
            None => self.lookup_members_by_srv(domain, name, own).map(Some),
        }
    }

    /// Where the keys are, and the token.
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
        let fits = |c: char| c.is_ascii_alphanumeric() || c == '-';
        if token.is_empty() || token.len() > 64 || !token.chars().all(fits) {
            return Err(Error::usage("--discovery has no token")
                .with_hint("`netpipe kv discovery new --size 3` prints the value to use"));
        }
        let mut access = KvClientConfig::parse_endpoints(urls)?;
        access.tls.ca = self.parse_path("discovery-cacert");
        access.tls.cert = self.parse_path("discovery-cert");
        access.tls.key = self.parse_path("discovery-key");
        if !self.value_or_default("discovery-user").is_empty() {
            access.user = Some(UserCredentials {
                name: self.value_or_default("discovery-user").into(),
                password: self.value_or_default("discovery-password").into(),
            });
        }
        Ok(Some((access, token.into())))
    }

    fn lookup_members_by_srv(
        &self,
        domain: &str,
        name: &str,
        own: &[MemberUrl],
    ) -> Result<PeerUrlsByName> {
        let mut cluster = PeerUrlsByName::new();
        for found in srv::lookup_service_urls(
            srv::PEER_SERVICE_NAME,
            self.value_or_default("discovery-srv-name"),
            domain,
        )? {
            let url: MemberUrl = found.parse()?;
            // There may be records of the same members with TLS and without.
            if own.iter().all(|own| own.tls != url.tls) {
                continue;
            }
            let name = if own.contains(&url) {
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

/// The keys of one cluster.
struct ClusterDiscoveryClient {
    access: KvClientConfig,
    kv: EtcdKv,
    token: String,
}

impl ClusterDiscoveryClient {
    fn new(client_config: KvClientConfig, token: &str) -> Result<Self> {
        Ok(Self {
            kv: EtcdKv::open(&client_config)?,
            access: client_config,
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

    /// Notes this member, and waits until there are enough.
    #[allow(clippy::print_stderr)]
    fn register_and_wait_for_members(
        &self,
        name: &str,
        own: &[MemberUrl],
    ) -> Result<PeerUrlsByName> {
        let size = self.read_cluster_size()?;
        let urls = own.iter().map(|url| format!("{name}={url}"));
        let told = urls.collect::<Vec<_>>().join(",");
        let prefix = format!("{}/members/", cluster_key_prefix(&self.token));
        let key = format!("{prefix}{:x}", xxh3_64(told.as_bytes()));
        let all = RangeRequest::for_prefix(prefix.clone());
        let there = self.kv.range(&all)?.kvs;
        let has_name = format!("{name}=");
        let is_other = |kv: &KeyValue| kv.key != key.as_bytes();
        if there
            .iter()
            .any(|kv| is_other(kv) && kv.value.starts_with(has_name.as_bytes()))
        {
            let text = format!("another member of the new cluster is called {name}");
            return Err(Error::conflict(text).with_hint("pass another --name to this member"));
        }
        if there.iter().all(is_other) {
            self.kv.put(key.as_bytes(), told.as_bytes())?;
        }
        let all = all.sorted_by(SortTarget::Create, SortOrder::Ascend);
        loop {
            let found = match self.kv.range(&all).map_err(Error::from) {
                Err(error) if error.kind() == ErrorKind::Unreachable => {
                    eprintln!("{error}");
                    std::thread::sleep(RETRY_INTERVAL);
                    continue;
                }
                found => found?,
            };
            let place = found.kvs.iter().position(|kv| kv.key == key.as_bytes());
            if place.is_none_or(|place| place >= size) {
                return Err(
                    Error::conflict(format!("the cluster has its {size} members already"))
                        .with_hint("add this one with `netpipe kv member add` there"),
                );
            }
            if found.kvs.len() >= size {
                let told = found.kvs.iter().take(size);
                return parse_registered_member_urls(told.map(|kv| kv.value.as_slice()));
            }
            eprintln!(
                "{} of {size} members are there; waiting for the others",
                found.kvs.len()
            );
            self.wait_for_registration(&prefix, found.revision)?;
        }
    }

    /// Returns when another member has come since a revision, or may have.
    fn wait_for_registration(&self, prefix: &str, revision: i64) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.or_fail_with(|| "cannot start a runtime".into())?;
        runtime.block_on(async {
            let connection = self.access.connect().await;
            let changed = match &connection {
                Ok(connection) => {
                    let changed = wait_for_prefix_event(connection, prefix, revision);
                    tokio::time::timeout(WATCH_IDLE_TIMEOUT, changed)
                        .await
                        .unwrap_or(true)
                }
                Err(_) => false,
            };
            if !changed {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        });
        Ok(())
    }
}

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
    let (_open, requests) = new_channel_with_first_request(create);
    let Ok(answers) = connection.watch().watch(requests).await else {
        return false;
    };
    let mut answers = answers.into_inner();
    while let Some(Ok(answer)) = answers.next().await {
        if !answer.events.is_empty() {
            return true;
        }
        if answer.canceled {
            break;
        }
    }
    false
}

/// Reads what each member has told of itself: `NAME=URL[,NAME=URL]…`.
fn parse_registered_member_urls<'a>(
    told: impl Iterator<Item = &'a [u8]>,
) -> Result<PeerUrlsByName> {
    let mut cluster = PeerUrlsByName::new();
    for text in told {
        let text =
            std::str::from_utf8(text).or_fail_with(|| "a member sent an invalid answer".into())?;
        for part in text.split(',') {
            let (name, url) = part.split_once('=').unwrap_or_default();
            let urls = url::parse_url_list(url, false)?;
            cluster.entry(name.into()).or_default().extend(urls);
        }
    }
    Ok(cluster)
}
