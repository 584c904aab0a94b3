//! The etcd client with server and client certificates.

use std::path::{Path, PathBuf};

use netpipe_store::Kv;
use netpipe_store::etcd::{ClientTlsFiles, EtcdKv, KvClientConfig};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType};

use super::cluster::Cluster;
use super::conforms_with;
use crate::server::Etcd35;

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn write(&self, directory: &Path, name: &str) -> PathBuf {
        let path = directory.join(name);
        std::fs::write(&path, self.0.pem()).unwrap();
        path
    }

    /// Signs a certificate for `NAME.test`, because a test may have any loopback address.
    fn sign(&self, directory: &Path, name: &str) -> (PathBuf, PathBuf) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec![format!("{name}.test")]).unwrap();
        params.subject_alt_names.push(SanType::IpAddress("127.0.0.1".parse().unwrap()));
        let cert = params.signed_by(&key, &self.0).unwrap();
        let files =
            (directory.join(format!("{name}.pem")), directory.join(format!("{name}-key.pem")));
        std::fs::write(&files.0, cert.pem()).unwrap();
        std::fs::write(&files.1, key.serialize_pem()).unwrap();
        files
    }
}

#[test]
fn client_and_server_verify_each_others_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let (authority, stranger) = (Authority::new(), Authority::new());
    let ca = authority.write(directory, "ca.pem");
    let strange = stranger.write(directory, "strange.pem");
    let (cert, key) = authority.sign(directory, "server");
    let options = [
        format!("--cert-file={}", cert.display()),
        format!("--key-file={}", key.display()),
        format!("--trusted-ca-file={}", ca.display()),
        "--client-cert-auth".to_owned(),
    ];
    let cluster = Cluster::start_with_options(Etcd35, 1, "https", |_| options.to_vec());
    let (cert, key) = authority.sign(directory, "client");
    let tls = ClientTlsFiles {
        ca: Some(ca),
        cert: Some(cert),
        key: Some(key),
        // The address of this test is not in the certificate.
        server_name: Some("server.test".to_owned()),
    };
    let access = |tls: ClientTlsFiles| KvClientConfig {
        tls,
        ..KvClientConfig::parse_endpoints(&cluster.urls()).unwrap()
    };
    cluster.wait_for_leader(&access(tls.clone()));
    conforms_with(&access(tls.clone()));

    let refused = |tls: ClientTlsFiles| {
        let opened = EtcdKv::open(&access(tls));
        let answer = opened.and_then(|kv| kv.get(b"a").map_err(Into::into));
        answer.unwrap_err().to_string()
    };
    let of_stranger = refused(ClientTlsFiles { ca: Some(strange), ..tls.clone() });
    assert!(of_stranger.contains("invalid peer certificate"), "{of_stranger}");
    let of_address = refused(ClientTlsFiles { server_name: None, ..tls.clone() });
    assert!(of_address.contains("not valid for name"), "{of_address}");
    let without_key = refused(ClientTlsFiles { key: None, ..tls.clone() });
    assert!(without_key.contains("requires its key"), "{without_key}");
    let anonymous = refused(ClientTlsFiles { cert: None, key: None, ..tls });
    assert!(anonymous.contains("does not respond"), "{anonymous}");
}
