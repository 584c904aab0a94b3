//! What members report about themselves and each other, compared with etcd.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use netpipe_store::Kv as _;
use netpipe_store::etcd::{EtcdKv, KvClientConfig};

use super::plain::send_http_request;
use crate::checkout;
use crate::etcd::cluster::Cluster;
use crate::server::{Etcd35, Netpipe, ServerProgram, TestKvServer};

#[test]
fn smallest_member_quota_applies_to_the_whole_cluster() {
    for release in ServerProgram::NEWEST_ETCD_AND_NETPIPE {
        let cluster = Cluster::start_with_options(*release, 3, "http", |member| match member {
            0 => vec!["--quota-backend-bytes=8000000".into()],
            _ => Vec::new(),
        });
        let kv = EtcdKv::open(&KvClientConfig::parse_endpoints(&cluster.url(1)).unwrap()).unwrap();
        let value = vec![b'v'; 500_000];
        let refused =
            (0..400).find_map(|number| kv.put(format!("k{number}").as_bytes(), &value).err());
        let said = refused.unwrap().to_string();
        assert!(said.contains("database space exceeded"), "{said}");
    }
}

#[test]
fn refused_stream_gets_the_same_http_status_as_in_etcd() {
    let body = r#"{"ID":"1"}"#;
    let told = ServerProgram::NEWEST_ETCD_AND_NETPIPE.iter().map(|release| {
        let mut cluster = Cluster::start(*release, 3);
        cluster.members[1].kill();
        cluster.members[2].kill();
        let address = cluster.members[0].address().to_string();
        // A former leader still reports itself as leader for a moment.
        let end = Instant::now() + Duration::from_secs(60);
        loop {
            let answer = send_http_request(&address, "POST", "/v3/lease/keepalive", body);
            if answer.status != 200 {
                break answer;
            }
            assert!(Instant::now() < end, "{answer:?}");
        }
    });
    let told: Vec<_> = told.collect();
    assert_eq!(told[0], told[1]);
}

#[test]
fn member_listens_on_a_unix_socket() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("kv.sock");
    let url = format!("unix://{}", path.display());
    let listen = format!("--listen-client=http://127.0.0.1:0,{url}");
    let _server = TestKvServer::start_with_options(Netpipe, [&listen]);
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "it is root's");
    let put = |command: &mut Command| command.args(["--endpoints", &url, "put", "a", "1"]).status();
    let mut ours = Command::new(checkout::netpipe_binary());
    assert!(put(ours.arg("kv")).unwrap().success());
    let mut theirs = Etcd35.etcdctl();
    assert!(put(&mut theirs).unwrap().success());
}

#[test]
fn unsupported_key_type_is_refused_with_the_supported_ones() {
    let directory = tempfile::tempdir().unwrap();
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| {
        let path = directory.path().join(name);
        path.to_str().unwrap().to_owned()
    });
    for kind in [&["rsa:1024"][..], &["ec", "-pkeyopt", "ec_paramgen_curve:P-521"]] {
        let made = Command::new("openssl")
            .args(["req", "-x509", "-nodes", "-subj", "/CN=x", "-keyout", &key, "-out", &cert])
            .arg("-newkey")
            .args(kind)
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
        let refused = Command::new(checkout::netpipe_binary())
            .args(["kv", "serve", "--listen-client", "https://127.0.0.1:0"])
            .args(["--listen-peer", "http://127.0.0.1:0", "--data-dir"])
            .arg(directory.path().join("data"))
            .args(["--cert-file", &cert, "--key-file", &key])
            .output()
            .unwrap();
        let said = String::from_utf8(refused.stderr).unwrap();
        assert_eq!(refused.status.code(), Some(1), "{said}");
        assert!(said.contains("P-384 or Ed25519"), "{said}");
    }
}
