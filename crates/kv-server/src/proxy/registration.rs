//! Registers each `netpipe kv proxy` in the store, so that a client of one proxy discovers all of
//! them.
//!
//! A proxy's key has a lease, so it disappears some time after the proxy has stopped. The keys and
//! values follow etcd's `client/v3/naming/endpoints`, so etcd's proxies can take part.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::Status;

use super::members::{SLOW_MEMBER_TIMEOUT, UpstreamMemberPool};
use netpipe_store::etcd::EtcdConnection;
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::{LeaseId, prefix_range_end};

/// The operation that adds an endpoint, in etcd's format.
const ADD_ENDPOINT_OP: u8 = 0;

/// The lease id that means that the proxy has no lease yet. In a request for a new lease, it asks
/// the server to choose the id.
const NO_LEASE_ID: LeaseId = 0;

#[derive(Debug, Clone)]
pub struct ProxyRegistrar {
    /// The key prefix under which proxies register, without the trailing slash.
    pub prefix: String,
    /// How long a proxy stays registered after it stops, in seconds.
    pub ttl: u32,
}

/// The JSON value of a proxy's key, in etcd's format.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RegisteredEndpoint {
    op: u8,
    addr: String,
    /// A string that contains JSON with the proxy's name.
    metadata: String,
}

impl ProxyRegistrar {
    /// Keeps the proxy registered, and registers it again if its lease expired while the store was
    /// unreachable. Never returns.
    pub async fn keep_registered(&self, members: &UpstreamMemberPool, own_member: &pb::Member) {
        let renew_interval = Duration::from_secs(self.ttl.into()) / 3;
        let mut lease = NO_LEASE_ID;
        loop {
            let delay = match self.register(members, own_member, &mut lease).await {
                Ok(()) => renew_interval,
                Err(status) => {
                    tracing::warn!("cannot register the proxy: {}", status.message());
                    renew_interval.min(SLOW_MEMBER_TIMEOUT)
                }
            };
            sleep(delay).await;
        }
    }

    /// Renews the proxy's lease or grants a new lease, and writes the proxy's key unless it exists
    /// with that lease. The key is checked every time, because a client may delete it.
    async fn register(
        &self,
        members: &UpstreamMemberPool,
        own_member: &pb::Member,
        lease: &mut LeaseId,
    ) -> Result<(), Status> {
        let connection_to_member = members.pick_connection_for_own_requests()?;
        *lease = self.renew_or_grant_lease(&connection_to_member, *lease).await?;
        let put = self.build_registration_put_request(own_member, *lease);
        put_unless_present(&connection_to_member, &put).await
    }

    fn build_registration_put_request(
        &self,
        own_member: &pb::Member,
        lease: LeaseId,
    ) -> pb::PutRequest {
        let endpoint = RegisteredEndpoint {
            op: ADD_ENDPOINT_OP,
            // A proxy has exactly one client URL.
            addr: own_member.client_ur_ls.concat(),
            metadata: json!({ "name": own_member.name }).to_string(),
        };
        pb::PutRequest {
            key: format!("{}/{}", self.prefix, endpoint.addr).into(),
            value: json!(endpoint).to_string().into(),
            lease,
            ..pb::PutRequest::default()
        }
    }

    async fn renew_or_grant_lease(
        &self,
        connection_to_member: &EtcdConnection,
        id: LeaseId,
    ) -> Result<LeaseId, Status> {
        if id != NO_LEASE_ID {
            let renewal = connection_to_member
                .call_with_reauth(|connection| async move {
                    connection.renew_lease(id, SLOW_MEMBER_TIMEOUT).await
                })
                .await?;
            // A time to live of 0 means that the lease has expired, and the proxy's key with it.
            if renewal.get_ref().ttl > 0 {
                return Ok(id);
            }
        }

        let ttl = self.ttl.into();
        let grant = pb::LeaseGrantRequest { ttl, id: NO_LEASE_ID };
        let grant_call = connection_to_member.call_with_reauth(|connection| async move {
            connection.lease().lease_grant(grant).await
        });
        Ok(grant_call.await?.get_ref().id)
    }

    pub async fn list_registered_proxies(
        &self,
        members: &UpstreamMemberPool,
    ) -> Result<Vec<pb::Member>, Status> {
        let key = format!("{}/", self.prefix).into_bytes();
        let request = &pb::RangeRequest {
            range_end: prefix_range_end(&key),
            key,
            ..pb::RangeRequest::default()
        };

        let connection_to_member = members.pick_connection_for_own_requests()?;
        let response = connection_to_member.call_with_reauth(|connection| async move {
            connection.kv().range(request.clone()).await
        });
        let kvs = response.await?.into_inner().kvs;
        Ok(kvs.iter().filter_map(|kv| parse_registered_proxy(&kv.value)).collect())
    }
}

async fn put_unless_present(
    connection_to_member: &EtcdConnection,
    put: &pb::PutRequest,
) -> Result<(), Status> {
    let get = &pb::RangeRequest { key: put.key.clone(), ..pb::RangeRequest::default() };
    let existing = connection_to_member
        .call_with_reauth(|connection| async move { connection.kv().range(get.clone()).await })
        .await?;
    if existing.get_ref().kvs.iter().any(|kv| kv.lease == put.lease) {
        return Ok(());
    }

    let put_call = connection_to_member
        .call_with_reauth(|connection| async move { connection.kv().put(put.clone()).await });
    put_call.await.map(drop)
}

/// Parses the value of a proxy's key. Returns `None` if something else is stored under the prefix.
fn parse_registered_proxy(value: &[u8]) -> Option<pb::Member> {
    let endpoint: RegisteredEndpoint = serde_json::from_slice(value).ok()?;
    let metadata: Value = serde_json::from_str(&endpoint.metadata).ok()?;
    Some(pb::Member {
        name: metadata["name"].as_str()?.to_owned(),
        client_ur_ls: vec![endpoint.addr],
        ..pb::Member::default()
    })
}
