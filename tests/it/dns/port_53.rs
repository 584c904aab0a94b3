//! The agent shares port 53 with another DNS server.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use crate::dhcp::server::LoggingProcess;
use crate::support::poll::{RECONNECT_TIMEOUT, until_within};
use crate::support::{Host, Namespaces, TestCommand};

const DB: [u8; 4] = [10, 0, 0, 6];
/// The other server's answer for every name.
const OTHERS: [u8; 4] = [192, 0, 2, 7];

fn ask(server: IpAddr, name: &str, by_tcp: bool) -> std::io::Result<Vec<u8>> {
    let patience = Duration::from_secs(1);
    let head = b"it\x01\0\0\x01\0\0\0\0\0\0";
    let question = [head, &[name.len() as u8][..], name.as_bytes(), b"\0\0\x01\0\x01"].concat();
    let mut answer = [0; 512];
    let length = if by_tcp {
        let mut stream = TcpStream::connect_timeout(&(server, 53).into(), patience)?;
        stream.set_read_timeout(Some(patience))?;
        stream.write_all(&[&[0, question.len() as u8][..], &question].concat())?;
        stream.read_exact(&mut answer[..2])?;
        let length = usize::from(answer[1]);
        stream.read_exact(&mut answer[..length]).map(|()| length)?
    } else {
        let socket = UdpSocket::bind((if server.is_ipv4() { "0.0.0.0" } else { "::" }, 0))?;
        socket.connect((server, 53))?;
        socket.set_read_timeout(Some(patience))?;
        socket.send(&question)?;
        socket.recv(&mut answer)?
    };
    Ok(answer[..length].to_vec())
}

/// Waits until each of the bridge's addresses gives this answer, by UDP and by TCP.
#[track_caller]
fn is_told(place: &Namespaces, name: &str, address: [u8; 4]) {
    let end = Instant::now() + Duration::from_secs(30);
    for server in ["10.0.0.1", "fd00::1"].map(|text| text.parse().unwrap()) {
        for by_tcp in [false, true] {
            loop {
                let told = place.run(|| ask(server, name, by_tcp));
                if told.as_ref().is_ok_and(|told| told.ends_with(&address)) {
                    break;
                }
                assert!(Instant::now() < end, "{server}, TCP {by_tcp}: {told:?}");
            }
        }
    }
}

fn host() -> Host {
    let host = Host::new();
    let line = "bridge add br0 --address 10.0.0.1/24 --address fd00::1/64";
    host.netpipe(line).status(0);
    host.add_container("db");
    host.netpipe("attach netns:db br0 10.0.0.6/24 fd00::6/64").status(0);
    host
}

fn agent(host: &Host) -> LoggingProcess {
    LoggingProcess::start(host.command("agent").env("NETPIPE_LOG", "netpipe=info"))
}

fn other(place: &Namespaces, options: &str) -> LoggingProcess {
    let line = format!(
        "--keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts --pid-file= \
         --log-facility=- --address=/#/192.0.2.7 {options}"
    );
    let server = LoggingProcess::start(TestCommand::new(place, "dnsmasq", line));
    server.wait_for_line("started");
    server
}

#[test]
fn containers_query_the_agent_and_other_clients_the_other_server() {
    let host = host();
    let (db, lan) = (host.get_container("db"), host.add_container("lan"));
    host.sh(&format!(
        "ip link add up0 type veth peer name eth0 netns {} && ip link set up0 master br0 up",
        lan.netns_path()
    ));
    lan.sh("ip link set eth0 up && ip address add 10.0.0.200/24 dev eth0 && \
            ip address add fd00::200/64 dev eth0 nodad");
    // The other server starts first.
    let first = other(host.namespaces(), "");
    let mut agent = agent(&host);
    is_told(db.namespaces(), "db", DB);
    is_told(db.namespaces(), "printer", OTHERS);
    is_told(lan.namespaces(), "db", OTHERS);
    is_told(host.namespaces(), "db", OTHERS);
    until_within(RECONNECT_TIMEOUT, "`dns` finds the agent", || {
        let listed = host.netpipe("dns").status(0);
        listed.out.contains("served at 10.0.0.1")
    });
    drop(first);
    is_told(host.namespaces(), "db", DB);

    // The other server starts later, as does a container. The firewall is reloaded, and allows only
    // port 53.
    let _later = other(host.namespaces(), "--bind-interfaces --interface=br0");
    let web = host.add_container("web");
    host.netpipe("attach netns:web br0 10.0.0.5/24 fd00::5/64").status(0);
    host.sh("nft -f - <<END
        flush ruleset
        table inet host {
            chain input {
                type filter hook input priority 0; policy drop;
                meta l4proto ipv6-icmp accept; ct state invalid drop
                meta l4proto { tcp, udp } th dport 53 accept
            }
            chain output {
                type filter hook output priority 0; policy drop;
                meta l4proto ipv6-icmp accept; ct state established accept
            }
        }\nEND");
    is_told(web.namespaces(), "db", DB);
    is_told(lan.namespaces(), "db", OTHERS);
    // An engine publishes the port.
    host.sh("nft 'add table inet engine; add chain inet engine published \
             { type nat hook prerouting priority -100; meta l4proto { tcp, udp } th dport 53 redirect to :9; }'");
    is_told(web.namespaces(), "db", DB);
    // A ruleset that was saved with the table loads again, with a flush before it and without.
    let before = host.sh("nft list ruleset");
    host.sh("{ echo flush ruleset; nft list ruleset; } | nft -f -");
    assert_eq!(host.sh("nft list ruleset"), before);
    host.sh("nft flush ruleset && nft list ruleset | nft -f -");
    is_told(web.namespaces(), "db", DB);
    // A ruleset that was saved with the table loads at the next boot, and leaves no trace of the table.
    let saved = "nft list ruleset | unshare --net sh -c 'nft -f - && nft list ruleset'";
    assert_eq!(host.sh(saved).trim(), "");

    agent.kill();
    super::process::wait_for_dns_exit(&host);
    is_told(web.namespaces(), "db", OTHERS);
    assert_eq!(host.sh("nft list ruleset").trim(), "");
}

#[test]
fn agent_listens_on_port_53_without_its_nftables_table() {
    let host = host();
    let taken = r#"{"nftables": [{"table": {"family": "inet", "name": "netpipe-dns "}}]}"#;
    host.sh(&format!("echo '{taken}' | nft -j -f -"));
    let squatter = host.namespaces().run(|| UdpSocket::bind("10.0.0.1:53")).unwrap();
    let agent = agent(&host);
    agent.wait_for_line("the DNS server needs port 53 for itself");
    let first_warning_is = |name: Option<&str>| {
        until_within(RECONNECT_TIMEOUT, "the agent lists the DNS server's warnings", || {
            let status = host.netpipe("agent status --json");
            let said = status.out.clone();
            let is_so =
                status.code() == Some(0) && status.json()["warnings"][0]["name"].as_str() == name;
            is_so.ok_or(said)
        });
    };
    first_warning_is(Some("10.0.0.1:53"));
    drop(squatter);
    // A change of addresses makes the server try again at once.
    host.sh("ip address add 127.0.0.2/8 dev lo");
    is_told(host.get_container("db").namespaces(), "db", DB);
    first_warning_is(None);
}
