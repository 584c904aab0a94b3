//! One self-signed certificate, as from `openssl req -x509`, serves as CA, server and client
//! certificate.

use std::path::Path;
use std::process::Command;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

use super::{etcdctl, pair_with_tls};
use crate::checkout;
use crate::server::{NetpipeAsEtcd, ServerProgram};

fn make(directory: &Path, name: &str) -> [String; 2] {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let cert = params.self_signed(&key).unwrap();
    let pair = [(format!("{name}.crt"), cert.pem()), (format!("{name}.key"), key.serialize_pem())];
    pair.map(|(file, pem)| {
        let path = directory.join(file);
        std::fs::write(&path, pem).unwrap();
        path.to_str().unwrap().to_owned()
    })
}

/// With these flags, clients and peers need this certificate.
fn member_flags([cert, key]: &[String; 2]) -> Vec<String> {
    let sides = ["", "peer-"].map(|side| {
        [
            format!("--{side}cert-file={cert}"),
            format!("--{side}key-file={key}"),
            format!("--{side}trusted-ca-file={cert}"),
            format!("--{side}client-cert-auth"),
        ]
    });
    sides.concat()
}

fn netpipe(args: &[&str]) -> std::process::Output {
    let mut command = Command::new(checkout::netpipe_binary());
    command.arg("kv").args(args).output().unwrap()
}

#[test]
fn one_self_signed_certificate_serves_as_ca_server_and_client() {
    let directory = tempfile::tempdir().unwrap();
    let own = make(directory.path(), "own");
    let other = make(directory.path(), "other");
    for &program in ServerProgram::NEWEST_ETCD_AND_NETPIPE {
        let (mut members, [port, other_port]) = pair_with_tls(program, &member_flags(&own));
        let ask = |run: fn(&[&str]) -> std::process::Output, port, pair: &[String; 2], verb| {
            let flags = [
                format!("--endpoints=https://127.0.0.1:{port}"),
                format!("--cacert={}", own[0]),
                format!("--cert={}", pair[0]),
                format!("--key={}", pair[1]),
            ];
            let flags: Vec<_> = flags.iter().map(String::as_str).chain(verb).collect();
            let output = run(&flags);
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            (output.status.success(), text)
        };
        let (done, said) = ask(etcdctl, port, &own, ["put", "a", "b"]);
        assert!(done, "{said}");
        for client in [etcdctl, netpipe] {
            let got = ask(client, other_port, &own, ["get", "a", "--print-value-only"]);
            assert_eq!(got, (true, "b\n".to_owned()));
            assert!(!ask(client, other_port, &other, ["put", "a", "c"]).0);
        }
        if program == NetpipeAsEtcd {
            let said = members[1].await_log_line("refused a connection from 127.0.0.1");
            assert!(said.contains("invalid peer certificate"), "{said}");
        }
    }
}
