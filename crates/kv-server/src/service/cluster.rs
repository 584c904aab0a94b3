//! etcd's gRPC service `Cluster`, behind commands such as `netpipe kv member add`.
//!
//! Changes are passed on to the leader, which checks that they are safe.
//! As in etcd, the response headers have no revision, hence the 0 in each `response_header` call.
//! Field names such as `peer_ur_ls` are generated from `peerURLs` in etcd's protobuf files.

use tonic::{Request, Response};

use super::{EtcdServices, GrpcResult};
use crate::peer::MemberChange;
use crate::{EtcdError, MemberId, RaftMember};
use netpipe_store::proto::etcdserverpb as pb;

#[tonic::async_trait]
impl pb::cluster_server::Cluster for EtcdServices {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> GrpcResult<pb::MemberAddResponse> {
        self.require_admin(&request).await?;
        let pb::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        if peer_ur_ls.is_empty() {
            return Err(EtcdError::MemberBadUrls.into());
        }

        let change = MemberChange::Add { peer_urls: peer_ur_ls, learner: is_learner };
        let (id, members) = self.node.request_membership_change(change).await?;
        let added = members.iter().find(|(member_id, _)| *member_id == id);

        Ok(Response::new(pb::MemberAddResponse {
            header: self.response_header(0),
            member: added.cloned().map(member_to_proto),
            members: members_to_proto(members),
        }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> GrpcResult<pb::MemberRemoveResponse> {
        self.require_admin(&request).await?;
        let change = MemberChange::Remove(request.into_inner().id);
        let (_, members) = self.node.request_membership_change(change).await?;
        Ok(Response::new(pb::MemberRemoveResponse {
            header: self.response_header(0),
            members: members_to_proto(members),
        }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> GrpcResult<pb::MemberUpdateResponse> {
        self.require_admin(&request).await?;
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        // Check that the member exists first, so that `MemberNotFound` takes precedence over an
        // error about invalid URLs.
        let members = self.node.members();
        if !members.iter().any(|(member_id, _)| *member_id == id) {
            return Err(EtcdError::MemberNotFound.into());
        }

        let peer_urls = peer_ur_ls;
        let change = MemberChange::Update { id, peer_urls };
        let (_, members) = self.node.request_membership_change(change).await?;
        Ok(Response::new(pb::MemberUpdateResponse {
            header: self.response_header(0),
            members: members_to_proto(members),
        }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> GrpcResult<pb::MemberListResponse> {
        if request.get_ref().linearizable {
            self.node.wait_for_linearizable_state().await?;
        }

        let identity = self.identify_user(&request).await?;
        self.auth().state().check_authenticated(&identity)?;
        Ok(Response::new(pb::MemberListResponse {
            header: self.response_header(0),
            members: members_to_proto(self.node.members()),
        }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> GrpcResult<pb::MemberPromoteResponse> {
        self.require_admin(&request).await?;
        let change = MemberChange::Promote(request.into_inner().id);
        let (_, members) = self.node.request_membership_change(change).await?;
        Ok(Response::new(pb::MemberPromoteResponse {
            header: self.response_header(0),
            members: members_to_proto(members),
        }))
    }
}

fn members_to_proto(members: Vec<(MemberId, RaftMember)>) -> Vec<pb::Member> {
    members.into_iter().map(member_to_proto).collect()
}

fn member_to_proto((id, member): (MemberId, RaftMember)) -> pb::Member {
    pb::Member {
        id,
        name: member.name,
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.learner,
    }
}
