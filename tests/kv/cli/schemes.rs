//! Endpoints that are written as URLs. etcdctl 3.4 passes them on to the server as they are.

use super::run;
use super::server::{Etcd, OWN};

/// What becomes of a command: whether it succeeds, and how what it prints begins.
type Outcome = (String, bool, String);

/// Asks a server of a version by its URL, with etcdctl 3.4.
fn outcomes(version: &'static str) -> Vec<Outcome> {
    let address = format!("127.0.0.1:{}", crate::free_port());
    let peer = "http://127.0.0.1:1";
    let variables = [
        ("ETCD_NAME", "a"),
        ("ETCD_LISTEN_PEER_URLS", "http://127.0.0.1:0"),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", peer),
        ("ETCD_INITIAL_CLUSTER", &format!("a={peer}")),
    ];
    let etcd = Etcd::member(version, &address, &variables);
    let url = format!("http://{address}");
    let ctl = |line: &str| {
        let mut command = etcd.etcdctl_of("34");
        let output = run(
            command.args(["--endpoints", &url]).args(line.split(' ')),
            "",
        );
        let said = String::from_utf8(output.stdout).unwrap();
        (output.status.success(), said)
    };
    let (_, members) = ctl("member list");
    let member = members.split(',').next().unwrap();
    let lines = [
        "endpoint status",
        "endpoint status --cluster",
        "endpoint health --cluster",
        "endpoint hashkv",
        "defrag --cluster",
        "move-leader ID",
        "put a 1",
        "get a",
    ];
    let outcome = |line: &str| {
        let (done, said) = ctl(&line.replace("ID", member));
        // Ids, hashes and times follow.
        let said = said.replace(&url, "URL").replace(member, "ID");
        let begin = said.split([',', ':']).next().unwrap();
        (line.to_owned(), done, begin.to_owned())
    };
    lines.map(outcome).into()
}

#[test]
fn etcdctl_34_may_write_endpoints_with_a_scheme() {
    let [theirs, ours] = ["34", OWN].map(outcomes);
    assert_eq!(ours, theirs);
    assert!(ours.iter().all(|(_, done, _)| *done), "{ours:?}");
}
