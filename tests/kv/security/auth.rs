//! One sequence of auth calls gets the same responses from a real etcd and from netpipe.

use std::fmt::Debug;

use netpipe_store::proto::authpb::permission::Type;
use netpipe_store::proto::authpb::{Permission, UserAddOptions};
use netpipe_store::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::answers::{Exchange, assert_same_as_etcd};
use crate::server::{Etcd35, Netpipe, TestKvServer};

/// A server's clients, and its responses so far.
struct Talk {
    auth: AuthClient<Channel>,
    kv: KvClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
    cluster: ClusterClient<Channel>,
    lease: LeaseClient<Channel>,
    watch: WatchClient<Channel>,
    token: Option<String>,
    heard: Vec<Exchange>,
}

/// Makes a call, and records the response without its header.
macro_rules! ask {
    ($talk:ident, $client:ident.$call:ident, $request:expr) => {{
        let asked = $request;
        let what = format!("{} {:?} as {:?}", stringify!($call), asked, $talk.token.is_some());
        let request = $talk.signed(asked);
        let answer = $talk.$client.$call(request).await.map(|answer| {
            let mut answer = answer.into_inner();
            answer.header = None;
            answer
        });
        $talk.keep(&what, &answer);
        answer
    }};
}

impl Talk {
    fn signed<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        request
    }

    fn keep<T: Debug>(&mut self, what: &str, answer: &Result<T, Status>) {
        let heard = match answer {
            Ok(answer) => format!("{answer:?}"),
            Err(status) => format!("{:?} {}", status.code(), status.message()),
        };
        self.heard.push((what.to_owned(), heard));
    }

    async fn login(&mut self, name: &str, password: &str) {
        let answer: Result<Response<_>, _> = self.auth.authenticate(login(name, password)).await;
        self.token = answer.map(|answer| answer.into_inner().token).ok();
        assert!(self.token.is_some(), "{name} cannot log in");
    }
}

fn login(name: &str, password: &str) -> pb::AuthenticateRequest {
    pb::AuthenticateRequest { name: name.into(), password: password.into() }
}

fn user(name: &str, password: &str) -> pb::AuthUserAddRequest {
    pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() }
}

fn role(name: &str) -> pb::AuthRoleAddRequest {
    pb::AuthRoleAddRequest { name: name.into() }
}

fn give(user: &str, role: &str) -> pb::AuthUserGrantRoleRequest {
    pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

fn take(user: &str, role: &str) -> pb::AuthUserRevokeRoleRequest {
    pb::AuthUserRevokeRoleRequest { name: user.into(), role: role.into() }
}

fn permit(role: &str, access: Type, key: &str, end: &str) -> pb::AuthRoleGrantPermissionRequest {
    pb::AuthRoleGrantPermissionRequest {
        name: role.into(),
        perm: Some(Permission { perm_type: access.into(), key: key.into(), range_end: end.into() }),
    }
}

fn forbid(role: &str, key: &str, end: &str) -> pb::AuthRoleRevokePermissionRequest {
    pb::AuthRoleRevokePermissionRequest {
        role: role.into(),
        key: key.into(),
        range_end: end.into(),
    }
}

fn range(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.into(),
        range_end: end.into(),
        count_only: true,
        ..Default::default()
    }
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: b"value".to_vec(), ..Default::default() }
}

/// Manages users and roles while authentication is off, and tries to enable it too early.
async fn setting_up(t: &mut Talk) {
    let _ = ask!(t, auth.auth_status, pb::AuthStatusRequest {});
    let _ = ask!(t, auth.authenticate, login("root", "rootpwd"));
    let _ = ask!(t, auth.auth_enable, pb::AuthEnableRequest {});
    for (name, password) in [("", "x"), ("root", "rootpwd"), ("root", "x"), ("alice", "secret")] {
        let _ = ask!(t, auth.user_add, user(name, password));
    }
    let _ = ask!(t, auth.user_add, user("long", &"x".repeat(73)));
    let no_password = pb::AuthUserAddRequest {
        options: Some(UserAddOptions { no_password: true }),
        ..user("cert", "")
    };
    let _ = ask!(t, auth.user_add, no_password);
    let _ = ask!(t, auth.auth_enable, pb::AuthEnableRequest {});
    for name in ["", "reader", "reader", "writer", "gone"] {
        let _ = ask!(t, auth.role_add, role(name));
    }
    for (user, role) in [
        ("root", "root"),
        ("nobody", "reader"),
        ("alice", "none"),
        ("alice", "writer"),
        ("alice", "reader"),
        ("alice", "reader"),
        ("alice", "gone"),
    ] {
        let _ = ask!(t, auth.user_grant_role, give(user, role));
    }
    for (role, access, key, end) in [
        ("none", Type::Read, "a", ""),
        ("reader", Type::Read, "", ""),
        ("reader", Type::Read, "b", "a"),
        ("reader", Type::Read, "x", "\0"),
        ("reader", Type::Read, "a", "c"),
        ("writer", Type::Read, "b", "d"),
        ("writer", Type::Write, "b", "d"),
        ("writer", Type::Readwrite, "k", ""),
        ("reader", Type::Read, "p", "q"),
    ] {
        let _ = ask!(t, auth.role_grant_permission, permit(role, access, key, end));
    }
    let nothing = pb::AuthRoleGrantPermissionRequest { name: "reader".into(), perm: None };
    let _ = ask!(t, auth.role_grant_permission, nothing);
    for (role, key, end) in [("none", "a", ""), ("reader", "a", "b"), ("reader", "p", "q")] {
        let _ = ask!(t, auth.role_revoke_permission, forbid(role, key, end));
    }
    let gone = || pb::AuthRoleDeleteRequest { role: "gone".into() };
    let _ = ask!(t, auth.role_delete, gone());
    let _ = ask!(t, auth.role_delete, gone());
    let _ = ask!(t, auth.user_revoke_role, take("alice", "gone"));
    let _ = ask!(t, auth.user_revoke_role, take("nobody", "gone"));
    looks(t).await;
    let _ = ask!(t, auth.auth_enable, pb::AuthEnableRequest {});
    let _ = ask!(t, auth.auth_enable, pb::AuthEnableRequest {});
}

/// Calls every method that reads users and roles.
async fn looks(t: &mut Talk) {
    for name in ["root", "alice", "nobody"] {
        let _ = ask!(t, auth.user_get, pb::AuthUserGetRequest { name: name.into() });
    }
    for role in ["root", "reader", "writer", "none"] {
        let _ = ask!(t, auth.role_get, pb::AuthRoleGetRequest { role: role.into() });
    }
    let _ = ask!(t, auth.user_list, pb::AuthUserListRequest {});
    let _ = ask!(t, auth.role_list, pb::AuthRoleListRequest {});
    let _ = ask!(t, auth.auth_status, pb::AuthStatusRequest {});
}

/// Reads and writes of all sorts of ranges.
async fn touches(t: &mut Talk) {
    for key in ["\0", "a", "a\0", "b", "c", "d", "k", "k\0", "p", "x", "z"] {
        for end in ["", "\0", "a", "b", "c", "c\0", "d", "k\0", "l", "y"] {
            // etcd's response to an inverted range depends on the shape of an in-memory tree.
            if end <= "\0" || key <= end {
                let _ = ask!(t, kv.range, range(key, end));
            }
        }
        let _ = ask!(t, kv.put, put(key));
    }
}

/// Uses leases whose keys not every user may access, and watches those keys.
async fn lends(t: &mut Talk) {
    for (id, key) in [(500, "b"), (501, "z"), (600, "")] {
        let grant = pb::LeaseGrantRequest { ttl: 1000, id };
        let _ = ask!(t, lease.lease_grant, grant);
        if !key.is_empty() {
            let lease = id;
            let _ = ask!(t, kv.put, pb::PutRequest { lease, ..put(key) });
        }
        for keys in [false, true] {
            let request = t.signed(pb::LeaseTimeToLiveRequest { id, keys });
            let left = t.lease.lease_time_to_live(request).await;
            let left = left.map(|left| left.into_inner().keys);
            t.keep(&format!("keys of {id}: {keys}"), &left);
        }
        let request = t.signed(tokio_stream::once(pb::LeaseKeepAliveRequest { id }));
        let renewed = match t.lease.lease_keep_alive(request).await {
            Ok(stream) => stream.into_inner().message().await,
            Err(status) => Err(status),
        };
        let ttl = renewed.map(|renewed| renewed.map(|renewed| renewed.ttl));
        t.keep(&format!("renewal of {id}"), &ttl);
    }
    let leases = ask!(t, lease.lease_leases, pb::LeaseLeasesRequest {});
    drop(leases);
    for id in [500, 501, 600] {
        let _ = ask!(t, lease.lease_revoke, pb::LeaseRevokeRequest { id });
    }
    for (key, end) in [("b", ""), ("z", ""), ("b", "d"), ("a", "z")] {
        let create = pb::WatchCreateRequest {
            key: key.into(),
            range_end: end.into(),
            ..pb::WatchCreateRequest::default()
        };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let endless =
            tokio_stream::StreamExt::chain(tokio_stream::once(create), tokio_stream::pending());
        let request = t.signed(endless);
        let first = match t.watch.watch(request).await {
            Ok(stream) => stream.into_inner().message().await,
            Err(status) => Err(status),
        };
        let told = first
            .map(|first| first.map(|first| (first.created, first.canceled, first.cancel_reason)));
        t.keep(&format!("watch of {key} to {end}"), &told);
    }
}

/// Calls that are forbidden for every user while authentication is on.
async fn refused(t: &mut Talk) {
    let root = || "root".to_owned();
    let _ = ask!(t, auth.user_delete, pb::AuthUserDeleteRequest { name: root() });
    let _ = ask!(t, auth.role_delete, pb::AuthRoleDeleteRequest { role: root() });
    let _ = ask!(t, auth.user_revoke_role, take("root", "root"));
    let _ = ask!(t, auth.user_add, user("root", "again"));
    let _ = ask!(t, auth.role_add, role("reader"));
    let _ = ask!(t, auth.user_grant_role, give("nobody", "reader"));
    let bad_hash = pb::AuthUserChangePasswordRequest {
        name: "alice".into(),
        hashed_password: "?".into(),
        ..Default::default()
    };
    if t.token.is_some() {
        let _ = ask!(t, auth.user_change_password, bad_hash);
    }
}

/// Makes administrator-only calls as another user.
async fn maintains(t: &mut Talk) {
    let _ = ask!(t, maintenance.defragment, pb::DefragmentRequest {});
    let _ = ask!(t, maintenance.hash, pb::HashRequest {});
    let _ = ask!(t, maintenance.hash_kv, pb::HashKvRequest { revision: 0 });
    let _ = ask!(t, maintenance.status, pb::StatusRequest {});
    let _ = ask!(t, maintenance.move_leader, pb::MoveLeaderRequest { target_id: 1 });
    for linearizable in [false, true] {
        let request = t.signed(pb::MemberListRequest { linearizable });
        let members = t.cluster.member_list(request).await.map(drop);
        t.keep("member_list", &members);
    }
    let request = t.signed(pb::SnapshotRequest {});
    let first = match t.maintenance.snapshot(request).await {
        Ok(stream) => stream.into_inner().message().await.map(drop),
        Err(status) => Err(status),
    };
    t.keep("snapshot", &first);
}

async fn talk(port: u16) -> Vec<Exchange> {
    let url = format!("http://127.0.0.1:{port}");
    let channel = Channel::from_shared(url).unwrap().connect().await.unwrap();
    let mut talk = Talk {
        auth: AuthClient::new(channel.clone()),
        kv: KvClient::new(channel.clone()),
        maintenance: MaintenanceClient::new(channel.clone()),
        cluster: ClusterClient::new(channel.clone()),
        lease: LeaseClient::new(channel.clone()),
        watch: WatchClient::new(channel),
        token: None,
        heard: Vec::new(),
    };
    let t = &mut talk;
    // A lease with a key that alice may not access.
    let _ = ask!(t, lease.lease_grant, pb::LeaseGrantRequest { ttl: 1000, id: 600 });
    let _ = ask!(t, kv.put, pb::PutRequest { lease: 600, ..put("z") });
    setting_up(t).await;
    // No token, and forged tokens.
    for token in [None, Some("abc"), Some("abcdefghijklmnop.1"), Some("x.y")] {
        t.token = token.map(str::to_owned);
        looks(t).await;
        refused(t).await;
        let _ = ask!(t, kv.range, range("a", ""));
        let _ = ask!(t, kv.put, put("b"));
        let _ = ask!(t, auth.auth_disable, pb::AuthDisableRequest {});
        lends(t).await;
        maintains(t).await;
    }
    t.token = None;
    for (name, password) in [("root", "x"), ("nobody", "x"), ("cert", ""), ("cert", "x")] {
        let _ = ask!(t, auth.authenticate, login(name, password));
    }
    t.login("alice", "secret").await;
    looks(t).await;
    refused(t).await;
    touches(t).await;
    lends(t).await;
    maintains(t).await;
    let _ = ask!(t, auth.auth_disable, pb::AuthDisableRequest {});
    let alice = t.token.clone();
    t.login("root", "rootpwd").await;
    looks(t).await;
    refused(t).await;
    touches(t).await;
    lends(t).await;
    // Alice's token survives changes of her permissions, but not of her password.
    let _ = ask!(t, auth.user_revoke_role, take("alice", "writer"));
    let root = std::mem::replace(&mut t.token, alice.clone());
    let _ = ask!(t, kv.put, put("b"));
    let _ = ask!(t, kv.range, range("a", ""));
    t.token = root;
    let change = pb::AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: "other".into(),
        ..Default::default()
    };
    let _ = ask!(t, auth.user_change_password, change);
    let root = std::mem::replace(&mut t.token, alice);
    let _ = ask!(t, kv.range, range("a", ""));
    let _ = ask!(t, auth.authenticate, login("alice", "secret"));
    t.login("alice", "other").await;
    let _ = ask!(t, kv.range, range("a", ""));
    t.token = root;
    let _ = ask!(t, auth.auth_disable, pb::AuthDisableRequest {});
    t.token = None;
    looks(t).await;
    let _ = ask!(t, kv.put, put("b"));
    talk.heard
}

#[test]
fn auth_responses_match_etcd() {
    answer_alike("auth", &[]);
}

/// A signed token carries the auth revision at which it was issued.
#[test]
fn auth_responses_match_etcd_with_signed_tokens() {
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("key");
    std::fs::write(&key, "a secret that all members share").unwrap();
    let token = format!("jwt,sign-method=HS256,priv-key={}", key.display());
    answer_alike("auth-signed", &["--auth-token".into(), token]);
}

fn answer_alike(name: &str, flags: &[String]) {
    let talk = |port| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(talk(port))
    };
    let on = |program| talk(TestKvServer::start_with_options(program, flags).address().port());
    assert_same_as_etcd(name, 300, || on(Etcd35), || on(Netpipe));
}
