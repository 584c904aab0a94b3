//! Administrative requests to a cluster.

use std::time::Duration;

use netpipe_store::proto::etcdserverpb as pb;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::{Channel, Endpoint};

/// How long a request may take.
const LONGEST: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct AdminClient {
    channel: Channel,
}

type Answer<T> = Result<T, String>;

async fn within<T>(
    work: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Answer<T> {
    match tokio::time::timeout(LONGEST, work).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err("no answer".to_owned()),
    }
}

impl AdminClient {
    pub fn new(url: &str) -> Self {
        let endpoint = Endpoint::from_shared(url.to_owned()).unwrap();
        let endpoint = endpoint.connect_timeout(Duration::from_millis(700));
        Self { channel: endpoint.connect_lazy() }
    }

    fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone())
    }

    /// Whether the member serves a linearizable read.
    pub async fn can_read(&self) -> bool {
        let request = pb::RangeRequest { key: b"r/".to_vec(), ..Default::default() };
        let mut client = KvClient::new(self.channel.clone());
        within(client.range(request)).await.is_ok()
    }

    /// The member's own ID, and its leader's.
    pub async fn own_and_leader_ids(&self) -> Option<(u64, u64)> {
        let status = within(self.maintenance().status(pb::StatusRequest {})).await;
        let status = status.ok()?;
        Some((status.header?.member_id, status.leader))
    }

    pub async fn members(&self) -> Answer<Vec<pb::Member>> {
        let request = pb::MemberListRequest { linearizable: true };
        Ok(within(self.cluster().member_list(request)).await?.members)
    }

    pub async fn remove_member(&self, id: u64) -> Answer<()> {
        let request = pb::MemberRemoveRequest { id };
        within(self.cluster().member_remove(request)).await.map(drop)
    }

    pub async fn add_learner(&self, peer_url: &str) -> Answer<()> {
        let request =
            pb::MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], is_learner: true };
        within(self.cluster().member_add(request)).await.map(drop)
    }

    pub async fn promote(&self, id: u64) -> Answer<()> {
        let request = pb::MemberPromoteRequest { id };
        within(self.cluster().member_promote(request)).await.map(drop)
    }

    pub async fn move_leader(&self, target_id: u64) -> Answer<()> {
        let request = pb::MoveLeaderRequest { target_id };
        within(self.maintenance().move_leader(request)).await.map(drop)
    }

    pub async fn defragment(&self) -> Answer<()> {
        let request = pb::DefragmentRequest {};
        within(self.maintenance().defragment(request)).await.map(drop)
    }

    pub async fn compact(&self, revision: i64) -> Answer<()> {
        let request = pb::CompactionRequest { revision, physical: false };
        let mut client = KvClient::new(self.channel.clone());
        within(client.compact(request)).await.map(drop)
    }

    /// Clears the alarm that a full disk may have raised.
    pub async fn disarm_nospace_alarm(&self) -> Answer<()> {
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate.into(),
            member_id: 0,
            alarm: pb::AlarmType::Nospace.into(),
        };
        within(self.maintenance().alarm(request)).await.map(drop)
    }

    /// The hash of the member's keys up to a revision, and its compacted revision.
    pub async fn hash(&self, revision: i64) -> Answer<(u32, i64)> {
        let request = pb::HashKvRequest { revision };
        let hash = within(self.maintenance().hash_kv(request)).await?;
        Ok((hash.hash, hash.compact_revision))
    }

    pub async fn revision(&self) -> Option<i64> {
        let status = within(self.maintenance().status(pb::StatusRequest {})).await;
        Some(status.ok()?.header?.revision)
    }
}
