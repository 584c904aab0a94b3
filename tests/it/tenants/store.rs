//! Containers do not reach the store, however its endpoints are written.

use std::{fs, thread};

use super::site::{PROBE_TIMEOUT, TenantFixture};
use super::sockets::{EchoClient, Protocol, REPLY_TIMEOUT};
use crate::converge::agent::Agent;
use crate::support::server::{Etcd35, TestKvServer};
use crate::support::{Namespaces, needs, poll};

/// A tenant's container `a1`, and `n1` on a bridge with NAT.
fn site() -> TenantFixture {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("lan", "10.5.0.0", "--bridge br0 --nat");
    site.attach("a1", "shop", "10.1.0.5", "");
    site.attach("n1", "lan", "10.5.0.5", "");
    site
}

/// Starts an etcd that listens at all addresses of `place`, one of which is `address`.
fn start_etcd(place: &Namespaces, address: &str) -> TestKvServer {
    TestKvServer::new(Etcd35, &format!("http://{address}:2379"))
        .in_namespaces(place)
        .with_options("--listen-client-urls http://[::]:2379 --listen-peer-urls http://[::]:2380")
        .spawn_and_await_serving()
}

fn use_store(site: &TenantFixture, urls: &str) {
    let root = site.host.directory().display();
    let line = format!("setup --root {root} --kv {urls}");
    site.host.netpipe(line).status(0);
    site.host.netpipe("check").status(0);
}

/// Asserts that both containers connect to the `open` addresses, and only the host to the `closed`
/// ones.
#[track_caller]
fn assert_connections(site: &TenantFixture, open: &[&str], closed: &[&str]) {
    let connects = |from: &Namespaces, to: &str, wait| {
        EchoClient::connect(from, Protocol::Tcp, None, to.parse().unwrap(), wait).is_ok()
    };
    let containers = ["a1", "n1"].map(|name| site.host.get_container(name));
    for to in closed {
        assert!(connects(site.host.namespaces(), to, REPLY_TIMEOUT), "{to}");
    }

    for (addresses, is_open, wait) in [(open, true, REPLY_TIMEOUT), (closed, false, PROBE_TIMEOUT)]
    {
        thread::scope(|scope| {
            for (index, from) in containers.iter().map(|it| it.namespaces()).enumerate() {
                for to in addresses {
                    scope.spawn(move || {
                        assert_eq!(connects(from, to, wait), is_open, "{index}: {to}");
                    });
                }
            }
        });
    }
}

#[test]
fn a_store_on_another_machine_is_closed_by_address_and_by_name() {
    if !needs("nftables") {
        return;
    }
    let site = site();
    let host = &site.host;
    let far = host.get_container("far");
    // Without this address, Go believes that an IPv6 socket cannot serve both families.
    far.sh("ip address add 127.0.0.1/8 dev lo");
    let _etcd = start_etcd(far.namespaces(), "203.0.113.1");
    let web = ["203.0.113.1:80", "[fd00:203:0:113::1]:80"];
    let first = ["203.0.113.1:2379", "[fd00:203:0:113::1]:2379"];
    let second = ["192.168.7.9:2379", "[fd00:192:168:7::9]:2379"];
    assert_connections(&site, &first, &[]);

    use_store(&site, "http://203.0.113.1,[fd00:203:0:113::1]:2379");
    assert_connections(&site, &[web, second].concat(), &[first[0], first[1], "203.0.113.1:2380"]);

    let hosts = host.directory().join("hosts");
    fs::write(&hosts, "192.168.7.9 db.test\nfd00:192:168:7::9 db.test\n").unwrap();
    host.sh(&format!("mount --bind {} /etc/hosts", hosts.display()));
    use_store(&site, "http://db.test");
    host.add_container("a2");
    host.netpipe("attach netns:a2 net:shop -p 8080:80").status(0);
    // The etcd names its first address in its list of members.
    assert_connections(&site, &web, &[second[0], second[1], first[0]]);

    host.sh("nft flush ruleset");
    fs::write(&hosts, "203.0.113.1 db.test\n").unwrap();
    host.netpipe("check --repair").status(0);
    assert_connections(&site, &second, &first[..1]);
}

#[test]
fn a_name_that_does_not_resolve_keeps_its_last_address() {
    if !needs("nftables") {
        return;
    }
    let site = site();
    let host = &site.host;
    let _etcd = start_etcd(host.get_container("far").namespaces(), "203.0.113.1");
    let hosts = host.directory().join("hosts");
    let nsswitch = host.directory().join("nsswitch.conf");
    fs::write(&hosts, "192.168.7.9 db.test\n").unwrap();
    fs::write(&nsswitch, "hosts: files\n").unwrap();
    host.sh(&format!(
        "mount --bind {} /etc/hosts && mount --bind {} /etc/nsswitch.conf",
        hosts.display(),
        nsswitch.display()
    ));
    // The first endpoint keeps the store usable. Port 80 is that of the web servers.
    use_store(&site, "http://203.0.113.1,http://db.test:80,http://other.test:4001");

    fs::write(&hosts, "").unwrap();
    host.sh("nft flush ruleset");
    host.netpipe("check --repair").status(0);
    assert_connections(&site, &["203.0.113.1:80"], &["192.168.7.9:80"]);

    let _agent = Agent::start_settled(host);
    for address in ["192.168.8.9", "203.0.113.1"] {
        // The other name keeps the agent trying, after the events of its start have ended.
        fs::write(&hosts, format!("{address} db.test\n")).unwrap();
        poll::until("the agent closes the new address", || {
            host.sh("nft list ruleset").contains(&format!("{address} . tcp . 80"))
        });
    }
}

#[test]
fn a_store_on_the_host_is_closed_at_every_address() {
    if !needs("nftables") {
        return;
    }
    let site = site();
    site.host.sh("set -e; ip link set lo up
        nft 'table ip engine { chain ports { type nat hook prerouting priority dstnat;
          ip daddr 192.168.7.3 tcp dport { 2379, 8080 } dnat to 192.168.8.9:80; }; }'");
    let _etcd = start_etcd(site.host.namespaces(), "127.0.0.1");

    use_store(&site, "127.0.0.1");

    site.assert_reachability("n1 10.5.0.1:81 host");
    let closed = ["10.5.0.1:2379", "[fd00:10:5::1]:2379", "192.168.7.2:2379", "192.168.7.3:2379"];
    assert_connections(&site, &["192.168.7.3:8080"], &closed);
}

#[test]
fn a_store_on_the_host_is_closed_to_a_drivers_own_bridge() {
    if !needs("nftables") {
        return;
    }
    let site = TenantFixture::new();
    let host = &site.host;
    host.sh("ip link set lo up");
    let _etcd = start_etcd(host.namespaces(), "127.0.0.1");
    use_store(&site, "127.0.0.1");

    // The drivers' bridges are recognised by their names.
    let app = host.add_container("app");
    host.netpipe("bridge add npb0123456789ab --address 10.5.0.1/24").status(0);
    host.netpipe("attach netns:app npb0123456789ab 10.5.0.5/24").status(0);
    let connects = |wait| {
        let store = "10.5.0.1:2379".parse().unwrap();
        EchoClient::connect(app.namespaces(), Protocol::Tcp, None, store, wait).is_ok()
    };
    assert!(connects(REPLY_TIMEOUT));

    host.netpipe("check --repair").status(0);
    assert!(!connects(PROBE_TIMEOUT));
    assert!(app.eventually_reaches("10.5.0.1"));
}
