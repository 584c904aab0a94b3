//! The queries of a tenant with an exit leave by that exit, or not at all.

use std::net::UdpSocket;

use super::tenants::{A, build_query, query_udp};
use super::{PATIENCE, SERVFAIL, Scene, Server, response, start_dnsmasq};
use crate::support::needs;
use crate::support::poll::until;

#[test]
fn tenant_queries_are_forwarded_only_through_its_exit() {
    if !needs("nftables") {
        return;
    }
    let scene = Scene::new("nameserver 127.0.0.53");
    let host = &scene.host;
    let _stub = start_dnsmasq(host, "--listen-address=127.0.0.53 --address=/test/192.0.2.99");
    let vpn = host.add_container("vpn");
    host.sh(
        "set -e; ip link add vpn0 up type veth peer name eth0 netns vpn; ip -n vpn link set eth0 up
        ip address add 10.8.0.2/24 dev vpn0; ip -n vpn address add 10.8.0.1/24 dev eth0
        ip route add default via 10.8.0.1 table 9",
    );
    let [app, page] = [("app", "shop"), ("page", "blog")].map(|(name, network)| {
        host.netpipe(format!("network add {network} --tenant {network} --subnet 10.1.0.0/24"))
            .status(0);
        let container = host.add_container(name);
        host.netpipe(format!("attach netns:{name} net:{network} 10.1.0.5/24")).status(0);
        container
    });
    let told = |client, name| until(name, || query_udp(client, "10.1.0.1", &build_query(name, A)));
    let failure = SERVFAIL.to_string();
    until("the stub is not asked", || told(&app, "far.test") == "192.0.2.99");

    // The stub resolver would forward the query from the host, bypassing the exit.
    host.netpipe("network add shop --exit vpn0").status(0);
    assert_eq!(told(&app, "far.test"), failure);
    assert_eq!(told(&app, "app"), "10.1.0.5");
    assert_eq!(told(&page, "far.test"), "192.0.2.99");
    assert!(app.sh("nft list tables").contains("netpipe-dns-guard"));

    // A resolver in a container, at a published port of the host, would bypass the exit too.
    host.netpipe("attach netns:page net:blog 10.1.0.5/24 -p 10.8.0.2:53:5353/udp").status(0);
    let resolver = page.namespaces().run(|| UdpSocket::bind("0.0.0.0:5353")).unwrap();
    resolver.set_nonblocking(true).unwrap();
    scene.set_resolv_conf("nameserver 10.8.0.2\noptions timeout:1");
    assert_eq!(told(&app, "secret.test"), failure);
    assert!(resolver.recv(&mut [0; 512]).is_err());
    scene.set_resolv_conf("nameserver 127.0.0.53");

    // The VPN's server is listed after one that the exit does not reach.
    host.sh(
        "set -e; mkdir -p /run/systemd/resolve
        printf 'nameserver 192.168.7.1\\nnameserver 10.8.0.1\\n' >/run/systemd/resolve/resolv.conf",
    );
    let server = Server(vpn.namespaces().run(|| UdpSocket::bind("10.8.0.1:53")).unwrap());
    server.0.set_read_timeout(PATIENCE).unwrap();
    std::thread::scope(|scope| {
        let answer = scope.spawn(|| told(&app, "far.test"));
        let (query, from) = server.asked();
        assert_eq!(from.ip().to_string(), "10.8.0.2");
        server.say(from, &response(&query, 0, 1));
        assert_eq!(answer.join().unwrap(), "192.0.2.0");
    });

    scene.set_resolv_conf("nameserver 127.0.0.53\noptions timeout:1");
    host.sh("ip link del vpn0");
    assert_eq!(told(&app, "other.test"), failure);
    assert_eq!(told(&app, "app"), "10.1.0.5");

    host.netpipe("network add shop --no-exit").status(0);
    assert_eq!(told(&app, "far.test"), "192.0.2.99");
    assert_eq!(app.sh("nft list tables"), "");
}
