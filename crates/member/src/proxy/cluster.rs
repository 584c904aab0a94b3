//! The service `Cluster`, of a proxy that clients are to take for the members.

use tonic::{Request, Response, Status};

use super::resolver::Resolver;
use super::way::Way;
use netpipe_store::proto::etcdserverpb as pb;
use pb::cluster_client::ClusterClient;
use pb::cluster_server::Cluster;

type Answered<T> = Result<Response<T>, Status>;

/// Changes are passed on. The list of members has this proxy, and those that have registered.
pub struct Advertised {
    pub way: Way,
    pub own: pb::Member,
    pub resolver: Option<Resolver>,
}

impl Advertised {
    fn members(&self) -> ClusterClient<Way> {
        ClusterClient::new(self.way.clone())
    }
}

#[tonic::async_trait]
impl Cluster for Advertised {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Answered<pb::MemberAddResponse> {
        self.members().member_add(request).await
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Answered<pb::MemberRemoveResponse> {
        self.members().member_remove(request).await
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Answered<pb::MemberUpdateResponse> {
        self.members().member_update(request).await
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Answered<pb::MemberPromoteResponse> {
        self.members().member_promote(request).await
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Answered<pb::MemberListResponse> {
        let mut answer = self.members().member_list(request).await?;
        let mut all = match &self.resolver {
            // The client reaches this one, whatever is known of the others.
            Some(resolver) => resolver.all(&self.way.members).await.unwrap_or_else(|why| {
                tracing::warn!("cannot list the other proxies: {}", why.message());
                Vec::new()
            }),
            None => Vec::new(),
        };
        if all
            .iter()
            .all(|one| one.client_ur_ls != self.own.client_ur_ls)
        {
            all.push(self.own.clone());
        }
        answer.get_mut().members = all;
        Ok(answer)
    }
}
