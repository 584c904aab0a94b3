//! The `Cluster` service of a proxy that advertises itself to clients in place of the members.

use tonic::{Request, Response, Status};

use super::forwarder::RequestForwarder;
use super::registration::ProxyRegistrar;
use netpipe_store::proto::etcdserverpb as pb;
use pb::cluster_client::ClusterClient;
use pb::cluster_server::Cluster;

type GrpcResult<T> = Result<Response<T>, Status>;

/// Forwards membership changes, but answers `MemberList` with this proxy and the registered
/// proxies.
pub struct ProxyClusterService {
    pub forwarder: RequestForwarder,
    pub own_member: pb::Member,
    pub resolver: Option<ProxyRegistrar>,
}

impl ProxyClusterService {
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
        let mut response = self.upstream_client().member_list(request).await?;

        let mut proxies = match &self.resolver {
            // On an error, still list this proxy, which the client can evidently reach.
            Some(resolver) => resolver
                .list_registered_proxies(&self.forwarder.members)
                .await
                .unwrap_or_else(|status| {
                    tracing::warn!("cannot list the other proxies: {}", status.message());
                    Vec::new()
                }),
            None => Vec::new(),
        };
        if proxies
            .iter()
            .all(|proxy| proxy.client_ur_ls != self.own_member.client_ur_ls)
        {
            proxies.push(self.own_member.clone());
        }

        response.get_mut().members = proxies;
        Ok(response)
    }
}
