//! TLS with the certificates of `netpipe kv certs`: a real etcd uses them, and the real etcdctl
//! connects to netpipe's server.

use std::path::Path;

use netpipe_kv_server::certs::{self, CertGenerationOptions};
use netpipe_kv_server::tls::{PeerConnector, ReloadingTls, TlsEndpointConfig};
use netpipe_store::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;

use super::{etcdctl, pair_with_tls};
use crate::checkout;
use crate::server::{ANY_PORT_URL, Etcd35, Netpipe, TestKvServer};

fn make(directory: &Path, users: &[&str]) {
    let request = CertGenerationOptions {
        directory: directory.to_owned(),
        hosts: Vec::new(),
        users: users.iter().map(|user| (*user).to_owned()).collect(),
        days: 1,
        force: false,
    };
    certs::create_certificates(&request).unwrap();
}

fn member_with_tls(flags: &[String]) -> TestKvServer {
    let member =
        TestKvServer::new(Netpipe, "https://127.0.0.1:0").with_name_and_peer("one", ANY_PORT_URL);
    member.with_options(flags).spawn_and_await_serving()
}

/// Runs etcdctl with the certificate `name`. Returns whether it succeeded, and its output.
fn with_cert(directory: &Path, name: &str, port: u16, command: &[&str]) -> (bool, String) {
    let file = |file: String| directory.join(file).to_str().unwrap().to_owned();
    let flags = [
        format!("--endpoints=https://127.0.0.1:{port}"),
        format!("--cacert={}", file("ca.crt".into())),
        format!("--cert={}", file(format!("{name}.crt"))),
        format!("--key={}", file(format!("{name}.key"))),
    ];
    let flags: Vec<_> = flags.iter().map(String::as_str).collect();
    let output = etcdctl(&[&flags[..], command].concat());
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).unwrap())
}

#[test]
fn real_etcd_works_with_the_certificates() {
    let pki = tempfile::tempdir().unwrap();
    let pki = pki.path();
    make(pki, &[]);
    let file = |file: &str| pki.join(file).to_str().unwrap().to_owned();
    let flags = [
        format!("--cert-file={}", file("server.crt")),
        format!("--key-file={}", file("server.key")),
        format!("--trusted-ca-file={}", file("ca.crt")),
        "--client-cert-auth".into(),
        format!("--peer-cert-file={}", file("peer.crt")),
        format!("--peer-key-file={}", file("peer.key")),
        format!("--peer-trusted-ca-file={}", file("ca.crt")),
        "--peer-client-cert-auth".into(),
        "--peer-cert-allowed-cn=netpipe-peer".into(),
    ];
    let (_members, ports) = pair_with_tls(Etcd35, &flags);
    let (good, text) = with_cert(pki, "client", ports[0], &["put", "key", "value"]);
    assert!(good, "{text}");
    let (good, text) = with_cert(pki, "client", ports[1], &["get", "key"]);
    assert!(good && text.contains("value"), "{text}");
    let cacert = format!("--cacert={}", file("ca.crt"));
    let endpoint = format!("--endpoints=https://127.0.0.1:{}", ports[0]);
    assert!(!etcdctl(&[&endpoint, &cacert, "get", "key"]).status.success());
}

/// Adds `root` and `alice`, without passwords: etcdctl would ask for them.
fn add_users(files: TlsEndpointConfig, port: u16) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connector = PeerConnector::new(Some(ReloadingTls::load(files).unwrap()));
        let channel = connector.lazy_grpc_channel(&format!("https://127.0.0.1:{port}")).unwrap();
        let mut auth = AuthClient::new(channel);
        for name in ["root", "alice"] {
            let options = netpipe_store::proto::authpb::UserAddOptions { no_password: true };
            let user = pb::AuthUserAddRequest {
                name: name.into(),
                options: Some(options),
                ..Default::default()
            };
            auth.user_add(user).await.unwrap();
        }
    });
}

#[test]
fn client_certificate_authenticates_a_user() {
    let pki = tempfile::tempdir().unwrap();
    let pki = pki.path();
    make(pki, &[]);
    make(pki, &["alice"]);
    let files = |name: &str| TlsEndpointConfig {
        cert: pki.join(format!("{name}.crt")),
        key: pki.join(format!("{name}.key")),
        trusted_ca: Some(pki.join("ca.crt")),
        ..TlsEndpointConfig::default()
    };
    let file = |flag: &str, file: &str| format!("--{flag}={}", pki.join(file).display());
    let netpipe = member_with_tls(&[
        file("cert-file", "server.crt"),
        file("key-file", "server.key"),
        file("trusted-ca-file", "ca.crt"),
        "--client-cert-auth".into(),
    ]);
    let port = netpipe.address().port();
    add_users(files("client"), port);
    let root = |command: &[&str]| with_cert(pki, "client", port, command);
    let alice = |command: &[&str]| with_cert(pki, "client-alice", port, command);
    for command in [
        &["user", "grant-role", "root", "root"][..],
        &["role", "add", "r"],
        &["role", "grant-permission", "r", "--prefix", "readwrite", "a/"],
        &["user", "grant-role", "alice", "r"],
        &["auth", "enable"],
        &["user", "list"],
    ] {
        let (good, text) = root(command);
        assert!(good, "{command:?}: {text}");
    }
    let (good, text) = alice(&["put", "a/key", "value"]);
    assert!(good, "{text}");
    let denied = alice(&["put", "b", "value"]);
    assert!(!denied.0 && denied.1.contains("permission denied"), "{denied:?}");
    let denied = alice(&["user", "list"]);
    assert!(!denied.0 && denied.1.contains("permission denied"), "{denied:?}");
    let (good, text) = alice(&["user", "get", "alice"]);
    assert!(good && text.contains('r'), "{text}");
    let (good, text) = root(&["put", "b", "value"]);
    assert!(good, "{text}");
    // Clients without a certificate or without TLS are refused.
    let cacert = format!("--cacert={}", pki.join("ca.crt").display());
    let https = format!("--endpoints=https://127.0.0.1:{port}");
    assert!(!etcdctl(&[&https, &cacert, "put", "a/key", "x"]).status.success());
    let http = format!("--endpoints=http://127.0.0.1:{port}");
    assert!(!etcdctl(&[&http, "put", "a/key", "x"]).status.success());
}

#[test]
fn running_member_reloads_new_certificates() {
    let pki = tempfile::tempdir().unwrap();
    let pki = pki.path();
    make(pki, &[]);
    let file = |flag: &str, file: &str| format!("--{flag}={}", pki.join(file).display());
    let flags = [
        file("cert-file", "server.crt"),
        file("key-file", "server.key"),
        file("trusted-ca-file", "ca.crt"),
    ];
    let netpipe = member_with_tls(&flags);
    let port = netpipe.address().port();
    let put = |directory: &Path| with_cert(directory, "client", port, &["put", "key", "value"]);
    let (good, text) = put(pki);
    assert!(good, "{text}");
    // After all certificates are replaced with another CA's, the former clients are refused.
    let (former, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    make(new.path(), &[]);
    for name in ["ca", "server", "client"] {
        for kind in ["crt", "key"] {
            let file = format!("{name}.{kind}");
            std::fs::copy(pki.join(&file), former.path().join(&file)).unwrap();
            std::fs::copy(new.path().join(&file), pki.join(&file)).unwrap();
        }
    }
    assert!(!put(former.path()).0);
    let (good, text) = put(new.path());
    assert!(good, "{text}");
}

#[test]
fn member_refuses_to_listen_beyond_loopback_without_tls() {
    let data = tempfile::tempdir().unwrap();
    let serve = |flags: &[&str]| {
        let output = std::process::Command::new(checkout::netpipe_binary())
            .args(["kv", "serve", "--data-dir"])
            .arg(data.path().join("member"))
            .args(flags)
            .output()
            .unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        (output.status.code(), text)
    };
    let here = "http://127.0.0.1:0";
    for flags in [
        ["--listen-client", "http://0.0.0.0:0", "--listen-peer", here],
        ["--listen-client", here, "--listen-peer", "http://[::]:0"],
    ] {
        let (status, text) = serve(&flags);
        assert_eq!(status, Some(2), "{text}");
        assert!(text.contains("without TLS") && text.contains("--insecure"), "{text}");
    }
    let (status, text) = serve(&["--listen-client", "https://127.0.0.1:0", "--listen-peer", here]);
    assert_eq!(status, Some(2), "{text}");
    assert!(text.contains("needs a certificate"), "{text}");
}
