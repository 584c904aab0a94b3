//! The `Cluster` service of a `netpipe kv proxy` that advertises itself to clients.
//!
//! etcd clients can refresh their endpoints from the member list, and would then bypass the proxy.
//! So `MemberList` is answered with this proxy and the registered ones.

use tonic::{Request, Response, Status};

use super::forwarder::RequestForwarder;
use super::registration::ProxyRegistrar;
use netpipe_store::proto::etcdserverpb as pb;
use pb::cluster_client::ClusterClient;
use pb::cluster_server::Cluster;

type GrpcResult<T> = Result<Response<T>, Status>;

pub struct ProxyClusterService {
    pub forwarder: RequestForwarder,
    pub own_member: pb::Member,
    pub resolver: Option<ProxyRegistrar>,
}

impl ProxyClusterService {
    /// Returns the proxies that are registered in the store. On an error, returns an empty list, so
    /// that the client still gets this proxy's entry.
    async fn list_registered_proxies(&self) -> Vec<pb::Member> {
        let Some(resolver) = &self.resolver else {
            return Vec::new();
        };
        match resolver.list_registered_proxies(&self.forwarder.members).await {
            Ok(proxies) => proxies,
            Err(status) => {
                tracing::warn!("cannot list the other proxies: {}", status.message());
                Vec::new()
            }
        }
    }

    fn upstream_client(&self) -> ClusterClient<RequestForwarder> {
        ClusterClient::new(self.forwarder.clone())
    }
}

#[tonic::async_trait]
impl Cluster for ProxyClusterService {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> GrpcResult<pb::MemberAddResponse> {
        self.upstream_client().member_add(request).await
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> GrpcResult<pb::MemberRemoveResponse> {
        self.upstream_client().member_remove(request).await
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> GrpcResult<pb::MemberUpdateResponse> {
        self.upstream_client().member_update(request).await
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> GrpcResult<pb::MemberPromoteResponse> {
        self.upstream_client().member_promote(request).await
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> GrpcResult<pb::MemberListResponse> {
        // Forward the request although its member list is discarded. A real member checks the
        // client's credentials, and provides the response's header.
        let mut response = self.upstream_client().member_list(request).await?;

        let mut proxies = self.list_registered_proxies().await;
        let is_self_listed =
            proxies.iter().any(|proxy| proxy.client_ur_ls == self.own_member.client_ur_ls);
        if !is_self_listed {
            proxies.push(self.own_member.clone());
        }

        response.get_mut().members = proxies;
        Ok(response)
    }
}
