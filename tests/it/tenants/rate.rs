//! `tenant set --rate`. A busy machine can only slow a transfer down, so a limited one must take a
//! minimum time, and an unlimited one must finish although the limit would need many minutes.

use std::io::{self, Read, Write};
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use super::site::TenantFixture;
use super::sockets::REPLY_TIMEOUT;
use crate::checkout;
use crate::converge::agent::Agent;
use crate::fabric::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::support::poll::{until, until_within};
use crate::support::{Host, Namespaces, has_feature, needs};

const PORT: u16 = 90;
const OUTSIDE: &str = "203.0.113.1:90";

/// A TCP connection to a server that listens at [`PORT`].
struct Connection {
    client: TcpStream,
    server: TcpStream,
}

impl Connection {
    fn open(client: &Namespaces, server: &Namespaces, to: &str) -> Self {
        let listener = server.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)));
        let listener = listener.unwrap();
        let to: SocketAddr = to.parse().unwrap();
        let client = until_within(FAILOVER_TIMEOUT, "no connection", || {
            client.run(|| TcpStream::connect_timeout(&to, REPLY_TIMEOUT / 10))
        });
        let (server, _) = listener.accept().unwrap();
        for end in [&client, &server] {
            end.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
            end.set_write_timeout(Some(REPLY_TIMEOUT)).unwrap();
        }
        Self { client, server }
    }

    /// Returns how long these bytes take to the server, and then to the client.
    fn time_each_way(&self, bytes: usize) -> [Duration; 2] {
        [(&self.client, &self.server), (&self.server, &self.client)].map(|(mut from, mut to)| {
            let start = Instant::now();
            thread::scope(|scope| {
                scope.spawn(move || from.write_all(&vec![0; bytes]).unwrap());
                for chunk in vec![0; bytes].chunks_mut(100_000) {
                    to.read_exact(chunk).unwrap();
                    assert!(start.elapsed() < REPLY_TIMEOUT, "the transfer is slow");
                }
            });
            start.elapsed()
        })
    }

    /// 200 kB take 200 ms, less the burst of 10 ms.
    #[track_caller]
    fn assert_at_most_8mbit(&self) {
        let times = self.time_each_way(200_000);
        assert!(times.iter().all(|time| time.as_millis() >= 190), "{times:?}");
    }

    fn assert_above_80kbit(&self) {
        self.time_each_way(4_000_000);
    }
}

fn connect(host: &Host, client: &str, server: &str, to: &str) -> Connection {
    let [client, server] = [client, server].map(|name| host.get_container(name));
    Connection::open(client.namespaces(), server.namespaces(), to)
}

/// The qdiscs of both ends of the first tenant's uplink.
fn show_qdiscs(site: &TenantFixture) -> String {
    let router = site.router_netns_name("acme");
    let script = format!("tc qdisc show dev npr1; tc -n {router} qdisc show dev uplink");
    site.host.sh(&script)
}

/// `acme` and `emca` are the options that place each tenant's network.
fn limit_one_of_two_tenants(site: &mut TenantFixture, acme: &str, emca: &str) {
    site.add_network("shop", "10.1.0.0", &format!("--tenant acme {acme}"));
    site.add_network("back", "10.2.0.0", "--tenant acme");
    site.add_network("blog", "10.1.0.0", &format!("--tenant emca {emca}"));
    site.attach("a1", "shop", "10.1.0.5", "-p 8090:90");
    site.attach("a2", "shop", "10.1.0.6", "");
    site.attach("a3", "back", "10.2.0.5", "");
    site.attach("b1", "blog", "10.1.0.5", "");
    let host = &site.host;
    let open = connect(host, "a1", "far", OUTSIDE);

    let set = host.netpipe("tenant set acme --rate 8mbit").status(0);
    set.stdout_has("at most 8mbit in each direction");
    open.assert_at_most_8mbit();
    connect(host, "a3", "far", "[fd00:203:0:113::1]:90").assert_at_most_8mbit();
    connect(host, "far", "a1", "192.168.7.2:8090").assert_at_most_8mbit();

    host.netpipe("tenant set acme --rate 80kbit").status(0);
    connect(host, "a1", "a2", "10.1.0.6:90").assert_above_80kbit();
    connect(host, "a1", "a3", "10.2.0.5:90").assert_above_80kbit();
    // This fills the tenant's queue for at least a second.
    host.get_container("a2").namespaces().run(|| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        for _ in 0..50 {
            socket.send_to(&[0; 1400], OUTSIDE).unwrap();
        }
    });
    connect(host, "b1", "far", OUTSIDE).assert_above_80kbit();
    host.netpipe("check").status(0);

    let removed = host.netpipe("tenant set acme --rate none").status(0);
    removed.stdout_has("no rate limit");
    open.assert_above_80kbit();
    assert!(!show_qdiscs(site).contains("tbf"));

    host.netpipe("tenant set acme --rate 8mbit").status(0);
    host.netpipe("tenant set acme --exit 192.168.7.3").status(0);
    connect(host, "a1", "far", OUTSIDE).assert_at_most_8mbit();
}

#[test]
fn a_routed_tenant_is_limited_only_to_and_from_the_outside() {
    if needs("nftables") && needs("tbf") {
        limit_one_of_two_tenants(&mut TenantFixture::new(), "", "");
    }
}

#[test]
fn a_tenant_in_a_vlan_is_limited_only_to_and_from_the_outside() {
    if needs("nftables") && needs("tbf") {
        let mut site = TenantFixture::new();
        site.host.start_ovs();
        let [acme, emca] = [10, 20].map(|vlan| format!("--bridge ovs0 --vlan {vlan}"));
        limit_one_of_two_tenants(&mut site, &acme, &emca);
    }
}

/// TCP queues several segments as one packet, which is larger than the burst of a low rate.
#[test]
fn a_rate_that_is_lowered_under_load_does_not_block_the_uplink() {
    if !needs("nftables") || !needs("tbf") {
        return;
    }
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.attach("a1", "shop", "10.1.0.5", "");
    let host = &site.host;
    host.netpipe("tenant set acme --rate 8mbit").status(0);

    let load = connect(host, "a1", "far", OUTSIDE);
    let lowered = thread::scope(|scope| {
        scope.spawn(|| io::copy(&mut io::repeat(0), &mut &load.client).is_ok());
        (&load.server).read_exact(&mut vec![0; 100_000]).unwrap();
        scope.spawn(|| io::copy(&mut &load.server, &mut io::sink()).is_ok());
        let lowered = host.netpipe("tenant set acme --rate 1mbit");
        for end in [&load.client, &load.server] {
            end.shutdown(Shutdown::Both).ok();
        }
        lowered
    });
    lowered.status(0);
    connect(host, "a1", "far", OUTSIDE).time_each_way(10_000);
}

#[test]
fn rate_limit_belongs_to_the_tenant_and_is_repaired() {
    if !needs("nftables") || !needs("tbf") {
        return;
    }
    let site = TenantFixture::new();
    let host = &site.host;
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    host.netpipe("tenant set acme --rate 1gbit").status(0);
    host.netpipe("tenant set acme --rate 1mbit").status(0);
    site.add_network("blog", "10.2.0.0", "--tenant acme");
    host.netpipe("network del shop").status(0);
    host.netpipe("network add blog --tenant acme --exact").status(0);

    let shown = host.netpipe("tenant show acme");
    shown.stdout_has("RATE").stdout_has("1mbit");
    assert_eq!(host.netpipe("tenant show acme --json").json()["rate"], "1mbit");
    host.netpipe("metrics")
        .stdout_has("netpipe_tenant_max_bytes_per_second{tenant=\"acme\"} 125000");
    let limited = show_qdiscs(&site);
    assert_eq!(limited.matches("rate 1Mbit").count(), 2, "{limited}");

    let router = site.router_netns_name("acme");
    let mut damages = vec![
        "tc qdisc del dev npr1 root".to_owned(),
        format!("tc -n {router} qdisc del dev uplink root"),
        "tc qdisc change dev npr1 root handle 6e71: tbf rate 1gbit burst 1mb limit 1mb".to_owned(),
        "tc qdisc add dev npr1 parent 6e71:1 handle 1: pfifo; tc qdisc del dev npr1 parent 6e71:1"
            .to_owned(),
        "ip link del npr1".to_owned(),
        format!("ip netns del {router}"),
    ];
    if has_feature("fq_codel") {
        assert_eq!(limited.matches("fq_codel 6e72:").count(), 2, "{limited}");
        damages[3] = "tc qdisc del dev npr1 parent 6e71:1".to_owned();
    }
    for damage in &damages {
        host.sh(damage);
        host.netpipe("check").status(1);
        host.netpipe("check --repair").status(0);
        host.netpipe("check").status(0);
        assert_eq!(show_qdiscs(&site), limited, "{damage}");
    }

    let agent = Agent::start_settled(host);
    for damage in &damages[..2] {
        host.sh(damage);
        until(damage, || show_qdiscs(&site) == limited);
        agent.settle();
    }
}

#[test]
fn a_refused_rate_changes_nothing() {
    if !needs("nftables") || !needs("tbf") {
        return;
    }
    let site = TenantFixture::new();
    let host = &site.host;
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    host.sh("tc qdisc add dev npr1 root handle 1: tbf rate 5mbit burst 10kb limit 50kb");
    host.netpipe("check").status(0);
    let before = (show_qdiscs(&site), host.dump_store());

    for (line, status, said) in [
        ("acme --rate 1mbit", 3, "tc qdisc del dev npr1 root"),
        ("acme --rate 10MB/s", 2, "80mbit"),
        ("acme --rate 0", 2, "--rate"),
        ("acne --rate 1mbit", 4, "did you mean `acme`"),
    ] {
        let refused = host.netpipe(format!("tenant set {line}"));
        refused.status(status).stderr_has(said);
        assert_eq!((show_qdiscs(&site), host.dump_store()), before, "{line}");
    }
}

#[test]
fn a_host_without_the_router_refuses_a_rate_that_its_kernel_lacks() {
    if !needs("nftables") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(1, 1, "");
    scene.add_tenant_network(1, "acme", "");
    let set = scene.run_until_store_responds(1, "tenant set acme --rate 8mbit");
    if has_feature("tbf") {
        set.status(0);
    } else {
        set.status(1).stderr_has("kernel has no tbf support");
        scene.run_until_ok(1, "tenant show acme").stdout_lacks("8mbit");
    }
}

#[test]
fn each_host_limits_external_traffic_but_not_traffic_between_hosts() {
    if !needs("nftables") || !needs("tbf") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(3, 2, "");
    scene.add_tenant_network(1, "acme", "");
    scene.run_until_ok(1, "tenant set acme --rate 8mbit");
    assert_eq!(scene.find_router_netns(2, "acme"), None);

    let web = scene.start_container(1, "acme", 5);
    let web = web.container.namespaces();
    scene.run_until_ok(1, "attach netns:acme-5 net:acme --service api --publish fabric:7000:90");
    Connection::open(scene.host(3).namespaces(), web, "192.0.2.2:7000").assert_at_most_8mbit();

    let job = scene.start_container(2, "acme", 6);
    scene.run_until_ok(1, "tenant set acme --rate 80kbit");
    until_within(FAILOVER_TIMEOUT, "h2 keeps the old rate", || {
        scene.host(2).sh("tc qdisc show dev npr1").contains("rate 80Kbit")
    });
    Connection::open(job.container.namespaces(), web, "10.1.0.5:90").assert_above_80kbit();
}

/// NETPIPE_TEST_OLD_PROGRAM names the last release's `netpipe`, which asks what each agent can read.
#[test]
fn either_release_sets_a_rate_beside_the_others_agent() {
    let old = std::env::var("NETPIPE_TEST_OLD_PROGRAM");
    let scene = FabricFixture::new(2);
    scene.set_netpipe_binary(2, old.as_deref().unwrap_or(checkout::netpipe_binary()));
    let token = scene.init_fabric("");
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene.add_tenant_network(1, "acme", "");
    until_within(FAILOVER_TIMEOUT, "an agent is not recorded", || {
        scene.list_store_keys(1, "agents/").len() == 2
    });

    for number in [1, 2] {
        let line = format!("tenant set acme --rate {number}mbit");
        scene.run_until_store_responds(number, &line).status(0);
    }
}
