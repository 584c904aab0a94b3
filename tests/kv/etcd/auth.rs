//! The etcd client with authentication, and with tokens that expire.

use netpipe_store::Kv;
use netpipe_store::etcd::{EtcdConnection, EtcdKv, KvClientConfig, UserCredentials};
use netpipe_store::proto::etcdserverpb as pb;

use super::cache::shared_store_location;
use super::cluster::Cluster;
use crate::conformance::cache::ObservedCache;
use crate::server::ServerProgram;

fn access(urls: &str, user: Option<(&str, &str)>) -> KvClientConfig {
    let mut access = KvClientConfig::parse_endpoints(urls).unwrap();
    access.user = user.map(|(name, password)| UserCredentials {
        name: name.to_owned(),
        password: password.to_owned(),
    });
    access
}

async fn enable(connection: &EtcdConnection) {
    let mut auth = connection.auth();
    auth.user_add(pb::AuthUserAddRequest {
        name: "root".to_owned(),
        password: "secret".to_owned(),
        ..Default::default()
    })
    .await
    .unwrap();
    let role = pb::AuthRoleAddRequest { name: "root".to_owned() };
    auth.role_add(role).await.unwrap();
    let grant = pb::AuthUserGrantRoleRequest { user: "root".to_owned(), role: "root".to_owned() };
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
}

#[test]
fn client_authenticates_with_a_password() {
    for &release in ServerProgram::NEWEST_ETCD_AND_NETPIPE {
        let cluster = Cluster::start(release, 1);
        let urls = cluster.urls();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let root = Some(("root", "secret"));
        // Credentials are harmless while authentication is off.
        let kv = EtcdKv::open(&access(&urls, root)).unwrap();
        kv.put(b"a", b"1").unwrap();
        runtime.block_on(async { enable(&access(&urls, None).connect().await.unwrap()).await });
        // A client that was opened earlier now fetches a token.
        kv.put(b"a", b"2").unwrap();
        let followed = ObservedCache::start(shared_store_location(access(&urls, root), ""));
        followed.expect_events(&["Listed"]);
        kv.put(b"a/1", b"1").unwrap();
        followed.expect_events(&["a/1 - 1"]);
        ObservedCache::start(shared_store_location(access(&urls, None), ""))
            .expect_events(&["Lost"]);

        // Turning authentication off and on invalidates all tokens.
        runtime.block_on(async {
            let connection = access(&urls, root).connect().await.unwrap();
            let mut auth = connection.auth();
            auth.auth_disable(pb::AuthDisableRequest {}).await.unwrap();
            auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
        });
        kv.put(b"a", b"3").unwrap();
        assert_eq!(kv.get(b"a").unwrap().unwrap().version, 3);
        assert_eq!(kv.lease_grant(60, 0).unwrap().ttl, 60);

        let anonymous = EtcdKv::open(&access(&urls, None)).unwrap();
        let error = netpipe_base::Error::from(anonymous.get(b"a").unwrap_err());
        assert!(error.hints()[0].contains("--kv-user"), "{error}");
        let wrong = EtcdKv::open(&access(&urls, Some(("root", "wrong"))));
        let error = wrong.err().unwrap();
        assert!(error.to_string().contains("authentication failed"), "{error}");
        assert!(!format!("{error:?}").contains("wrong"), "the password is shown");
    }
}
