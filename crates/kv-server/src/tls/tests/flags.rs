//! Tests of the TLS flags.

use std::net::SocketAddr;

use super::*;
use crate::config::MemberTlsConfig;

#[test]
fn plain_text_is_for_the_loopback() {
    let check = |address: &str, insecure| {
        reject_non_loopback_plaintext("--listen-client", address.parse().unwrap(), insecure).is_ok()
    };
    assert!(check("127.0.0.1:2379", false) && check("127.9.9.9:1", false));
    assert!(check("[::1]:2379", false) && check("[::ffff:127.0.0.1]:2379", false));
    for address in ["0.0.0.0:2379", "[::]:2379", "10.0.0.1:2379", "[fd00::1]:2379"] {
        assert!(!check(address, false), "{address}");
        assert!(check(address, true), "{address}");
    }
}

fn load_tls_from_flags(
    kind: TlsListenerKind,
    directory: &Path,
    flags: &MemberTlsConfig,
) -> Result<Option<Arc<ReloadingTls>>> {
    load_or_create_from_flags(
        kind,
        flags,
        &TlsHandshakePolicy::default(),
        directory,
        &["127.0.0.1".to_owned()],
    )
}

fn build_complete_flags(pki: &Path) -> MemberTlsConfig {
    let file = |name: &str| Some(pki.join(name));
    MemberTlsConfig {
        cert: file("server.crt"),
        key: file("server.key"),
        ca: file("ca.crt"),
        client_auth: true,
        ..MemberTlsConfig::default()
    }
}

#[test]
fn flags_are_given_together() {
    let pki = create_temp_pki();
    let pki = pki.path();
    let complete = build_complete_flags(pki);

    assert!(
        load_tls_from_flags(TlsListenerKind::Client, pki, &MemberTlsConfig::default())
            .unwrap()
            .is_none()
    );
    assert!(load_tls_from_flags(TlsListenerKind::Client, pki, &complete).unwrap().is_some());

    type FlagsMutation = fn(&mut MemberTlsConfig);
    let changes: [(FlagsMutation, &str); 7] = [
        (|flags| flags.cert = None, "--peer-key-file needs --peer-cert-file"),
        (|flags| flags.key = None, "--peer-cert-file needs --peer-key-file"),
        (|flags| flags.ca = None, "--peer-client-cert-auth needs --peer-trusted-ca-file"),
        (
            |flags| (flags.cert, flags.key) = (None, None),
            "--peer-client-cert-auth needs --peer-cert-file",
        ),
        (
            |flags| (flags.cert, flags.key, flags.client_auth) = (None, None, false),
            "--peer-trusted-ca-file needs --peer-cert-file",
        ),
        (
            |flags| {
                (flags.ca, flags.client_auth) = (None, false);
                flags.allowed_names = vec!["x".into()];
            },
            "--peer-cert-allowed-… needs --peer-trusted-ca-file",
        ),
        (
            |flags| flags.client_cert = Some("x".into()),
            "--peer-client-cert-file needs --peer-client-key-file",
        ),
    ];

    for (change, message) in changes {
        let mut flags = complete.clone();
        change(&mut flags);
        let error = load_tls_from_flags(TlsListenerKind::Peer, pki, &flags).unwrap_err();
        assert_eq!((error.to_string().as_str(), error.exit_code()), (message, 2));
    }
}

#[test]
fn a_member_may_dial_with_another_certificate() {
    let pki = create_temp_pki();
    let pki = pki.path();
    let flags = MemberTlsConfig {
        client_cert: Some(pki.join("client.crt")),
        client_key: Some(pki.join("client.key")),
        ..build_complete_flags(pki)
    };

    block_on_with_timeout(async {
        let tls = load_tls_from_flags(TlsListenerKind::Peer, pki, &flags).unwrap().unwrap();
        let mut server = TestTlsServer::start(&tls).await;
        let info = server.try_connect_client(tls.files.clone()).await.unwrap();
        assert_eq!(info.common_name.as_deref(), Some("root"));
    });
}

#[test]
fn members_without_certificates_make_their_own() {
    let directory = tempfile::tempdir().unwrap();
    let self_signed_tls = |name: &str| {
        let flags = MemberTlsConfig { self_signed_days: Some(365), ..MemberTlsConfig::default() };
        load_tls_from_flags(TlsListenerKind::Peer, &directory.path().join(name), &flags)
            .unwrap()
            .unwrap()
    };

    block_on_with_timeout(async {
        let mut server = TestTlsServer::start(&self_signed_tls("one")).await;
        let info = server.try_connect_client(self_signed_tls("two").files.clone()).await.unwrap();
        assert!(info.encrypted && info.common_name.is_none());
    });
}

#[test]
fn a_listener_has_the_tls_that_its_url_asks_for() {
    let pki = create_temp_pki();
    let tls = ReloadingTls::load(build_tls_options(pki.path(), "server")).unwrap();
    let wildcard: SocketAddr = "0.0.0.0:2379".parse().unwrap();
    let loopback: SocketAddr = "127.0.0.1:2379".parse().unwrap();
    let listen = |https, address, tls: Option<&Arc<ReloadingTls>>, insecure| {
        validate_and_select_listener_tls("--listen-client-urls", https, address, tls, insecure)
    };

    assert!(listen(true, wildcard, Some(&tls), false).unwrap().is_some());
    assert!(listen(true, loopback, None, true).is_err());
    assert!(listen(false, loopback, Some(&tls), false).unwrap().is_none());
    assert!(listen(false, wildcard, Some(&tls), false).is_err());
    assert!(listen(false, wildcard, None, true).unwrap().is_none());
}
