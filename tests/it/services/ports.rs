//! Ports that the backends of a service share, and ports on every host.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use super::scene::{await_backends, probe_backend_names, query_backend};
use crate::access::scene::AccessFixture as OneHost;
use crate::fabric::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::support::poll::until_within;
use crate::support::{Container, Namespaces, RunOutput, needs};
use crate::tenants::sockets::{EchoClient, EchoServers, PROTOCOLS, Protocol, REPLY_TIMEOUT};

/// How long to wait for a reply that must not come.
const SILENCE: Duration = Duration::from_millis(700);

const SHARER: &str = "a backend of service `api` in tenant `acme`";

/// A container, its options, and the status and a part of the error.
const REFUSED: [(&str, &str, i32, &str); 10] = [
    ("web", "--publish 8080:80", 3, SHARER),
    ("web", "--publish 8443:80", 3, SHARER),
    ("web", "--service web --publish fabric:8443:80", 3, SHARER),
    ("guest", "--service api --publish 8080:80", 3, SHARER),
    ("web", "--service api --publish fabric:8080:80", 3, "as that backend does"),
    ("web", "--service api --publish 127.0.0.1:8080:80", 3, "as that backend does"),
    ("web", "--publish fabric:81:80", 2, "needs a service"),
    ("web", "--service web --publish fabric:9000:80", 3, "process `"),
    ("web", "--service web --publish fabric:61053:80/udp", 3, "DNS server"),
    ("web", "--service web --publish fabric:1-1025:1-1025", 2, "the 1024"),
];

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn the_backends_of_one_host_share_their_ports_and_refusals_change_nothing() {
    if !needs("nftables") {
        return;
    }
    let mut scene = OneHost::new();
    scene.add_network("shop", &[]);
    scene.add_network("blog", &["--tenant", "other"]);
    let ports = "--publish 8080:80 --publish 8080:80/udp --publish fabric:8443:81 --publish fabric:8443:81/udp";
    for name in ["api1", "api2"] {
        scene.attach(name, "shop", &words(&format!("--service api {ports}")));
    }
    let (host, world) = (scene.ips("host"), scene.container("world"));
    for port in [8080, 8443] {
        await_backends(world.namespaces(), &host, port, "api1 api2");
        await_backends(scene.host.namespaces(), &[[127, 0, 0, 1].into()], port, "api1 api2");
    }

    scene.ensure_container("web", "shop");
    scene.ensure_container("guest", "blog");
    let listen = || TcpListener::bind("0.0.0.0:9000").unwrap();
    let _socket = scene.host.namespaces().run(listen);
    let store = scene.host.dump_store();
    for (name, options, status, why) in REFUSED {
        let network = if name == "guest" { "blog" } else { "shop" };
        for options in [format!("{options} --dry-run"), options.to_owned()] {
            let line = scene.attach_args(name, network, &words(&options));
            scene.host.netpipe(&line[..]).status(status).stderr_has(why);
        }
    }
    for (options, status) in [("--service web", 3), ("--no-service", 2)] {
        let line = format!("attach netns:api1 net:shop {options}");
        scene.host.netpipe(line).status(status);
    }
    assert_eq!(scene.host.dump_store(), store);

    // The last backend's port is free at once, although its entry stays until `gc`.
    scene.host.netpipe("detach netns:api1").status(0);
    await_backends(world.namespaces(), &host, 8443, "api2");
    scene.host.netpipe("detach netns:api2").status(0);
    scene.attach("guest", "blog", &words("--service blog --publish fabric:8443:80"));
    let to = SocketAddr::new(host[0], 8443);
    assert_eq!(probe_backend_names(world.namespaces(), Protocol::Tcp, to), "guest");
    let collected = scene.host.netpipe("gc").status(0);
    collected.stdout_has("port 8443/udp of service api: closed").stdout_lacks("8443/tcp");
    scene.host.netpipe("check").status(0);
}

#[test]
fn apply_refuses_a_port_shared_by_different_services() {
    if !needs("nftables") {
        return;
    }
    let mut scene = OneHost::new();
    scene.add_network("shop", &[]);
    for name in ["one", "two"] {
        scene.ensure_container(name, "shop");
    }
    let file = scene.host.directory().join("ports.yaml");
    let apply = |services: [&str; 2]| {
        let item = |(name, service)| {
            format!(
                "  netns:{name}:\n    - {{link: 'net:shop', service: [{service}], publish: ['fabric:8443:80']}}\n"
            )
        };
        let items = ["one", "two"].into_iter().zip(services).map(item);
        std::fs::write(&file, format!("version: 1\nattachments:\n{}", String::from_iter(items)))
            .unwrap();
        scene.host.netpipe(format!("apply -f {}", file.display()))
    };
    let store = scene.host.dump_store();
    apply(["api", "web"]).status(2).stderr_has("8443/tcp is already published by");
    apply(["", "api"]).status(2).stderr_has("needs a service");
    assert_eq!(scene.host.dump_store(), store);
    apply(["api", "api"]).status(0);
    let to = SocketAddr::new(scene.ips("host")[0], 8443);
    assert_eq!(
        probe_backend_names(scene.container("world").namespaces(), Protocol::Tcp, to),
        "one two"
    );
}

#[test]
fn lists_identify_clients_via_a_service_address_and_hairpin_works() {
    if !needs("nftables") {
        return;
    }
    let mut scene = OneHost::new();
    scene.add_network("shop", &[]);
    let list = "80 80/udp from lan internet host, 81 81/udp from web";
    scene.attach("api", "shop", &["--service", "api", "--in", list, "--publish", "8080:80"]);
    scene.attach("web", "shop", &[]);
    let service = ["10.1.0.254", "fd00:1::1:0"].map(|ip| ip.parse().unwrap());
    let (web, api) = (scene.container("web"), scene.container("api"));
    await_backends(web.namespaces(), &service, 81, "api");
    await_backends(api.namespaces(), &service, 80, "api");
    scene.assert_reachability(
        "world host:8080/tcp yes\n lan host:8080/tcp yes\n host loopback:8080/tcp yes",
    );
    is_silent(web.namespaces(), &service.map(|ip| (None, SocketAddr::new(ip, 80))));
    scene.host.netpipe("denied").status(0).stdout_has("from web");
    scene.host.netpipe("check").status(0);
}

/// Asserts that these clients get no reply. Each has an optional source address, and a destination.
#[track_caller]
fn is_silent(place: &Namespaces, all: &[(Option<IpAddr>, SocketAddr)]) {
    thread::scope(|scope| {
        for (&(own, to), protocol) in all.iter().flat_map(|it| PROTOCOLS.map(|p| (it, p))) {
            scope.spawn(move || {
                let own = own.map(|ip| SocketAddr::new(ip, 0));
                let answer = EchoClient::connect(place, protocol, own, to, SILENCE)
                    .and_then(|it| it.round_trip("forbidden"));
                assert!(answer.is_err(), "{own:?} to {to} by {protocol:?}: {answer:?}");
            });
        }
    });
}

/// A fabric, the backend `api` on h2, and a client behind a narrow link.
struct Fabric {
    servers: EchoServers,
    api: Container,
    far: Container,
    scene: FabricFixture,
}

const FAR: [&str; 2] = ["198.51.100.7", "2001:db8:fa::7"];
const PORTS: &str =
    "--publish fabric:8443:80 --publish fabric:8443:80/udp --publish fabric:8444:91";

impl Fabric {
    fn new() -> Self {
        let scene = FabricFixture::with_joined_hosts(3, 2, "");
        scene.add_tenant_network(1, "acme", "");
        let far = scene.host(1).add_container("far");
        scene.wan.router_sh(&format!(
            "set -e; ip link add tofar mtu 1300 up type veth peer name eth0 netns {}
            ip address add 198.51.100.1/24 dev tofar; ip address add 2001:db8:fa::1/64 dev tofar nodad",
            far.netns_path()
        ));
        far.sh("set -e; echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad; ip link set eth0 up
            ip address add 198.51.100.7/24 dev eth0; ip address add 2001:db8:fa::7/64 dev eth0 nodad
            ip route add default via 198.51.100.1; ip route add default via 2001:db8:fa::1");
        let (api, mut servers) = (scene.host(2).add_container("api"), EchoServers::default());
        servers.add("api", api.namespaces(), "[::]:80".parse().unwrap());
        let addresses = "10.1.0.12/24,fd00:10:1:0::12/64";
        scene.run_until_ok(
            2,
            &format!("attach netns:api net:acme {addresses} --service api {PORTS}"),
        );
        Self { servers, api, far, scene }
    }

    fn at(&self, host: usize, port: u16) -> [SocketAddr; 2] {
        let ip = |ipv6| self.scene.wan.hosts[host - 1].underlay_ip(ipv6).parse().unwrap();
        [false, true].map(|ipv6| SocketAddr::new(ip(ipv6), port))
    }

    /// Waits until the backend answers a client at a host's port, and sees it at these addresses.
    #[track_caller]
    fn answers(&self, place: &Namespaces, all: &[SocketAddr], seen: [&str; 2]) {
        for (to, seen) in all.iter().zip(seen) {
            for protocol in PROTOCOLS {
                let what = format!("no answer at {to} by {protocol:?}");
                let answer =
                    until_within(FAILOVER_TIMEOUT, &what, || query_backend(place, protocol, *to));
                assert_eq!(answer, ("api".into(), seen.parse().unwrap()), "{to}");
            }
        }
    }

    #[track_caller]
    fn opens(&self, host: usize) {
        self.answers(self.far.namespaces(), &self.at(host, 8443), FAR);
    }

    fn one_port_of_a_client_reaches_two_hosts(&self) {
        for (nth, own) in FAR.into_iter().enumerate() {
            let (far, own) = (self.far.namespaces(), SocketAddr::new(own.parse().unwrap(), 20_000));
            let open = |host| {
                EchoClient::connect(
                    far,
                    Protocol::Tcp,
                    Some(own),
                    self.at(host, 8443)[nth],
                    REPLY_TIMEOUT,
                )
            };
            for client in [1, 3].map(|host| open(host).unwrap()) {
                client.round_trip("still there").unwrap();
            }
        }
    }

    fn guard(&self, list: &str) {
        let line = ["attach", "netns:api", "net:acme", "--in", list];
        self.scene.netpipe(2, &line[..]).status(0);
    }

    /// The client's own link has a large MTU, so the backend learns the path MTU only from an ICMP
    /// error that passes both hosts.
    fn sends_a_megabyte(&self) {
        let listener = self.api.namespaces().run(|| TcpListener::bind("[::]:91")).unwrap();
        for to in self.at(1, 8444) {
            let connect = || TcpStream::connect_timeout(&to, REPLY_TIMEOUT);
            let mut client = self.far.namespaces().run(connect).unwrap();
            client.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
            let (mut server, _) = listener.accept().unwrap();
            let sender = thread::spawn(move || server.write_all(&vec![7; 1_000_000]));
            assert_eq!(client.read_to_end(&mut Vec::new()).unwrap(), 1_000_000);
            sender.join().unwrap().unwrap();
        }
    }

    fn refuses_clashes(&self) {
        let scene = &self.scene;
        let (_, _) = (scene.host(1).add_container("web"), scene.host(2).add_container("plain"));
        scene.run_until_ok(2, "attach netns:plain net:acme --publish 8080:80");
        let keys = scene.list_store_keys(1, "addresses");
        for (options, why) in [
            ("--publish 8443:80", "on host `h2` by `netns:api`"),
            ("--service web --publish fabric:8443:80", "on host `h2` by `netns:api`"),
            ("--service api --publish fabric:8080:80", "on host `h2` by `netns:plain`"),
            ("--service web --publish fabric:7473:80", "the fabric's store"),
        ] {
            for dry in ["--dry-run", ""] {
                let line = format!("attach netns:web net:acme {options} {dry}");
                scene.run_until_store_responds(1, &line).status(3).stderr_has(why);
            }
        }
        assert_eq!(scene.list_store_keys(1, "addresses"), keys);
    }

    fn one_of_two_services_gets_a_port(&self) {
        let start = |host: usize| {
            self.scene.host(host).add_container("rival");
            let line = format!(
                "attach netns:rival net:acme --service rival{host} --publish fabric:9000:80"
            );
            self.scene.call(host, line).spawn_piped()
        };
        let ended = [1, 2].map(start).map(|it| RunOutput::wait(it, "attach", FAILOVER_TIMEOUT));
        let mut codes = ended.each_ref().map(RunOutput::code);
        let winner = if codes[0] == Some(0) { 1 } else { 2 };
        codes.sort_unstable();
        assert_eq!(codes, [Some(0), Some(3)], "{ended:?}");
        self.scene.run_until_ok(winner, "detach netns:rival");
    }

    fn a_lost_claim_comes_back(&self) {
        let key = "addresses/:fabric/ports/all";
        self.scene.run_until_ok(1, &format!("kv del /netpipe/v1/{key}"));
        until_within(FAILOVER_TIMEOUT, "nobody claims the port", || {
            self.scene
                .run_until_ok(1, &format!("kv get --prefix /netpipe/v1/{key}"))
                .out
                .contains("8443")
        });
        self.opens(1);
    }

    fn lists_see_the_client(&self) {
        let (far, member) = (self.far.namespaces(), self.scene.start_container(1, "acme", 21));
        let own = ["10.1.0.12:80", "[fd00:10:1::12]:80"].map(|to| to.parse().unwrap());
        self.answers(member.container.namespaces(), &own, ["10.1.0.21", "fd00:10:1::21"]);

        // Neither a container nor a client outside can send with the address of the other.
        member.container.sh("ip address add 198.51.100.9 dev lo; ip address add 2001:db8:fa::9 dev lo nodad; ip link set lo up");
        self.far.sh("ip address add 10.1.0.21 dev lo; ip address add fd00:10:1::21 dev lo nodad; ip link set lo up");
        let from = |ips: [&str; 2], to: [SocketAddr; 2]| {
            [0, 1].map(|nth| (ips[nth].parse().ok(), to[nth]))
        };
        is_silent(member.container.namespaces(), &from(["198.51.100.9", "2001:db8:fa::9"], own));
        is_silent(far, &from(["10.1.0.21", "fd00:10:1::21"], self.at(1, 8443)));
        assert!(!self.servers.have_received("forbidden"));

        let open = |to| EchoClient::connect(far, Protocol::Tcp, None, to, REPLY_TIMEOUT).unwrap();
        let held = self.at(1, 8443).map(open);
        self.guard("80 80/udp from internet");
        self.opens(1);
        is_silent(member.container.namespaces(), &own.map(|to| (None, to)));
        assert!(held.iter().all(|client| client.round_trip("still there").is_ok()));
        self.guard("80 80/udp from lan net:acme");
        for client in held {
            let error = client.round_trip("forbidden").unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
        self.scene.run_until_ok(2, "denied").stdout_has(FAR[0]).stdout_has(FAR[1]);

        // Through h1's port, every container of h2 has h2's address.
        self.guard("80 80/udp from host");
        let h2 = self.scene.host(2).namespaces();
        self.answers(h2, &self.at(2, 8443), ["192.0.2.2", "fd00:2::2"]);
        is_silent(h2, &self.at(1, 8443).map(|to| (None, to)));
        self.guard("any");
    }
}

#[test]
fn every_host_opens_the_port_and_the_backend_sees_the_client() {
    if !needs("nftables") || !needs("iptables") {
        return;
    }
    let fabric = Fabric::new();
    let scene = &fabric.scene;
    (1..=2).for_each(|host| fabric.opens(host));
    fabric.sends_a_megabyte();
    let (h1, own) = (scene.host(1).namespaces(), ["169.254.128.1", "fd6e:6574:7069:7065:0:1:0:1"]);
    fabric.answers(h1, &fabric.at(1, 8443), ["192.0.1.2", "fd00:1::2"]);
    fabric.answers(h1, &["127.0.0.1:8443".parse().unwrap()], own);
    scene.add_tenant_network(1, "other", "");
    let guest = scene.start_container(1, "other", 12);
    fabric.answers(guest.container.namespaces(), &fabric.at(1, 8443), own);
    fabric.refuses_clashes();
    fabric.one_of_two_services_gets_a_port();
    fabric.lists_see_the_client();
    fabric.a_lost_claim_comes_back();

    // A host that joins later has a firewall as Docker and ufw leave it, and a server at one of the ports.
    scene.host(3).sh("set -e; for iptables in iptables-nft ip6tables-nft; do
        $iptables -N DOCKER-USER; $iptables -A FORWARD -j DOCKER-USER; $iptables -P FORWARD DROP
        $iptables -A INPUT -p tcp --dport 8443 -j DROP; $iptables -A INPUT -p udp --dport 8443 -j DROP; done");
    let socket = scene.host(3).namespaces().run(|| TcpListener::bind("[::]:8444")).unwrap();
    scene.join_fabric(3, &scene.create_join_token(""));
    fabric.opens(3);
    fabric.one_port_of_a_client_reaches_two_hosts();
    let conflict = "port 8444/tcp of service `api` in tenant `acme` is already in use by process `";
    scene.run_until_store_responds(3, "check").status(1).stdout_has(conflict);
    scene.netpipe(3, "doctor").stdout_has("8444/tcp");
    let is_open = |port: u16| {
        let table = scene.host(3).sh("nft list map inet netpipe-nat ports4");
        table.contains(&format!("tcp . {port} :"))
    };
    assert!(!is_open(8444));
    drop(socket);
    until_within(FAILOVER_TIMEOUT, "the port stays closed", || is_open(8444));
    scene.run_until_ok(3, "check");
    let reject = "ufw-reject-forward";
    scene.host(3).sh(&format!(
        "set -e; for rule in '-N ufw-user-forward' '-N {reject}' '-A {reject} -j REJECT' \
        '-I FORWARD -j {reject}' '-I FORWARD -j ufw-user-forward'; do iptables-nft $rule; done"
    ));
    scene.netpipe(3, "doctor").stdout_has("ufw route allow out on npr+");
    scene.host(3).sh(&format!("iptables-nft -F {reject}"));

    // It also opens the port after a boot without the store.
    until_within(FAILOVER_TIMEOUT, "nothing is saved", || {
        let mesh =
            std::fs::read_to_string(scene.fabric_file_path(3, "mesh.json")).unwrap_or_default();
        mesh.contains("netns:api") && scene.fabric_file_path(3, "ports.json").exists()
    });
    (1..=2).for_each(|host| scene.kill_host_processes(host));
    scene.cut_power(3);
    until_within(FAILOVER_TIMEOUT, "an uplink is left", || {
        !scene.host(3).sh("ip -o link").contains(": npr")
    });
    scene.start_agent(3);
    fabric.opens(3);

    (1..=2).for_each(|host| scene.start_agent(host));
    scene.run_until_ok(2, "detach netns:api");
    until_within(FAILOVER_TIMEOUT, "the port stays open", || {
        !is_open(8443) && scene.find_router_netns(3, "acme").is_none()
    });
    scene.run_until_ok(2, "check");
}
