//! The first members of a cluster where nobody names them: they find each other by the keys of another
//! store (etcd 3.6: `v3discovery`), or are in the DNS.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use tokio_stream::StreamExt as _;

use super::values::Values;
use super::{Url, url};
use crate::node::identity::Identity;
use netpipe_base::{Context as _, Error, Kind, Result};
use netpipe_store::etcd::{Access, Connection, EtcdKv, User, open_stream, srv};
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::types::prefix_end;
use netpipe_store::{KeyValue, Kv as _, RangeRequest, SortOrder, SortTarget};
use xxhash_rust::xxh3::xxh3_64;

type Cluster = BTreeMap<String, Vec<Url>>;

/// The key below which a cluster's members are, by its token.
pub fn registry(token: &str) -> String {
    format!("/_etcd/registry/{token}")
}

/// The key that says how many members begin a cluster.
pub fn size_key(token: &str) -> String {
    format!("{}/_config/size", registry(token))
}

/// The pause after which the others are looked for again when the store was away.
const AGAIN: Duration = Duration::from_millis(500);

/// After how long without a word another member of the store is asked: one without a leader says nothing.
const SILENCE: Duration = Duration::from_secs(10);

impl Values<'_> {
    /// The first members, if they are to be found; none once this one has begun.
    pub(super) fn discovered(
        &self,
        name: &str,
        own: &[Url],
        data: &Path,
    ) -> Result<Option<Cluster>> {
        let (domain, at) = (self.text("discovery-srv"), self.registry()?);
        if domain.is_empty() && at.is_none() || Identity::read(data)?.is_some() {
            return Ok(None);
        }
        if own.iter().any(|url| url.port == 0) {
            return Err(Error::usage("the other members must know this one's port")
                .hint("pass --advertise-peer"));
        }
        match at {
            Some((access, token)) => Registry::new(access, &token)?.join(name, own).map(Some),
            None => self.in_dns(domain, name, own).map(Some),
        }
    }

    /// Where the keys are, and the token.
    fn registry(&self) -> Result<Option<(Access, String)>> {
        let (urls, token) = match self.text("discovery") {
            "" => (
                self.text("discovery-endpoints"),
                self.text("discovery-token"),
            ),
            url => url.rsplit_once('/').unwrap_or((url, "")),
        };
        if urls.is_empty() && token.is_empty() {
            return Ok(None);
        }
        let fits = |c: char| c.is_ascii_alphanumeric() || c == '-';
        if token.is_empty() || token.len() > 64 || !token.chars().all(fits) {
            return Err(Error::usage("--discovery has no token")
                .hint("`netpipe kv discovery new --size 3` prints the value to use"));
        }
        let mut access = Access::parse(urls)?;
        access.tls.ca = self.file("discovery-cacert");
        access.tls.cert = self.file("discovery-cert");
        access.tls.key = self.file("discovery-key");
        if !self.text("discovery-user").is_empty() {
            access.user = Some(User {
                name: self.text("discovery-user").into(),
                password: self.text("discovery-password").into(),
            });
        }
        Ok(Some((access, token.into())))
    }

    fn in_dns(&self, domain: &str, name: &str, own: &[Url]) -> Result<Cluster> {
        let mut cluster = Cluster::new();
        for found in srv::servers(srv::MEMBERS, self.text("discovery-srv-name"), domain)? {
            let url: Url = found.parse()?;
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
        .hint("pass --advertise-peer with the URL that DNS lists for this host"))
    }
}

/// The keys of one cluster.
struct Registry {
    access: Access,
    kv: EtcdKv,
    token: String,
}

impl Registry {
    fn new(access: Access, token: &str) -> Result<Self> {
        Ok(Self {
            kv: EtcdKv::open(&access)?,
            access,
            token: token.into(),
        })
    }

    fn size(&self) -> Result<usize> {
        let size = self.kv.get(size_key(&self.token).as_bytes())?;
        let size = size.and_then(|kv| std::str::from_utf8(&kv.value).ok()?.trim().parse().ok());
        size.filter(|size| *size > 0).ok_or_else(|| {
            Error::not_found("there is no cluster of that --discovery token")
                .hint("create one with `netpipe kv discovery new --size 3`")
        })
    }

    /// Notes this member, and waits until there are enough.
    #[allow(clippy::print_stderr)]
    fn join(&self, name: &str, own: &[Url]) -> Result<Cluster> {
        let size = self.size()?;
        let urls = own.iter().map(|url| format!("{name}={url}"));
        let told = urls.collect::<Vec<_>>().join(",");
        let prefix = format!("{}/members/", registry(&self.token));
        let key = format!("{prefix}{:x}", xxh3_64(told.as_bytes()));
        let all = RangeRequest::prefix(prefix.clone());
        let there = self.kv.range(&all)?.kvs;
        let has_name = format!("{name}=");
        let is_other = |kv: &KeyValue| kv.key != key.as_bytes();
        if there
            .iter()
            .any(|kv| is_other(kv) && kv.value.starts_with(has_name.as_bytes()))
        {
            let text = format!("another member of the new cluster is called {name}");
            return Err(Error::conflict(text).hint("pass another --name to this member"));
        }
        if there.iter().all(is_other) {
            self.kv.put(key.as_bytes(), told.as_bytes())?;
        }
        let all = all.sorted(SortTarget::Create, SortOrder::Ascend);
        loop {
            let found = match self.kv.range(&all).map_err(Error::from) {
                Err(error) if error.kind() == Kind::Unreachable => {
                    eprintln!("{error}");
                    std::thread::sleep(AGAIN);
                    continue;
                }
                found => found?,
            };
            let place = found.kvs.iter().position(|kv| kv.key == key.as_bytes());
            if place.is_none_or(|place| place >= size) {
                return Err(
                    Error::conflict(format!("the cluster has its {size} members already"))
                        .hint("add this one with `netpipe kv member add` there"),
                );
            }
            if found.kvs.len() >= size {
                let told = found.kvs.iter().take(size);
                return cluster(told.map(|kv| kv.value.as_slice()));
            }
            eprintln!(
                "{} of {size} members are there; waiting for the others",
                found.kvs.len()
            );
            self.wait(&prefix, found.revision)?;
        }
    }

    /// Returns when another member has come since a revision, or may have.
    fn wait(&self, prefix: &str, revision: i64) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.or_failed(|| "cannot start a runtime".into())?;
        runtime.block_on(async {
            let connection = self.access.connect().await;
            let changed = match &connection {
                Ok(connection) => {
                    let changed = changed(connection, prefix, revision);
                    tokio::time::timeout(SILENCE, changed).await.unwrap_or(true)
                }
                Err(_) => false,
            };
            if !changed {
                tokio::time::sleep(AGAIN).await;
            }
        });
        Ok(())
    }
}

async fn changed(connection: &Connection, prefix: &str, revision: i64) -> bool {
    let create = pb::WatchCreateRequest {
        key: prefix.into(),
        range_end: prefix_end(prefix.as_bytes()),
        start_revision: revision + 1,
        ..pb::WatchCreateRequest::default()
    };
    let create = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    let (_open, requests) = open_stream(create);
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
fn cluster<'a>(told: impl Iterator<Item = &'a [u8]>) -> Result<Cluster> {
    let mut cluster = Cluster::new();
    for text in told {
        let text =
            std::str::from_utf8(text).or_failed(|| "a member sent an invalid answer".into())?;
        for part in text.split(',') {
            let (name, url) = part.split_once('=').unwrap_or_default();
            let urls = url::list(url, false)?;
            cluster.entry(name.into()).or_default().extend(urls);
        }
    }
    Ok(cluster)
}
