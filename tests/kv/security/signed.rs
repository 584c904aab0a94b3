//! Signed tokens: netpipe's server accepts etcd's if it has the same key, and vice versa.

use std::path::Path;
use std::process::Command;

use netpipe_store::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use tonic::Request;
use tonic::transport::Channel;

use crate::checkout;
use crate::server::{Etcd35, Netpipe, TestKvServer};

/// Generates a key pair with openssl.
fn make(directory: &Path, name: &str, words: &str) {
    let openssl = |words: &str| {
        let done =
            Command::new("openssl").args(words.split(' ')).current_dir(directory).output().unwrap();
        assert!(done.status.success(), "{words}: {done:?}");
    };
    openssl(&format!("{words} -out {name}"));
    openssl(&format!("pkey -in {name} -pubout -out {name}.pub"));
}

async fn connect(server: &TestKvServer) -> Channel {
    let url = server.client.clone();
    Channel::from_shared(url).unwrap().connect().await.unwrap()
}

/// Turns authentication on.
async fn guard(channel: &Channel) {
    let mut auth = AuthClient::new(channel.clone());
    let root = || "root".to_owned();
    let user = pb::AuthUserAddRequest {
        name: root(),
        password: "secret".into(),
        ..pb::AuthUserAddRequest::default()
    };
    auth.user_add(user).await.unwrap();
    let (user, role) = (root(), root());
    let grant = pb::AuthUserGrantRoleRequest { user, role };
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
}

/// Logs in as root, and returns the token or the error.
async fn log_in(channel: &Channel) -> Result<String, String> {
    let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
    let answer = AuthClient::new(channel.clone()).authenticate(login).await;
    let answer = answer.map_err(|status| format!("{:?} {}", status.code(), status.message()));
    Ok(answer?.into_inner().token)
}

/// Reads a key with `token`, and describes the result.
async fn read(channel: &Channel, token: &str) -> String {
    let range = pb::RangeRequest { key: "k".into(), ..pb::RangeRequest::default() };
    let mut request = Request::new(range);
    request.metadata_mut().insert("token", token.parse().unwrap());
    match KvClient::new(channel.clone()).range(request).await {
        Ok(_) => "read".into(),
        Err(status) => status.message().into(),
    }
}

#[tokio::test]
async fn etcd_and_netpipe_accept_each_others_tokens() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    make(directory, "rsa1", "genrsa -traditional");
    make(directory, "rsa8", "genpkey -algorithm RSA");
    make(directory, "p256", "ecparam -genkey -noout -name prime256v1");
    make(directory, "p384", "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384");
    let file = |name: &str| directory.join(name).display().to_string();
    for (method, key) in [
        ("HS512", "rsa1"),
        ("RS256", "rsa1"),
        ("PS384", "rsa8"),
        ("ES256", "p256"),
        ("ES384", "p384"),
    ] {
        let kind = format!("--auth-token=jwt,sign-method={method},ttl=1m");
        let both = format!("{kind},priv-key={}", file(key));
        let etcd = TestKvServer::start_with_options(Etcd35, [&both]);
        let netpipe = TestKvServer::start_with_options(Netpipe, [both]);
        let (theirs, ours) = (connect(&etcd).await, connect(&netpipe).await);
        guard(&theirs).await;
        guard(&ours).await;
        for from in [&theirs, &ours] {
            let token = log_in(from).await.unwrap();
            assert_eq!(read(&theirs, &token).await, "read", "{method}");
            assert_eq!(read(&ours, &token).await, "read", "{method}");
            let (text, signature) = token.rsplit_once('.').unwrap();
            let forged = signature.chars().rev().collect::<String>();
            for bad in [format!("{text}.{forged}"), format!("{text}."), text.into()] {
                let said = [read(&theirs, &bad).await, read(&ours, &bad).await];
                assert_eq!(said, ["etcdserver: invalid auth token"; 2], "{method}");
            }
        }
    }
    // A member with the public key alone.
    let checks = format!("--auth-token=jwt,sign-method=RS256,pub-key={}", file("rsa8.pub"));
    let etcd = TestKvServer::start_with_options(Etcd35, [&checks]);
    let checking = TestKvServer::start_with_options(Netpipe, [checks]);
    let signs = format!(
        "--auth-token=jwt,sign-method=RS256,priv-key={},pub-key={}",
        file("rsa8"),
        file("rsa8.pub")
    );
    let signing = TestKvServer::start_with_options(Netpipe, [signs]);
    let [theirs, ours, signing] = [&etcd, &checking, &signing].map(connect);
    let (theirs, ours, signing) = tokio::join!(theirs, ours, signing);
    for channel in [&theirs, &ours, &signing] {
        guard(channel).await;
    }
    assert_eq!(log_in(&ours).await, log_in(&theirs).await);
    let token = log_in(&signing).await.unwrap();
    assert_eq!(read(&theirs, &token).await, "read");
    assert_eq!(read(&ours, &token).await, "read");
}

#[test]
fn invalid_auth_token_options_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    make(directory, "one", "genpkey -algorithm RSA");
    make(directory, "two", "genpkey -algorithm RSA");
    for (options, said) in [
        ("other", "unknown token type `other`"),
        ("jwt", "unknown sign-method"),
        ("jwt,sign-method=none", "unknown sign-method `none`"),
        ("jwt,sign-method=RS256", "there is no priv-key"),
        ("jwt,sign-method=RS256,priv-key=none", "cannot read `none`"),
        ("jwt,sign-method=ES256,priv-key=one", "not a PEM private key"),
        ("jwt,sign-method=RS256,pub-key=one", "not a PEM public key"),
        ("jwt,sign-method=RS256,priv-key=one,pub-key=two.pub", "does not belong to priv-key"),
        ("jwt,sign-method=RS256,priv-key=one,ttl=x", "is not a duration"),
        ("jwt,ttl=1m,ttl=2m", "twice"),
        ("jwt,ttl", "unknown option `ttl`"),
    ] {
        let output = Command::new(checkout::netpipe_binary())
            .args(["kv", "serve", "--data-dir", "data", "--auth-token", options])
            .current_dir(directory)
            .output()
            .unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(text.contains(said), "{options}: {text}");
        assert!(!directory.join("data").exists(), "{options}");
    }
}
