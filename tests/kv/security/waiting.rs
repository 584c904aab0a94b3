//! Lock waiters while users and roles change, and users without permission for a lease.

use std::time::Duration;

use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::proto::v3lockpb::lock_client::LockClient;
use netpipe_store::proto::v3lockpb::{LockRequest, UnlockRequest};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tonic::Request;
use tonic::transport::Channel;

use crate::server::{Etcd35, Netpipe, TestKvServer};

/// A server whose administrator has a token.
struct Guarded {
    channel: Channel,
    token: String,
}

impl Guarded {
    async fn at(port: u16) -> Self {
        let url = format!("http://127.0.0.1:{port}");
        let channel = Channel::from_shared(url).unwrap().connect().await.unwrap();
        let mut auth = AuthClient::new(channel.clone());
        let root = || "root".to_owned();
        let user = pb::AuthUserAddRequest {
            name: root(),
            password: root(),
            ..pb::AuthUserAddRequest::default()
        };
        auth.user_add(user).await.unwrap();
        let role = pb::AuthRoleAddRequest { name: root() };
        auth.role_add(role).await.unwrap();
        let (user, role) = (root(), root());
        let grant = pb::AuthUserGrantRoleRequest { user, role };
        auth.user_grant_role(grant).await.unwrap();
        auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
        let (name, password) = (root(), root());
        let login = pb::AuthenticateRequest { name, password };
        let token = auth.authenticate(login).await.unwrap().into_inner().token;
        Self { channel, token }
    }

    fn signed<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let token = self.token.parse().unwrap();
        request.metadata_mut().insert("token", token);
        request
    }

    async fn waiting(&self) -> i64 {
        let request = pb::RangeRequest {
            key: "l/".into(),
            range_end: "l0".into(),
            count_only: true,
            ..pb::RangeRequest::default()
        };
        let mut kv = KvClient::new(self.channel.clone());
        let found = kv.range(self.signed(request)).await;
        found.unwrap().into_inner().count
    }

    async fn is_alive(&self, lease: i64) -> bool {
        let request = pb::LeaseTimeToLiveRequest { id: lease, keys: false };
        let mut leases = LeaseClient::new(self.channel.clone());
        let found = leases.lease_time_to_live(self.signed(request)).await;
        found.unwrap().into_inner().ttl > 0
    }
}

fn lock(name: &str, lease: i64) -> LockRequest {
    let name = name.into();
    LockRequest { name, lease }
}

async fn scene(port: u16) {
    let server = Guarded::at(port).await;
    let mut locks = LockClient::new(server.channel.clone());
    let first = locks.lock(server.signed(lock("l", 0))).await.unwrap();
    let (mut others, second) = (locks.clone(), server.signed(lock("l", 0)));
    let second = tokio::spawn(async move { others.lock(second).await });
    while server.waiting().await < 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let role = pb::AuthRoleAddRequest { name: "new".into() };
    let mut auth = AuthClient::new(server.channel.clone());
    auth.role_add(server.signed(role)).await.unwrap();
    let key = first.into_inner().key;
    let unlock = server.signed(UnlockRequest { key });
    locks.unlock(unlock).await.unwrap();
    second.await.unwrap().unwrap();

    let grant = server.signed(pb::LeaseGrantRequest { ttl: 2, id: 7 });
    let mut leases = LeaseClient::new(server.channel.clone());
    leases.lease_grant(grant).await.unwrap();
    while server.is_alive(7).await {
        let refused = locks.lock(lock("l", 7)).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: user name is empty");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn lock_is_granted_despite_user_changes_and_lease_renewal_needs_rights() {
    for server in [Etcd35, Netpipe].map(TestKvServer::start) {
        let port = server.address().port();
        let ended = tokio::time::timeout(Duration::from_secs(30), scene(port)).await;
        ended.unwrap_or_else(|_| panic!("somebody waits for ever at port {port}"));
    }
}
