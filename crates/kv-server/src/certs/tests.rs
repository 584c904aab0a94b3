//! Tests of certificate creation, verified with the `openssl` command.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use super::*;

fn sample_cert_options(directory: &Path) -> CertGenerationOptions {
    CertGenerationOptions {
        directory: directory.to_owned(),
        hosts: ["10.0.0.1", "fd00::1", "db1.example.net"].map(str::to_owned).into(),
        users: Vec::new(),
        days: 30,
        force: false,
    }
}

/// Runs `openssl`, and returns whether it succeeded and everything that it printed.
fn run_openssl(arguments: &[&str]) -> (bool, String) {
    let output = Command::new("openssl").args(arguments).output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

fn read_file(directory: &Path, file: &str) -> Vec<u8> {
    std::fs::read(directory.join(file)).unwrap()
}

fn verify_with_openssl(cert: &Path, extra_args: &[&str]) -> (bool, String) {
    let ca = cert.with_file_name("ca.crt");
    let ca = ca.to_str().unwrap();
    let cert = cert.to_str().unwrap();
    run_openssl(&[&["verify", "-x509_strict", "-CAfile", ca], extra_args, &[cert]].concat())
}

/// Returns the sets of `openssl verify` arguments that a certificate of this purpose must pass.
fn verify_args_for_purpose(purpose: CertPurpose) -> &'static [&'static [&'static str]] {
    match purpose {
        CertPurpose::Ca => &[&["-check_ss_sig"]],
        CertPurpose::Server | CertPurpose::Peer => &[
            &["-purpose", "sslserver", "-verify_ip", "10.0.0.1"],
            &["-purpose", "sslserver", "-verify_ip", "fd00::1"],
            &["-purpose", "sslserver", "-verify_ip", "127.0.0.1"],
            &["-purpose", "sslserver", "-verify_hostname", "db1.example.net"],
            &["-purpose", "sslserver", "-verify_hostname", "localhost"],
            &["-purpose", "sslclient"],
        ],
        CertPurpose::Client => &[&["-purpose", "sslclient"]],
    }
}

#[test]
#[ignore = "needs openssl; scripts/test runs it"]
fn openssl_agrees() {
    let root = tempfile::tempdir().unwrap();
    let summaries = create_certificates(&sample_cert_options(root.path())).unwrap();
    assert_eq!(summaries.len(), 4);

    for summary in &summaries {
        for extra_args in verify_args_for_purpose(summary.purpose) {
            let (success, text) = verify_with_openssl(&summary.cert, extra_args);
            assert!(success, "{extra_args:?}: {text}");
        }
        let (success, key) =
            run_openssl(&["pkey", "-noout", "-check", "-in", summary.key.to_str().unwrap()]);
        assert!(success, "{key}");

        let (_, text) =
            run_openssl(&["x509", "-noout", "-text", "-in", summary.cert.to_str().unwrap()]);
        // OpenSSL before 3.2 prints spaces around `=`.
        let text = text.replace(" = ", "=");
        assert!(text.contains(&format!("CN={}", summary.name)), "{text}");
        assert_eq!(text.contains("CA:TRUE"), summary.purpose == CertPurpose::Ca, "{text}");
    }

    // A client certificate is invalid for a server, and a server certificate for another address.
    let client = root.path().join("client.crt");
    let (client_is_server, _) = verify_with_openssl(&client, &["-purpose", "sslserver"]);
    assert!(!client_is_server);
    let server = root.path().join("server.crt");
    let (matches_other_ip, _) = verify_with_openssl(&server, &["-verify_ip", "10.0.0.2"]);
    assert!(!matches_other_ip);
}

#[test]
fn the_keys_are_for_their_owner() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("new/certs");
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    for summary in create_certificates(&sample_cert_options(&directory)).unwrap() {
        assert_eq!((mode(&summary.key), mode(&summary.cert)), (0o600, 0o644));
    }
    assert_eq!(mode(&directory), 0o700);
}

#[test]
#[ignore = "needs openssl; scripts/test runs it"]
fn they_are_good_for_so_many_days() {
    let root = tempfile::tempdir().unwrap();
    create_certificates(&sample_cert_options(root.path())).unwrap();

    let expires_within = |cert: &Path, days: u32| {
        let seconds = (days * 24 * 60 * 60).to_string();
        let cert = cert.to_str().unwrap();
        let (still_valid, _) = run_openssl(&["x509", "-noout", "-checkend", &seconds, "-in", cert]);
        !still_valid
    };

    let ca = root.path().join("ca.crt");
    let server = root.path().join("server.crt");
    assert!(!expires_within(&server, 29) && expires_within(&server, 31));
    assert!(!expires_within(&ca, 3649) && expires_within(&ca, 3651));
}

#[test]
#[ignore = "needs openssl; scripts/test runs it"]
fn nothing_is_overwritten_unasked_and_the_ca_never() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path();
    create_certificates(&sample_cert_options(directory)).unwrap();
    let files = ["ca.crt", "ca.key", "server.crt", "server.key", "client.crt"];
    let read = || files.map(|file| read_file(directory, file));
    let before = read();

    let error = create_certificates(&sample_cert_options(directory)).unwrap_err();
    // Exit code 3 means a conflict; 2, below, means a usage error.
    assert_eq!(error.exit_code(), 3);
    assert!(error.to_string().contains("server.crt"), "{error}");
    assert!(read() == before);

    // A key whose certificate is missing is not overwritten either.
    std::fs::remove_file(directory.join("server.crt")).unwrap();
    let error = create_certificates(&sample_cert_options(directory)).unwrap_err();
    assert!(error.to_string().contains("server.key"), "{error}");

    // Renewing the server certificate requires the hosts to be given again.
    let forced = CertGenerationOptions { force: true, ..sample_cert_options(directory) };
    let no_hosts = CertGenerationOptions { hosts: Vec::new(), ..forced.clone() };
    assert_eq!(create_certificates(&no_hosts).unwrap_err().exit_code(), 2);

    // Renewing keeps the CA's two files, and replaces the other three.
    create_certificates(&forced).unwrap();
    let after = read();
    assert!(after[..2] == before[..2]);
    assert!((2..5).all(|file| after[file] != before[file]));

    let ca = directory.join("ca.crt");
    let (success, text) = run_openssl(&[
        "verify",
        "-x509_strict",
        "-CAfile",
        ca.to_str().unwrap(),
        directory.join("server.crt").to_str().unwrap(),
    ]);
    assert!(success, "{text}");
}

#[test]
fn users_get_certificates_of_their_own() {
    let root = tempfile::tempdir().unwrap();
    create_certificates(&sample_cert_options(root.path())).unwrap();
    let users = |users: &[&str]| CertGenerationOptions {
        users: users.iter().map(|user| (*user).to_owned()).collect(),
        ..sample_cert_options(root.path())
    };

    let summaries = create_certificates(&users(&["alice", "bob@example.net"])).unwrap();
    let names: Vec<_> = summaries.iter().map(|summary| summary.name.as_str()).collect();
    assert_eq!(names[1..], ["alice", "bob@example.net"]);
    assert!(root.path().join("client-alice.crt").exists());

    let long = "x".repeat(65);
    for invalid_name in ["", "a/b", "..//x", "a b", "ä", &long] {
        assert_eq!(
            create_certificates(&users(&[invalid_name])).unwrap_err().exit_code(),
            2,
            "{invalid_name}"
        );
    }
}

#[test]
fn what_makes_no_sense_makes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("certs");
    for host in ["", "10.0.0.1:2379", "https://a", "a b", "*", "10.0.0.0/24"] {
        let mut options = sample_cert_options(&directory);
        options.hosts.push(host.to_owned());
        assert_eq!(create_certificates(&options).unwrap_err().exit_code(), 2, "{host}");
    }

    for days in [0, 3651] {
        let options = CertGenerationOptions { days, ..sample_cert_options(&directory) };
        assert_eq!(create_certificates(&options).unwrap_err().exit_code(), 2, "{days}");
    }

    assert!(!directory.exists());
}

#[test]
#[ignore = "needs openssl; scripts/test runs it"]
fn only_a_whole_ca_of_netpipe_is_used() {
    let root = tempfile::tempdir().unwrap();
    let other_root = tempfile::tempdir().unwrap();
    let directory = root.path();
    create_certificates(&sample_cert_options(directory)).unwrap();
    create_certificates(&sample_cert_options(other_root.path())).unwrap();
    let forced = CertGenerationOptions { force: true, ..sample_cert_options(directory) };
    let before = read_file(directory, "server.crt");

    let assert_rejected = |reason: &str| {
        let error = create_certificates(&forced).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert!(read_file(directory, "server.crt") == before);
    };

    std::fs::copy(other_root.path().join("ca.key"), directory.join("ca.key")).unwrap();
    assert_rejected("is not the key of");
    std::fs::remove_file(directory.join("ca.key")).unwrap();
    assert_rejected("but not its key");

    // A CA from openssl whose name has an organisation field, which netpipe cannot reproduce as the
    // issuer.
    let key = directory.join("ca.key");
    let cert = directory.join("ca.crt");
    let command =
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=Example/CN=CA";
    let mut arguments: Vec<_> = command.split(' ').collect();
    arguments.extend(["-days", "9", "-keyout", key.to_str().unwrap()]);
    arguments.extend(["-out", cert.to_str().unwrap()]);
    let (success, text) = run_openssl(&arguments);
    assert!(success, "{text}");
    assert_rejected("cannot create a certificate");
}

#[test]
#[ignore = "needs openssl; scripts/test runs it"]
fn a_certificate_of_its_own_is_kept() {
    let root = tempfile::tempdir().unwrap();
    let hosts = ["10.0.0.1".to_owned()];
    let (cert, key) = ensure_self_signed(root.path(), &hosts, 365).unwrap();
    let original = std::fs::read(&cert).unwrap();

    let (success, text) = run_openssl(&[
        "verify",
        "-CAfile",
        cert.to_str().unwrap(),
        "-verify_ip",
        "10.0.0.1",
        cert.to_str().unwrap(),
    ]);
    assert!(success, "{text}");

    assert_eq!(ensure_self_signed(root.path(), &hosts, 365).unwrap(), (cert.clone(), key));
    assert!(std::fs::read(cert).unwrap() == original);
}
