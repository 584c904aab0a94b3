//! The DNS server answers names from the host's /etc/hosts.

use std::fs;

use super::{Client, NOERROR, NXDOMAIN, PATIENT, Scene, build_a_query, gist};

const HOSTS: &str = "127.0.1.1 itself nas\n0.0.0.0 blocked\nfe80::1 near\n# 192.0.2.9 comment\n\
    192.0.2.1\tNAS.lan nas # comment\n192.0.2.2 nas db\n192.0.2.1 nas\nfd00::3 six\r\nnonsense bad";

#[test]
fn containers_resolve_names_from_the_hosts_etc_hosts() {
    let scene = Scene::new(&format!("nameserver 127.0.0.2\n{PATIENT}"));
    let (server, client) = (scene.server("127.0.0.2"), Client::new(&scene.web));
    let file = scene.host.directory().join("hosts");
    fs::write(&file, HOSTS).unwrap();
    let mount = format!("mount --bind {} /etc/hosts", file.display());
    scene.host.sh(&mount);
    let ask = |name: &str, kind: u8| {
        let mut question = build_a_query(1, name);
        let at = question.len() - 3;
        question[at] = kind;
        client.0.send(&question).unwrap();
    };
    let (a, ptr, mx, aaaa) = (1, 12, 15, 28);
    let known: [(&str, u8, u8, &[u8]); 6] = [
        ("nas.LAN", a, 1, &[192, 0, 2, 1]),
        ("nas", a, 2, &[192, 0, 2, 2]),
        ("nas", aaaa, 0, &[]),
        ("six", aaaa, 1, &[0, 3]),
        ("1.2.0.192.in-addr.arpa", ptr, 1, b"\x03NAS\x03lan\0"),
        // A container's name takes precedence over /etc/hosts.
        ("db", a, 1, &[10, 0, 0, 6]),
    ];
    for (name, kind, count, end) in known {
        ask(name, kind);
        let told = client.told();
        assert_eq!(gist(&told), (1, NOERROR, count), "{name}");
        assert!(told.ends_with(end), "{name}: {told:?}");
    }
    let is_passed_on = |name: &str, kind: u8| {
        ask(name, kind);
        server.answer(NXDOMAIN, 0);
        assert_eq!(gist(&client.told()), (1, NXDOMAIN, 0), "{name}");
    };
    for name in ["itself", "blocked", "near", "comment", "bad"] {
        is_passed_on(name, a);
    }
    is_passed_on("nas.lan", mx);
    fs::write(&file, "192.0.2.4 new").unwrap();
    is_passed_on("nas", a);
    ask("new", a);
    assert!(client.told().ends_with(&[192, 0, 2, 4]));
}
