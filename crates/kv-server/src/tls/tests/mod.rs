//! Tests of TLS connections over real loopback sockets.

mod flags;

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use futures_util::StreamExt as _;
use rcgen::{CertificateParams, CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_stream::Stream;
use tonic::transport::server::Connected as _;

use super::*;
use crate::certs::{self, CertGenerationOptions};

fn block_on_with_timeout<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let timeout = std::time::Duration::from_secs(60);
        tokio::time::timeout(timeout, work).await.unwrap()
    })
}

fn create_certs(directory: &Path, users: &[&str]) {
    let options = CertGenerationOptions {
        directory: directory.to_owned(),
        hosts: vec!["db1.example.net".to_owned()],
        users: users.iter().map(|user| (*user).to_owned()).collect(),
        days: 1,
        force: true,
    };
    certs::create_certificates(&options).unwrap();
}

/// Returns the TLS paths for the certificate `name` in `directory`, trusting that directory's CA.
fn build_tls_options(directory: &Path, name: &str) -> TlsEndpointConfig {
    TlsEndpointConfig {
        cert: directory.join(format!("{name}.crt")),
        key: directory.join(format!("{name}.key")),
        trusted_ca: Some(directory.join("ca.crt")),
        ..TlsEndpointConfig::default()
    }
}

/// Creates a temporary directory with a CA and its `server`, `peer` and `client` certificates.
fn create_temp_pki() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    create_certs(directory.path(), &[]);
    directory
}

struct TestTlsServer {
    port: u16,
    accepted: std::pin::Pin<Box<dyn Stream<Item = std::io::Result<IncomingConnection>>>>,
}

impl TestTlsServer {
    async fn start(tls: &Arc<ReloadingTls>) -> Self {
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let listener = ConnectionListener::new(tcp, Some(Arc::clone(tls)));
        Self {
            port: listener.local_addr().unwrap().port(),
            accepted: Box::pin(listener.start_accepting()),
        }
    }

    async fn start_with_cert(pki: &Path, name: &str) -> Self {
        Self::start(&ReloadingTls::load(build_tls_options(pki, name)).unwrap()).await
    }

    async fn connects_with(&mut self, pki: &Path, name: &str) -> bool {
        let client = build_tls_options(pki, name);
        self.try_connect_client(client).await.is_some()
    }

    /// Connects with the `client` files. Returns the client's identity as the server sees it, or
    /// `None` if either side rejects the other.
    async fn try_connect_client(&mut self, client: TlsEndpointConfig) -> Option<ConnectionPeer> {
        let connector = PeerConnector::new(Some(ReloadingTls::load(client).unwrap()));
        let mut client_stream = connector.connect("127.0.0.1", self.port).await.ok()?;
        // In TLS 1.3, a client learns of its rejection only on its first read.
        tokio::select! {
            accepted = self.accepted.next() => {
                let mut connection = accepted.unwrap().unwrap();
                connection.write_all(b"x").await.unwrap();
                connection.flush().await.unwrap();
                assert_eq!(client_stream.read_u8().await.unwrap(), b'x');
                Some(connection.connect_info())
            }
            end = client_stream.read_u8() => {
                assert!(end.is_err());
                None
            }
        }
    }
}

#[test]
fn who_has_a_certificate_of_the_ca_gets_in() {
    let trusted_pki = create_temp_pki();
    let foreign_pki = create_temp_pki();
    let trusted_pki = trusted_pki.path();
    let foreign_pki = foreign_pki.path();
    create_certs(trusted_pki, &["alice"]);

    block_on_with_timeout(async {
        let mut server = TestTlsServer::start_with_cert(trusted_pki, "server").await;
        let alice = server
            .try_connect_client(build_tls_options(trusted_pki, "client-alice"))
            .await
            .unwrap();
        assert_eq!(alice.common_name.as_deref(), Some("alice"));
        assert!(alice.encrypted && alice.address.unwrap().ip().is_loopback());

        let root =
            server.try_connect_client(build_tls_options(trusted_pki, "client")).await.unwrap();
        assert_eq!(root.common_name.as_deref(), Some("root"));

        let only_13 = TlsEndpointConfig {
            policy: TlsHandshakePolicy::new("TLS1.3", "", &[]).unwrap(),
            ..build_tls_options(trusted_pki, "peer")
        };
        assert!(server.try_connect_client(only_13).await.is_some());

        // A client that trusts the server, but whose certificate is from another CA.
        let foreign_client = TlsEndpointConfig {
            trusted_ca: Some(trusted_pki.join("ca.crt")),
            ..build_tls_options(foreign_pki, "client")
        };
        assert!(server.try_connect_client(foreign_client).await.is_none());

        // A client that does not trust the server's CA.
        let distrusting_client = TlsEndpointConfig {
            trusted_ca: Some(foreign_pki.join("ca.crt")),
            ..build_tls_options(trusted_pki, "client")
        };
        assert!(server.try_connect_client(distrusting_client.clone()).await.is_none());

        // The distrusting client connects if it skips server verification.
        let unverified_client = TlsEndpointConfig { skip_verification: true, ..distrusting_client };
        assert!(server.try_connect_client(unverified_client).await.is_some());
    });
}

#[test]
fn plain_text_and_no_certificate_are_refused() {
    let pki = create_temp_pki();
    block_on_with_timeout(async {
        let mut server = TestTlsServer::start_with_cert(pki.path(), "server").await;

        let address = (Ipv4Addr::LOCALHOST, server.port);
        let mut plain = TcpStream::connect(address).await.unwrap();
        plain.write_all(b"GET /health HTTP/1.1\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        plain.read_to_end(&mut response).await.unwrap();
        // The server sends only a TLS alert: a record of type 21 and 7 bytes (RFC 8446, section 6).
        assert_eq!((response[0], response.len()), (21, 7));

        // A TLS client without a certificate is disconnected.
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(pki.path().join("ca.crt")).unwrap();
        roots.add(ca).unwrap();
        let provider = Arc::new(netpipe_store::etcd::crypto_provider());
        let without_certificate = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let stream = TcpStream::connect(address).await.unwrap();
        let name = "db1.example.net".try_into().unwrap();
        let handshake =
            TlsConnector::from(Arc::new(without_certificate)).connect(name, stream).await;
        assert!(handshake.unwrap().read_u8().await.is_err());

        // Neither attempt was accepted: the first accepted connection is this valid client's.
        let root =
            server.try_connect_client(build_tls_options(pki.path(), "client")).await.unwrap();
        assert_eq!(root.common_name.as_deref(), Some("root"));
    });
}

fn write_ca_signed_cert(
    directory: &Path,
    name: &str,
    customize: impl FnOnce(&mut CertificateParams),
) {
    let read = |file: &str| std::fs::read_to_string(directory.join(file)).unwrap();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    customize(&mut params);
    let cert = params.signed_by(&key, &load_ca_issuer(directory, &read("ca.key"))).unwrap();
    std::fs::write(directory.join(format!("{name}.crt")), cert.pem()).unwrap();
    std::fs::write(directory.join(format!("{name}.key")), key.serialize_pem()).unwrap();
}

fn load_ca_issuer(directory: &Path, key: &str) -> Issuer<'static, KeyPair> {
    let ca = CertificateDer::from_pem_file(directory.join("ca.crt")).unwrap();
    let mut params = CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, parse_common_name(&ca).unwrap());
    params.key_usages.push(rcgen::KeyUsagePurpose::CrlSign);
    Issuer::new(params, KeyPair::from_pem(key).unwrap())
}

#[test]
fn what_ran_out_is_refused_on_both_sides() {
    let pki = create_temp_pki();
    let pki = pki.path();
    write_ca_signed_cert(pki, "expired", |params| {
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    });
    write_ca_signed_cert(pki, "current", |_| {});

    block_on_with_timeout(async {
        // The server rejects an expired client certificate.
        let mut server = TestTlsServer::start_with_cert(pki, "server").await;
        assert!(server.connects_with(pki, "current").await);
        assert!(!server.connects_with(pki, "expired").await);

        // The client rejects an expired server certificate.
        let mut server = TestTlsServer::start_with_cert(pki, "current").await;
        assert!(server.connects_with(pki, "peer").await);
        let mut server = TestTlsServer::start_with_cert(pki, "expired").await;
        assert!(!server.connects_with(pki, "peer").await);
    });
}

/// Writes a certificate that is its own CA, like those from `openssl req -x509`.
fn write_self_signed_cert(
    directory: &Path,
    name: &str,
    customize: impl FnOnce(&mut CertificateParams),
) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    customize(&mut params);
    let cert = params.self_signed(&key).unwrap();
    std::fs::write(directory.join(format!("{name}.crt")), cert.pem()).unwrap();
    std::fs::write(directory.join(format!("{name}.key")), key.serialize_pem()).unwrap();
}

#[test]
fn a_certificate_may_be_its_own_ca() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    write_self_signed_cert(directory, "own", |_| {});
    write_self_signed_cert(directory, "other", |_| {});
    write_self_signed_cert(directory, "elsewhere", |params| {
        params.subject_alt_names = vec![rcgen::SanType::IpAddress([10, 0, 0, 9].into())];
    });
    write_self_signed_cert(directory, "expired", |params| {
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    });

    let tls_trusting = |name: &str, client_ca: &str| TlsEndpointConfig {
        trusted_ca: Some(directory.join(format!("{client_ca}.crt"))),
        ..build_tls_options(directory, name)
    };
    block_on_with_timeout(async {
        for (server, server_ca, client, client_ca, should_connect) in [
            ("own", "own", "own", "own", true),
            ("own", "other", "other", "own", true),
            // The presented certificate has the trusted certificate's subject, but a different key.
            ("own", "own", "other", "own", false),
            ("own", "own", "own", "other", false),
            // Only the server's certificate must match the address that was dialled.
            ("own", "elsewhere", "elsewhere", "own", true),
            ("elsewhere", "own", "own", "elsewhere", false),
            ("own", "expired", "expired", "own", false),
            ("expired", "own", "own", "expired", false),
        ] {
            let tls = ReloadingTls::load(tls_trusting(server, server_ca)).unwrap();
            let connection = TestTlsServer::start(&tls)
                .await
                .try_connect_client(tls_trusting(client, client_ca))
                .await;
            let case = format!("{server} trusts {server_ca}, {client} trusts {client_ca}");
            assert_eq!(connection.is_some(), should_connect, "{case}");
        }
    });
}

#[test]
fn revoked_certificates_are_refused() {
    let pki = create_temp_pki();
    let pki = pki.path();
    write_ca_signed_cert(pki, "good", |params| {
        params.serial_number = Some(7_u64.into());
    });
    write_ca_signed_cert(pki, "bad", |params| {
        params.serial_number = Some(8_u64.into());
    });

    let crl = CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2020, 1, 1),
        next_update: rcgen::date_time_ymd(4000, 1, 1),
        crl_number: 1_u64.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![rcgen::RevokedCertParams {
            serial_number: 8_u64.into(),
            revocation_time: rcgen::date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let key = std::fs::read_to_string(pki.join("ca.key")).unwrap();
    let crl = crl.signed_by(&load_ca_issuer(pki, &key)).unwrap();

    block_on_with_timeout(async {
        for (file, bytes) in
            [("list.pem", crl.pem().unwrap().into()), ("list.der", crl.der().to_vec())]
        {
            std::fs::write(pki.join(file), bytes).unwrap();
            let with_crl =
                TlsEndpointConfig { crl: Some(pki.join(file)), ..build_tls_options(pki, "server") };
            let mut server = TestTlsServer::start(&ReloadingTls::load(with_crl).unwrap()).await;
            assert!(server.connects_with(pki, "good").await, "{file}");
            assert!(!server.connects_with(pki, "bad").await, "{file}");
        }
    });
}

#[test]
fn certificates_are_read_again_when_they_change() {
    let pki = create_temp_pki();
    let other_pki = create_temp_pki();
    let pki = pki.path();
    let tls = ReloadingTls::load(build_tls_options(pki, "server")).unwrap();
    block_on_with_timeout(async {
        let mut server = TestTlsServer::start(&tls).await;
        let connection = server.try_connect_client(build_tls_options(pki, "client")).await.unwrap();
        assert!(connection.encrypted);

        // With a mismatched key, a broken file or a missing file, the old configuration stays in
        // use.
        let original_config = tls.reload_and_get_server_config();
        let has_original_config =
            || Arc::ptr_eq(&tls.reload_and_get_server_config(), &original_config);
        let new_cert = other_pki.path().join("server.crt");
        std::fs::copy(&new_cert, pki.join("server.crt")).unwrap();
        assert!(has_original_config());
        std::fs::write(pki.join("server.crt"), "broken").unwrap();
        assert!(has_original_config());
        std::fs::remove_file(pki.join("server.crt")).unwrap();
        assert!(has_original_config());
        assert!(server.connects_with(pki, "client").await);

        // After all files change to another CA, the old client is rejected and the new CA's client
        // is accepted.
        let old_client_dir = tempfile::tempdir().unwrap();
        for file in ["client.crt", "client.key", "ca.crt"] {
            std::fs::copy(pki.join(file), old_client_dir.path().join(file)).unwrap();
        }
        for file in ["server.crt", "server.key", "ca.crt"] {
            std::fs::copy(other_pki.path().join(file), pki.join(file)).unwrap();
        }

        assert!(!has_original_config());
        assert!(!server.connects_with(old_client_dir.path(), "client").await);
        assert!(server.connects_with(other_pki.path(), "client").await);
    });
}

#[test]
fn an_open_connection_outlasts_a_reload_only_while_its_ca_is_trusted() {
    let pki = create_temp_pki();
    let other_pki = create_temp_pki();
    let pki = pki.path();
    let tls = ReloadingTls::load(build_tls_options(pki, "server")).unwrap();
    block_on_with_timeout(async {
        let mut server = TestTlsServer::start(&tls).await;
        let connector =
            PeerConnector::new(Some(ReloadingTls::load(build_tls_options(pki, "client")).unwrap()));
        let _opened = connector.connect("127.0.0.1", server.port).await.unwrap();
        let mut connection = server.accepted.next().await.unwrap().unwrap();

        let [old_ca, new_ca] =
            [pki, other_pki.path()].map(|dir| std::fs::read(dir.join("ca.crt")).unwrap());
        for (trusted, stays_open) in [([old_ca, new_ca.clone()].concat(), true), (new_ca, false)] {
            std::fs::write(pki.join("ca.crt"), trusted).unwrap();
            tls.reload_and_get_server_config();
            assert_eq!(connection.write_all(b"x").await.is_ok(), stays_open);
        }
    });
}

#[test]
fn names_can_be_asked_for() {
    let pki = create_temp_pki();
    let pki = pki.path();
    let with_allowed_names = |name: &str, cn: &[&str], hosts: &[&str]| TlsEndpointConfig {
        allowed_cn: cn.iter().map(|name| (*name).to_owned()).collect(),
        allowed_hostname: hosts.iter().map(|name| (*name).to_owned()).collect(),
        ..build_tls_options(pki, name)
    };
    block_on_with_timeout(async {
        for (cn, hosts, peer_allowed, client_allowed) in [
            (&["netpipe-peer"][..], &[][..], true, false),
            (&["other", "root"], &[], false, true),
            (&[], &["db1.example.net"], true, false),
            (&[], &["10.0.0.1", "127.0.0.1"], true, false),
            (&[], &["db2.example.net"], false, false),
        ] {
            let mut server = TestTlsServer::start(
                &ReloadingTls::load(with_allowed_names("peer", cn, hosts)).unwrap(),
            )
            .await;
            let connected = server.connects_with(pki, "peer").await;
            assert_eq!(connected, peer_allowed, "{cn:?} {hosts:?}");
            let connected = server.connects_with(pki, "client").await;
            assert_eq!(connected, client_allowed, "{cn:?} {hosts:?}");

            // The connecting side applies the name checks to the server's certificate too.
            let mut server = TestTlsServer::start_with_cert(pki, "peer").await;
            let connected_out =
                server.try_connect_client(with_allowed_names("peer", cn, hosts)).await.is_some();
            assert_eq!(connected_out, peer_allowed, "{cn:?} {hosts:?}");
        }
    });
}

#[test]
fn a_server_must_be_the_one_that_was_dialled() {
    let pki = create_temp_pki();
    let pki = pki.path();
    write_ca_signed_cert(pki, "elsewhere", |params| {
        params.subject_alt_names = vec![rcgen::SanType::IpAddress([10, 0, 0, 9].into())];
    });
    block_on_with_timeout(async {
        let mut server = TestTlsServer::start_with_cert(pki, "elsewhere").await;
        assert!(!server.connects_with(pki, "peer").await);
    });
}

#[test]
fn broken_files_are_named_at_the_start() {
    let pki = create_temp_pki();
    let pki = pki.path();
    let load_error = |files| ReloadingTls::load(files).unwrap_err().to_string();

    let mismatched_key =
        TlsEndpointConfig { key: pki.join("peer.key"), ..build_tls_options(pki, "server") };
    assert!(load_error(mismatched_key).contains("server.crt"));
    assert!(load_error(build_tls_options(pki, "missing")).contains("missing.crt"));

    std::fs::write(pki.join("empty.crt"), "").unwrap();
    std::fs::write(pki.join("empty.key"), "").unwrap();
    assert!(load_error(build_tls_options(pki, "empty")).contains("no certificate in"));
    let empty_ca = TlsEndpointConfig {
        trusted_ca: Some(pki.join("empty.crt")),
        ..build_tls_options(pki, "server")
    };
    assert!(load_error(empty_ca).contains("empty.crt"));

    let without_ca = TlsEndpointConfig { trusted_ca: None, ..build_tls_options(pki, "server") };
    assert!(ReloadingTls::load(without_ca).unwrap().reload_and_get_client_config().is_err());
}

#[test]
fn a_url_says_whether_there_is_tls() {
    let pki = create_temp_pki();
    let tls = ReloadingTls::load(build_tls_options(pki.path(), "peer")).unwrap();
    block_on_with_timeout(async {
        let with_tls = PeerConnector::new(Some(tls));
        let without_tls = PeerConnector::new(None);
        assert!(with_tls.lazy_grpc_channel("https://10.0.0.1:2380").is_ok());
        assert!(with_tls.lazy_grpc_channel("http://127.0.0.1:2380").is_ok());
        assert!(without_tls.lazy_grpc_channel("http://[::1]:2380").is_ok());
        assert!(without_tls.lazy_grpc_channel("https://10.0.0.1:2380").is_err());
        assert!(with_tls.lazy_grpc_channel("10.0.0.1:2380").is_err());
        assert!(with_tls.lazy_grpc_channel("https://a b").is_err());
    });
}
