//! One certificate that is everything, as `openssl req -x509` makes it: the servers', the clients'
//! and the CA.

use std::path::Path;
use std::process::Command;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

use super::servers::{Etcd, etcdctl};
use crate::checkout;
use crate::free_port;

fn make(directory: &Path, name: &str) -> [String; 2] {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let cert = params.self_signed(&key).unwrap();
    let pair = [
        (format!("{name}.crt"), cert.pem()),
        (format!("{name}.key"), key.serialize_pem()),
    ];
    pair.map(|(file, pem)| {
        let path = directory.join(file);
        std::fs::write(&path, pem).unwrap();
        path.to_str().unwrap().to_owned()
    })
}

type Start = fn(&[String]) -> Etcd;

/// Two members that are reached with this certificate alone, and their ports for clients.
fn cluster(start: Start, [cert, key]: &[String; 2]) -> [(Etcd, u16); 2] {
    let peers = [free_port(), free_port()].map(|port| format!("https://127.0.0.1:{port}"));
    let initial = format!("--initial-cluster=m0={},m1={}", peers[0], peers[1]);
    let members = [0, 1].map(|number| {
        let (port, peer) = (free_port(), &peers[number]);
        let mut flags = vec![
            format!("--name=m{number}"),
            format!("--listen-client-urls=https://127.0.0.1:{port}"),
            format!("--advertise-client-urls=https://127.0.0.1:{port}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            initial.clone(),
        ];
        for side in ["", "peer-"] {
            flags.extend([
                format!("--{side}cert-file={cert}"),
                format!("--{side}key-file={key}"),
                format!("--{side}trusted-ca-file={cert}"),
                format!("--{side}client-cert-auth"),
            ]);
        }
        (start(&flags), port)
    });
    // They serve once they have agreed, so that peers have met.
    members.map(|(member, port)| (member.wait(), port))
}

/// Runs netpipe's own client.
fn netpipe(args: &[&str]) -> std::process::Output {
    let mut command = Command::new(checkout::program());
    command.arg("kv").args(args).output().unwrap()
}

#[test]
fn one_certificate_is_enough_for_everything() {
    let directory = tempfile::tempdir().unwrap();
    let own = make(directory.path(), "own");
    let other = make(directory.path(), "other");
    let servers: [(Start, bool); 2] = [(Etcd::start, false), (Etcd::netpipe, true)];
    for (start, is_ours) in servers {
        let [(_first, port), (second, other_port)] = cluster(start, &own);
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
        if is_ours {
            let said = second.says("refused a connection from 127.0.0.1");
            assert!(said.contains("invalid peer certificate"), "{said}");
        }
    }
}
