//! Invalid requests for tenants, NAT and published ports.

use std::net::{TcpListener, UdpSocket};

use super::{BadInputCase, assert_all_rejected, bad, new_test_host};
use crate::support::Host;

/// Each row has a command line that is split at spaces, an exit status, a message and a hint.
fn refuses_lines(make: impl Fn() -> Host, rows: &[(&str, i32, &str, &str)]) {
    let words: Vec<Vec<&str>> = rows.iter().map(|row| row.0.split(' ').collect()).collect();
    let rows = rows.iter().zip(&words);
    let table: Vec<BadInputCase<'_>> =
        rows.map(|(row, words)| bad(words, row.1, row.2, row.3)).collect();
    assert_all_rejected(make, &table);
}

fn with_tenants() -> Host {
    let host = new_test_host();
    host.add_container("web");
    host.sh("ip address add 192.0.2.1/24 dev nic0 && ip address add 2001:db8::1/64 dev nic0 nodad");
    for line in [
        "network add shop --tenant acme --subnet 10.1.0.0/24",
        "network add vault --tenant acme --subnet 10.2.0.0/24 --internal",
        "network add lan --bridge br0 --nat --subnet 10.3.0.0/24",
        "network add plain --bridge br1 --vlan 7 --subnet 10.4.0.0/24",
        "attach netns:web net:shop -p 8080:80 -p 5000-5009:5000-5009/udp",
    ] {
        host.netpipe(line).status(0);
    }
    host
}

#[test]
#[rustfmt::skip]
fn bad_network_and_tenant_commands_are_refused() {
    let other = "another --subnet";
    refuses_lines(with_tenants, &[
        ("network add x --tenant acme --subnet 10.1.0.128/25", 3, "overlaps 10.1.0.0/24 of network `shop`, of the same tenant", other),
        ("network add x --tenant emca --subnet 192.0.0.0/16", 3, "192.0.2.1/24 on `nic0`", other),
        ("network add x --tenant emca --subnet 2001:db8::/48", 3, "2001:db8::1/64 on `nic0`", other),
        ("network add x --bridge br2 --nat --subnet 192.0.2.0/24", 3, "a network of the host", other),
        ("network add x --bridge br2 --nat --subnet 10.3.0.0/16", 3, "`lan`, which has NAT too", other),
        ("network add x --tenant emca --subnet 169.254.0.0/24", 2, "reserved for links", other),
        ("network add x --tenant emca --subnet 10.9.0.0/31", 2, "no room", "larger"),
        ("network add x --tenant emca --subnet fd00::/64 --gateway fe80::1", 2, "outside the subnets", "--gateway"),
        ("network add x --tenant a/b", 2, "not a tenant's name", "letters"),
        ("network add x --tenant .", 2, "not a tenant's name", "letters"),
        ("network add x --tenant emca --nat --bridge br2", 2, "--nat applies only to a network without", "omit it"),
        ("network add x --internal --subnet 10.9.0.0/24", 2, "--internal applies only to", "--tenant"),
        ("network add x --ipv6 --subnet 10.9.0.0/24", 2, "--ipv6 applies only to", "--subnet"),
        ("network add x --nat", 2, "--nat requires --bridge", "--bridge"),
        ("network add x --nat --bridge br2 --vlan auto", 2, "without --vlan", "--tenant"),
        ("network add x --nat --bridge nic0", 3, "not a bridge", ""),
        ("network add x --tenant emca --bridge br2", 2, "requires a VLAN", "--vlan auto"),
        ("network add x --carried-by fabric", 2, "applies only to a VLAN", "--vlan"),
        ("network add x --vlan 9 --carried-by switch", 2, "a carrier", "`trunk`"),
        ("network add x --vlan 9 --layer2 --carried-by trunk", 2, "contradicts", "omit one"),
        ("network add plain --carried-by fabric", 2, "only a tenant's VLAN", "--tenant"),
        ("network add x --tenant emca --bridge br2 --vlan 1", 3, "the host itself is in VLAN 1", "--vlan"),
        ("network add x --tenant emca --bridge br1 --vlan 7", 3, "network `plain` is in VLAN 7", "--vlan"),
        ("network add shop --tenant emca", 3, "belongs to tenant `acme`", "another name"),
        ("network del shop", 3, "still has 1 registered", "ip list shop"),
        ("tenant del acme", 3, "`shop` still has 1 registered", "ip list shop"),
        ("tenant show acne", 4, "no such tenant: acne", "`acme`"),
        ("bridge del br0", 3, "the gateway of network `lan`", "network del lan"),
    ]);
}

#[test]
#[rustfmt::skip]
fn bad_attachments_to_managed_networks_are_refused() {
    let (form, chosen) = ("8080:80", "netpipe chooses");
    refuses_lines(with_tenants, &[
        ("attach netns:blue net:shop -p 80", 2, "the host's port and the container's", form),
        ("attach netns:blue net:shop -p 0:80", 2, "from 1 to 65535", form),
        ("attach netns:blue net:shop -p 70000:80", 2, "from 1 to 65535", form),
        ("attach netns:blue net:shop -p 1:1/sctp", 2, "`sctp` is not", "tcp or udp"),
        ("attach netns:blue net:shop -p 1-2:1", 2, "differ in length", form),
        ("attach netns:blue net:shop -p 1-40000:1-40000 -p 1-40000:1-40000/udp", 2, "more than the 65535", ""),
        ("attach netns:blue net:shop -p 1:1 -p 127.0.0.1:1:2", 2, "published twice", ""),
        ("attach netns:blue net:shop -p [::1]:1:1", 2, "no port can be published at ::1", "127.0.0.1"),
        ("attach netns:blue net:shop -p [::]:1:1", 2, "no fixed address of that family", ""),
        ("attach netns:blue net:shop -p 192.0.2.7:1:1", 2, "not an address of this host", "ip address"),
        ("attach netns:blue net:lan -p 192.0.2.1:8080:1", 3, "8080/tcp is already in use by `netns:web`", "detach netns:web eth1"),
        ("attach netns:blue net:shop -p 5003:1/udp", 3, "5003/udp is already in use by `netns:web`", "another port"),
        ("attach netns:blue net:vault -p 1:1", 2, "the network is internal", "outbound access"),
        ("attach netns:blue lan9 10.9.0.5/24 -p 1:1", 2, "not the gateway of this link", "--nat"),
        ("attach netns:blue net:shop --alias a..b", 2, "not a DNS name", "letters"),
        ("attach netns:blue net:shop 10.2.0.5/24", 2, "not an address of network `shop`", chosen),
        ("attach netns:blue net:shop 10.1.0.5/16", 2, "not an address of network `shop`", chosen),
        ("attach netns:blue net:shop 10.1.0.1/24", 3, "the gateway of network `shop`", ""),
        ("attach netns:blue net:shop 10.1.0.1/24 --reserved", 2, "the gateway of network `shop`", chosen),
        ("attach netns:blue net:shop 10.1.0.2/24", 3, "10.1.0.2", ""),
        ("attach netns:blue net:shop 10.1.0.5/24@10.1.0.9", 2, "not the gateway", chosen),
        ("attach netns:blue net:shop none", 2, "needs one of its addresses", chosen),
        ("attach netns:blue net:shop dhcp", 2, "needs broadcasts", "fixed"),
        ("attach netns:blue net:shop 10.1.0.5/24 --no-register", 2, "requires a network", "--no-register"),
        ("attach netns:blue net:shop --vlan 5", 2, "or a VLAN", "--vlan"),
        ("attach netns:blue routed:npr1 10.1.0.5/24", 2, "needs a routed network", "net:NAME"),
        ("attach netns:blue lan9 auto --network shop", 3, "gateway is not on this link", "net:shop"),
        ("attach netns:web net:vault -i eth1", 3, "is already attached", "--exact"),
    ]);
}

#[test]
fn publishing_a_bound_port_is_refused_and_names_the_process() {
    let host = with_tenants();
    let bind = || (TcpListener::bind("127.0.0.1:81").unwrap(), UdpSocket::bind("[::]:82").unwrap());
    let _sockets = host.namespaces().run(bind);
    let before = host.snapshot();
    for (port, says) in [("81:80", "81/tcp"), ("192.0.2.1:82:80/udp", "82/udp")] {
        let run = host.netpipe(["attach", "netns:blue", "net:shop", "-p", port]).status(3);
        let run = run.stderr_has(&format!("port {says} is already in use by process"));
        run.stderr_has(&format!("pid {}", std::process::id()));
    }
    before.assert_same(&host.snapshot());
    host.netpipe("attach netns:blue net:shop -p 192.0.2.1:81:80 -p 82:80").status(0);
}

#[test]
fn a_removed_containers_port_can_be_published_again() {
    let host = with_tenants();
    host.remove_container(host.get_container("web"));
    host.netpipe("attach netns:blue net:lan -p 8080:80").status(0);
    host.netpipe("check").status(0).stdout_lacks("netns:web");
}

#[test]
fn another_state_directory_leaves_tenants_alone() {
    let host = with_tenants();
    let other = format!("--state-dir {}", host.directory().join("other").display());
    let before = host.snapshot();
    let run = host.netpipe(format!("{other} network add x --tenant acme").as_str());
    run.status(3).stderr_has("another state directory has tenants");
    for command in ["gc --force", "check --repair", "tenant del acme"] {
        host.netpipe(format!("{other} {command}").as_str()).status(0);
    }
    before.assert_same(&host.snapshot());
    host.netpipe("check").status(0);
}
