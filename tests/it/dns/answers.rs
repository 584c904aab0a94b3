//! The order of records in the agent's DNS responses, and queries from small devices.

use std::collections::BTreeSet;

use super::{Client, NOERROR, Scene, build_a_query, gist};
use crate::support::poll::until;

#[test]
fn each_replica_comes_first_in_some_answers() {
    let scene = Scene::new("");
    for last in [11, 12, 13] {
        scene.host.add_container(&format!("app{last}"));
        let line = format!("attach netns:app{last} br0 10.0.0.{last}/24 --alias app");
        scene.host.netpipe(line).status(0);
    }
    let client = Client::new(&scene.web);
    let ask = || {
        client.ask(7, "app.netpipe.internal");
        client.told()
    };
    until("a replica is missing", || gist(&ask()) == (7, NOERROR, 3));
    // A record has 16 bytes, and ends with the address.
    let first = build_a_query(7, "app.netpipe.internal").len() + 15;
    let firsts: BTreeSet<_> = (0..200).map(|_| ask()[first]).collect();
    assert_eq!(firsts, [11, 12, 13].into());
}

#[test]
fn a_query_without_a_checksum_is_answered() {
    let scene = Scene::new("");
    let file = scene.host.directory().join("query");
    std::fs::write(&file, build_a_query(7, "db")).unwrap();
    // The option is SO_NO_CHECK.
    let script = format!(
        r#"python3 -c 'import socket, sys
client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
client.setsockopt(socket.SOL_SOCKET, 11, 1)
client.settimeout(40)
client.sendto(sys.stdin.buffer.read(), ("10.0.0.1", 53))
print(socket.inet_ntoa(client.recv(512)[-4:]))' <{}"#,
        file.display()
    );
    assert_eq!(scene.web.sh(&script), "10.0.0.6\n");
}
