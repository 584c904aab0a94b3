//! Endpoints that are written as URLs. etcdctl 3.4 passes them on to the server as they are.

use super::{ALONE, run, serve_at};
use crate::server::{Etcd34, NetpipeAsEtcd, ServerProgram, free_port};

/// A command, whether it succeeds, and the start of its output.
type Outcome = (String, bool, String);

/// Asks a server of a version by its URL, with etcdctl 3.4.
fn outcomes(version: ServerProgram) -> Vec<Outcome> {
    let url = format!("http://127.0.0.1:{}", free_port());
    let etcd = serve_at(version, &url, ALONE);
    let ctl = |line: &str| {
        let mut command = etcd.etcdctl_of_release(Etcd34);
        let output = run(command.args(["--endpoints", &url]).args(line.split(' ')), "");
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
    let [theirs, ours] = [Etcd34, NetpipeAsEtcd].map(outcomes);
    assert_eq!(ours, theirs);
    assert!(ours.iter().all(|(_, done, _)| *done), "{ours:?}");
}
