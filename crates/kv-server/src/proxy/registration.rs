//! Proxies that register in the store, so that a client of one learns of all (`--resolver-prefix`).
//! Keys and values are those of etcd's `client/v3/naming/endpoints`: its proxies can be among them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::Status;

use super::members::{SLOW_MEMBER_TIMEOUT, UpstreamMemberPool};
use netpipe_store::etcd::EtcdConnection;
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::{LeaseId, prefix_range_end};

#[derive(Debug, Clone)]
pub struct ProxyRegistrar {
    /// The start of the keys of all proxies, without the last slash.
    pub prefix: String,
    /// For how many seconds a proxy stays registered after its end.
    pub ttl: u32,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RegisteredEndpoint {
    /// 0: added.
    op: u8,
    addr: String,
    /// JSON within a string.
    metadata: String,
}

impl ProxyRegistrar {
    /// Keeps a proxy registered, also after the store was away for longer than the lease.
    pub async fn keep_registered(&self, members: &UpstreamMemberPool, own: &pb::Member) {
        let third = Duration::from_secs(self.ttl.into()) / 3;
        let mut lease = 0;
        loop {
            let kept = self.register(members, own, &mut lease).await;
            if let Err(status) = &kept {
                tracing::warn!("cannot register the proxy: {}", status.message());
            }
            sleep(if kept.is_ok() {
                third
            } else {
                third.min(SLOW_MEMBER_TIMEOUT)
            })
            .await;
        }
    }

    /// Renews the lease or gets another, and puts the key unless it is there: a client may delete it.
    async fn register(
        &self,
        members: &UpstreamMemberPool,
        own: &pb::Member,
        lease: &mut LeaseId,
    ) -> Result<(), Status> {
        let member = members.pick_internal_connection()?;
        *lease = self.renew_or_grant_lease(&member, *lease).await?;
        let endpoint = RegisteredEndpoint {
            op: 0,
            addr: own.client_ur_ls.concat(),
            metadata: json!({ "name": own.name }).to_string(),
        };
        let put = &pb::PutRequest {
            key: format!("{}/{}", self.prefix, endpoint.addr).into(),
            value: json!(endpoint).to_string().into(),
            lease: *lease,
            ..pb::PutRequest::default()
        };
        let key = &pb::RangeRequest {
            key: put.key.clone(),
            ..pb::RangeRequest::default()
        };
        let found = member.call_with_reauth(|to| async move { to.kv().range(key.clone()).await });
        if found
            .await?
            .get_ref()
            .kvs
            .iter()
            .any(|kv| kv.lease == *lease)
        {
            return Ok(());
        }
        let done = member.call_with_reauth(|to| async move { to.kv().put(put.clone()).await });
        done.await.map(drop)
    }

    async fn renew_or_grant_lease(
        &self,
        member: &EtcdConnection,
        id: LeaseId,
    ) -> Result<LeaseId, Status> {
        let renewed = member
            .call_with_reauth(|to| async move { to.renew_lease(id, SLOW_MEMBER_TIMEOUT).await });
        if id != 0 && renewed.await?.get_ref().ttl > 0 {
            return Ok(id);
        }
        let ttl = self.ttl.into();
        let grant = pb::LeaseGrantRequest { ttl, id: 0 };
        let granted =
            member.call_with_reauth(|to| async move { to.lease().lease_grant(grant).await });
        Ok(granted.await?.get_ref().id)
    }

    /// The registered proxies, as if they were members.
    pub async fn list_registered_proxies(
        &self,
        members: &UpstreamMemberPool,
    ) -> Result<Vec<pb::Member>, Status> {
        let key = format!("{}/", self.prefix).into_bytes();
        let all = &pb::RangeRequest {
            range_end: prefix_range_end(&key),
            key,
            ..pb::RangeRequest::default()
        };
        let member = members.pick_internal_connection()?;
        let found = member.call_with_reauth(|to| async move { to.kv().range(all.clone()).await });
        let found = found.await?.into_inner().kvs;
        Ok(found
            .iter()
            .filter_map(|kv| parse_registered_proxy(&kv.value))
            .collect())
    }
}

fn parse_registered_proxy(value: &[u8]) -> Option<pb::Member> {
    let endpoint: RegisteredEndpoint = serde_json::from_slice(value).ok()?;
    let about: Value = serde_json::from_str(&endpoint.metadata).ok()?;
    Some(pb::Member {
        name: about["name"].as_str()?.to_owned(),
        client_ur_ls: vec![endpoint.addr],
        ..pb::Member::default()
    })
}
