//! TLS as the command line asks for it.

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
    for open in [
        "0.0.0.0:2379",
        "[::]:2379",
        "10.0.0.1:2379",
        "[fd00::1]:2379",
    ] {
        assert!(!check(open, false), "{open}");
        assert!(check(open, true), "{open}");
    }
}

/// The configuration that a side's flags request, in a directory of certificates.
fn load_tls_from_flags(
    side: TlsListenerKind,
    directory: &Path,
    flags: &MemberTlsConfig,
) -> Result<Option<Arc<ReloadingTls>>> {
    load_or_create_from_flags(
        side,
        flags,
        &TlsVersionsAndCiphers::default(),
        directory,
        &["127.0.0.1".to_owned()],
    )
}

/// The flags of a side that has all it needs.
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
    let whole = build_complete_flags(pki);
    assert!(
        load_tls_from_flags(TlsListenerKind::Client, pki, &MemberTlsConfig::default())
            .unwrap()
            .is_none()
    );
    assert!(
        load_tls_from_flags(TlsListenerKind::Client, pki, &whole)
            .unwrap()
            .is_some()
    );
    type FlagsMutation = fn(&mut MemberTlsConfig);
    let changes: [(FlagsMutation, &str); 7] = [
        (
            |it| it.cert = None,
            "--peer-key-file needs --peer-cert-file",
        ),
        (|it| it.key = None, "--peer-cert-file needs --peer-key-file"),
        (
            |it| it.ca = None,
            "--peer-client-cert-auth needs --peer-trusted-ca-file",
        ),
        (
            |it| (it.cert, it.key) = (None, None),
            "--peer-client-cert-auth needs --peer-cert-file",
        ),
        (
            |it| (it.cert, it.key, it.client_auth) = (None, None, false),
            "--peer-trusted-ca-file needs --peer-cert-file",
        ),
        (
            |it| {
                (it.ca, it.client_auth) = (None, false);
                it.allowed_names = vec!["x".into()];
            },
            "--peer-cert-allowed-… needs --peer-trusted-ca-file",
        ),
        (
            |it| it.client_cert = Some("x".into()),
            "--peer-client-cert-file needs --peer-client-key-file",
        ),
    ];
    for (change, text) in changes {
        let mut flags = whole.clone();
        change(&mut flags);
        let error = load_tls_from_flags(TlsListenerKind::Peer, pki, &flags).unwrap_err();
        assert_eq!((error.to_string().as_str(), error.exit_code()), (text, 2));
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
        let tls = load_tls_from_flags(TlsListenerKind::Peer, pki, &flags)
            .unwrap()
            .unwrap();
        let mut server = TestTlsServer::start(&tls).await;
        let info = server.try_connect_client(tls.files.clone()).await.unwrap();
        assert_eq!(info.common_name.as_deref(), Some("root"));
    });
}

#[test]
fn members_without_certificates_make_their_own() {
    let directory = tempfile::tempdir().unwrap();
    let own = |name: &str| {
        let flags = MemberTlsConfig {
            auto: Some(365),
            ..MemberTlsConfig::default()
        };
        let made = load_tls_from_flags(TlsListenerKind::Peer, &directory.path().join(name), &flags);
        made.unwrap().unwrap()
    };
    block_on_with_timeout(async {
        let mut server = TestTlsServer::start(&own("one")).await;
        let info = server
            .try_connect_client(own("two").files.clone())
            .await
            .unwrap();
        assert!(info.encrypted && info.common_name.is_none());
    });
}

#[test]
fn a_listener_has_the_tls_that_its_url_asks_for() {
    let pki = create_temp_pki();
    let tls = ReloadingTls::load(build_tls_options(pki.path(), "server")).unwrap();
    let open: SocketAddr = "0.0.0.0:2379".parse().unwrap();
    let here: SocketAddr = "127.0.0.1:2379".parse().unwrap();
    let listen = |https, address, tls: Option<&Arc<ReloadingTls>>, insecure| {
        require_https_cert_or_loopback("--listen-client-urls", https, address, tls, insecure)
    };
    assert!(listen(true, open, Some(&tls), false).unwrap().is_some());
    assert!(listen(true, here, None, true).is_err());
    assert!(listen(false, here, Some(&tls), false).unwrap().is_none());
    assert!(listen(false, open, Some(&tls), false).is_err());
    assert!(listen(false, open, None, true).unwrap().is_none());
}
