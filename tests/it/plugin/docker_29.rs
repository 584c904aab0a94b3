//! Docker 29's calls and answers, where they differ from Docker 28's. No distribution packages it, so they are
//! replayed as the source of 29.7.2 makes them: `sbJoin` and `sbLeave` in daemon/libnetwork/endpoint.go,
//! daemon/libnetwork/drivers/remote/driver.go, and `buildIPAMResources` in daemon/network.go.

use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::docker_calls::{
    call_network_driver, start_plugin_agent, start_plugin_agent_with_engine,
};
use crate::support::poll::until;
use crate::support::{Container, Host, mock_engine, needs};

/// A link of a container in a tenant's network with the subnet 10.N.0.0/24, fd0N::/64, or both.
struct Endpoint<'a> {
    socket: &'a Path,
    about: Value,
    link: String,
}

impl<'a> Endpoint<'a> {
    /// Creates the network, and connects the container as Docker does before it sets the default routes.
    fn join((host, socket): (&Host, &'a Path), web: &Container, n: u8, families: &[u8]) -> Self {
        let (id, name) = (format!("{n:0<64}"), format!("net{n}"));
        let mut line = format!("network add {name} --tenant acme");
        let mut network = json!({
            "NetworkID": id, "Options": { "com.docker.network.generic": { "network": name } },
        });
        let mut about =
            json!({ "NetworkID": id, "EndpointID": id, "SandboxKey": web.netns_path() });
        let mut script = format!("ip link set eth{n} up");
        for family in families {
            let (stem, length, key, flag) = match family {
                4 => (format!("10.{n}.0."), 24, "Address", ""),
                _ => (format!("fd0{n}::"), 64, "AddressIPv6", "nodad"),
            };
            let (subnet, own) = (format!("{stem}0/{length}"), format!("{stem}9/{length}"));
            line += &format!(" --subnet {subnet}");
            script += &format!(" && ip address add {own} dev eth{n} {flag}");
            network[format!("IPv{family}Data")] = json!([{ "Pool": subnet }]);
            about["Interface"][key] = own.into();
        }
        host.netpipe(line).status(0);
        call_network_driver(socket, "CreateNetwork", &network);
        call_network_driver(socket, "CreateEndpoint", &about);
        let link = call_network_driver(socket, "Join", &about)["InterfaceName"]["SrcName"].clone();
        host.sh(&format!("ip link set {link} netns {}", web.netns_path()));
        web.sh(&format!("ip link set {link} name eth{n} && {script}"));
        let link = format!("eth{n}");
        Self { socket, about, link }
    }

    /// Passes `-p 8080:80 -p 81`. Docker marks the call if another endpoint has the route for IPv6.
    fn program(&self, ipv6_elsewhere: bool) {
        let port = |port: u16, host: u16| json!({ "Proto": 6, "IP": "", "Port": port, "HostIP": "", "HostPort": host, "HostPortEnd": host });
        let mut about = self.about.clone();
        about["Options"] = json!({ "com.docker.network.portmap": [port(80, 8080), port(81, 0)] });
        if ipv6_elsewhere {
            about["Options"]["com.docker.network.driver.private.no_proxy_6to4"] = true.into();
        }
        call_network_driver(self.socket, "ProgramExternalConnectivity", &about);
    }

    /// Docker takes the link down, and with it the routes, before it deletes the endpoint.
    fn remove(&self, web: &Container) {
        call_network_driver(self.socket, "RevokeExternalConnectivity", &self.about);
        call_network_driver(self.socket, "Leave", &self.about);
        web.sh(&format!("! [ -e /proc/sys/net/ipv4/conf/{0} ] || ip link set {0} down", self.link));
        call_network_driver(self.socket, "DeleteEndpoint", &self.about);
    }
}

/// A host whose LAN has a client.
fn host_with_client() -> (Host, Container) {
    let host = Host::new();
    let client = host.add_container("client");
    host.sh("ip link add eth0 up type veth peer name eth0 netns client && \
             ip address add 192.0.2.1/24 dev eth0 && ip address add 2001:db8::1/64 dev eth0 nodad");
    client.sh("ip link set eth0 up && ip address add 192.0.2.2/24 dev eth0 && \
               ip address add 2001:db8::2/64 dev eth0 nodad");
    (host, client)
}

/// The container's addresses at which connections to port 8080 arrive, by IPv4 and by IPv6.
#[track_caller]
fn arrivals(client: &Container, web: &Container) -> [String; 2] {
    let listener = web.namespaces().run(|| TcpListener::bind(("::", 80))).unwrap();
    listener.set_nonblocking(true).unwrap();
    ["192.0.2.1:8080", "[2001:db8::1]:8080"].map(|to| {
        let connect = || TcpStream::connect_timeout(&to.parse().unwrap(), Duration::from_secs(10));
        let _stream = until(to, || client.namespaces().run(connect));
        let (accepted, _) = until(to, || listener.accept());
        accepted.local_addr().unwrap().ip().to_canonical().to_string()
    })
}

/// The host's ports that netpipe has chosen for port 81.
fn chosen(host: &Host) -> Vec<String> {
    let all = host.netpipe("list --json").status(0).out;
    let ports = all.split('"').filter_map(|it| it.strip_suffix(":81/tcp"));
    ports.map(|it| it.rsplit(':').next().unwrap().into()).collect()
}

/// From 29.4.1 on, `gw-priority` gives IPv4 to a network without IPv6, and IPv6 stays with the other.
#[test]
fn two_networks_share_a_port_by_family() {
    if !needs("nftables") {
        return;
    }
    let (host, client) = host_with_client();
    let web = host.add_container("web");
    let (_agent, socket) = start_plugin_agent(&host);
    let site = (&host, socket.as_path());

    let both = Endpoint::join(site, &web, 1, &[4, 6]);
    web.sh("ip route add default via 10.1.0.1 && ip -6 route add default via fd01::1");
    both.program(false);
    assert_eq!(arrivals(&client, &web), ["10.1.0.9", "fd01::9"]);
    let number = chosen(&host);

    let front = Endpoint::join(site, &web, 2, &[4]);
    web.sh("ip route replace default via 10.2.0.1");
    both.program(false);
    assert_eq!(chosen(&host), number);
    front.program(true);
    assert_eq!(arrivals(&client, &web), ["10.2.0.9", "fd01::9"]);

    front.remove(&web);
    web.sh("ip route replace default via 10.1.0.1");
    both.program(false);
    assert_eq!(arrivals(&client, &web), ["10.1.0.9", "fd01::9"]);
    assert_eq!(chosen(&host), number);
    both.remove(&web);

    // In the other order, Docker does not call for the first network again.
    let front = Endpoint::join(site, &web, 3, &[4]);
    web.sh("ip route add default via 10.3.0.1");
    front.program(false);
    let both = Endpoint::join(site, &web, 4, &[4, 6]);
    web.sh("ip -6 route add default via fd04::1");
    both.program(false);
    assert_eq!(arrivals(&client, &web), ["10.3.0.9", "fd04::9"]);
}

/// Docker 28 marks the endpoint that joins second, even if that is the one with IPv6.
#[test]
fn ipv6_only_network_publishes_ports_despite_dockers_mark() {
    if !needs("nftables") {
        return;
    }
    let (host, client) = host_with_client();
    let web = host.add_container("web");
    let (_agent, socket) = start_plugin_agent(&host);
    let site = (&host, socket.as_path());
    let four = Endpoint::join(site, &web, 1, &[4]);
    web.sh("ip route add default via 10.1.0.1");
    four.program(false);
    let six = Endpoint::join(site, &web, 2, &[6]);
    web.sh("ip -6 route add default via fd02::1");
    six.program(true);
    assert_eq!(arrivals(&client, &web), ["10.1.0.9", "fd02::9"]);
}

#[test]
fn dockers_own_bridge_keeps_the_port_for_ipv4() {
    if !needs("nftables") {
        return;
    }
    let (host, client) = host_with_client();
    let web = host.add_container("web");
    let (_agent, socket) = start_plugin_agent(&host);
    host.sh("ip link add br-front up type veth peer name eth0 netns web && \
             ip address add 172.18.0.1/16 dev br-front && sysctl -qw net.ipv4.ip_forward=1 && \
             nft 'add table ip docker-bridges; add chain ip docker-bridges nat \
               { type nat hook prerouting priority -100; }; \
               add rule ip docker-bridges nat tcp dport 8080 dnat to 172.18.0.2:80'");
    web.sh("ip link set eth0 up && ip address add 172.18.0.2/16 dev eth0 && \
            ip route add default via 172.18.0.1");
    // docker-proxy holds the port.
    let _proxy = host.namespaces().run(|| TcpListener::bind("0.0.0.0:8080")).unwrap();

    let both = Endpoint::join((&host, &socket), &web, 1, &[4, 6]);
    web.sh("ip -6 route add default via fd01::1");
    both.program(false);
    assert_eq!(arrivals(&client, &web), ["172.18.0.2", "fd01::9"]);
}

/// Docker 29 lists a gateway that it has invented like one that the user has named.
#[test]
fn the_first_address_is_a_gateway_once_a_router_has_it() {
    let host = Host::new();
    let lan = host.add_container("lan");
    host.sh("ip link add eth1 up type veth peer name eth0 netns lan && ip link add br0 type bridge && \
             ip link add eth2 up master br0 type veth peer name eth2 netns lan && ip link set br0 up");
    lan.sh("ip link set eth0 up && ip link set eth2 up");
    let networks = [
        ("parent", "eth1", "10.1.0.1"),
        ("parent", "eth1", "10.2.0.254"),
        ("bridge", "br0", "10.3.0.1"),
    ];
    let id = |n: usize| format!("{:0<64}", n + 1);
    let subnet = |n: usize| format!("10.{}.0.0/24", n + 1);
    let listed = (0..3).map(|n| {
        json!({ "Id": id(n), "IPAM": { "Config": [{ "Subnet": subnet(n), "Gateway": networks[n].2 }] } })
    });
    let version =
        json!({ "Version": "29.7.2", "ApiVersion": "1.55", "Networks": Vec::from_iter(listed) });
    let (engine, _) = mock_engine::start(&host, version, Value::Null);
    let (_agent, socket) = start_plugin_agent_with_engine(&host, Some(&engine));
    for (n, (kind, link, gateway)) in networks.into_iter().enumerate() {
        let network = json!({
            "NetworkID": id(n), "Options": { "com.docker.network.generic": { kind: link } },
            "IPv4Data": [{ "Pool": subnet(n), "Gateway": format!("{gateway}/24") }],
        });
        // Docker makes up no gateway on the bridge, so one that it has there is the user's.
        assert_eq!(
            call_network_driver(&socket, "GwAllocCheck", &network)["SkipIPv4"],
            kind == "bridge"
        );
        call_network_driver(&socket, "CreateNetwork", &network);
    }
    let gateway = |n: usize| {
        let address = json!({ "Address": format!("10.{}.0.9/24", n + 1) });
        let about = json!({ "NetworkID": id(n), "EndpointID": id(n), "Interface": address });
        call_network_driver(&socket, "CreateEndpoint", &about);
        let gateway = call_network_driver(&socket, "Join", &about)["Gateway"].clone();
        call_network_driver(&socket, "DeleteEndpoint", &about);
        gateway
    };
    assert_eq!([0, 1, 2].map(gateway), [Value::Null, "10.2.0.254".into(), "10.3.0.1".into()]);
    lan.sh("ip address add 10.1.0.1/24 dev eth0");
    assert_eq!(gateway(0), "10.1.0.1");
    lan.sh("ip address flush dev eth0");
    assert_eq!(gateway(0), "10.1.0.1");
}

/// The chains by which `"firewall-backend": "nftables"` isolates the network of `br-two`.
const ISOLATION: &str = "table ip docker-bridges {
  chain filter-forward-in__br-two {
    ct state established,related counter accept
    iifname br-two counter accept
    counter drop
  }
  map filter-forward-in-jumps {
    type ifname : verdict
    elements = { br-two : jump filter-forward-in__br-two }
  }
  chain filter-FORWARD {
    type filter hook forward priority filter
    oifname vmap @filter-forward-in-jumps
  }
}";

#[test]
fn trace_recognises_dockers_isolation_in_nftables() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    let _ends = [("web", "br-one", 18), ("db", "br-two", 19)].map(|(name, bridge, n)| {
        let end = host.add_container(name);
        host.sh(&format!(
            "ip link add {bridge} up type bridge && ip address add 172.{n}.0.1/16 dev {bridge} && \
             ip link add veth{n} up master {bridge} type veth peer name eth0 netns {name}"
        ));
        end.sh(&format!(
            "ip link set eth0 up && ip address add 172.{n}.0.2/16 dev eth0 && \
             ip route add default via 172.{n}.0.1"
        ));
        end
    });
    host.sh(&format!("sysctl -qw net.ipv4.ip_forward=1 && nft '{ISOLATION}'"));
    // Docker also drops packets for a container's address before they are routed.
    let direct = "nft 'add chain ip docker-bridges raw-PREROUTING { type filter hook prerouting priority raw; }; \
                  add rule ip docker-bridges raw-PREROUTING ip daddr 172.19.0.2 iifname != br-two counter drop'";
    for change in ["true", direct] {
        host.sh(change);
        host.netpipe("trace netns:web netns:db 80")
            .status(1)
            .stdout_has("Docker keeps its networks apart")
            .stdout_has("docker network connect")
            .stdout_lacks("nft ");
    }
}
