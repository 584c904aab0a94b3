//! Other programs' interfaces, whose names may have any bytes.

use crate::support::Host;

/// Creates two links whose names differ only in a byte that is not UTF-8, and all that can carry
/// such a name.
const LATIN_1: &str = r#"one=$(printf 'b\374ro') two=$(printf 'b\366ro')
ip link add "$one" type bridge && ip link add "$two" type veth peer name plain &&
ip link set "$one" alias "$two" up && ip link property add dev plain altname "x$one" &&
ip address add 10.9.0.1/24 dev "$one" &&
ip route add 10.8.0.0/24 dev "$one" table 7 && ip rule add iif "$one" lookup 7"#;

#[test]
fn a_name_that_is_not_utf8_breaks_no_command() {
    let host = Host::new();
    let a = host.add_container("a");
    host.add_container("b");
    host.netpipe("attach netns:a br0 10.0.0.5/24").status(0);
    host.sh(LATIN_1);
    a.sh(LATIN_1);
    host.sh(r"touch /run/netns/$(printf 'n\374')");
    for line in [
        "bridge add br0 --address 10.0.0.1/24",
        "attach netns:b br0 10.0.0.6/24",
        "attach netns:a br1 10.1.0.5/24",
        "trace netns:a netns:b",
        "trace host 10.9.0.1",
        "list",
        "check",
        "graph",
        "export",
        "gc",
        "netns list",
        "detach netns:a --all --dry-run",
    ] {
        host.netpipe(line).status(0);
    }
    let stats = host.netpipe("stats netns:a --json").status(0).json();
    let all = stats["containers"][0]["interfaces"].as_array().unwrap();
    for name in ["eth1", r"b\xfcro", r"b\xf6ro"] {
        assert!(all.iter().any(|one| one["ifname"] == name), "{stats}");
    }
}
