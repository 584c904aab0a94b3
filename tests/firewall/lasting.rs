//! Tables that outlast their writer: as nft sees them, and as packets do.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use netpipe::sys::conntrack::{self, Flow};
use netpipe::sys::firewall::{
    At, End, Family, Forward, LastingChain, LastingRule, LastingTable, PortMap, Term, Transport,
    has_other_tables, lasting,
};

use crate::host::{assert_pings, inside, on_a_new_host, routed, sh, shell};

const NAME: &str = "netpipe-test";
const PATIENCE: Duration = Duration::from_secs(30);

fn chain(name: &'static str, hook: Option<(At, i32)>, rules: Vec<Vec<Term>>) -> LastingChain {
    let rule = |terms| LastingRule {
        why: "a reason",
        terms,
    };
    LastingChain {
        name,
        hook,
        is_nat: hook.is_some_and(|(_, priority)| priority.abs() == 101),
        rules: rules.into_iter().map(rule).collect(),
    }
}

/// `in0` is behind NAT with some ports open. It has every kind of term.
fn table() -> LastingTable {
    use End::{Destination, Source};
    use Term::{Accept, Drop, Jump, Link, NotLink, Within};
    let publish = |family, by_address| vec![Term::Publish(PortMap { family, by_address })];
    let ports = Family::ALL.map(|family| [publish(family, true), publish(family, false)]);
    let within = |end, subnet: &str| Within(end, subnet.parse().unwrap());
    let hide = |subnet| {
        vec![
            within(Source, subnet),
            NotLink(Destination, "in*".into()),
            Term::Masquerade,
        ]
    };
    let early = vec![
        vec![Term::Icmp6(135), Term::NoTrack, Accept],
        vec![
            Link(Source, "in*".into()),
            Term::IsFamily(Family::V4),
            Term::WrongWay,
            Drop,
        ],
    ];
    let forward = vec![
        vec![Term::Established, Accept],
        vec![Term::Invalid, Drop],
        vec![Term::Translated, Accept],
        vec![within(Destination, "10.2.0.9/32"), Drop],
        vec![Link(Destination, "in0".into()), Drop],
    ];
    let to_ports = vec![vec![Term::ToLocal, Jump("published")]];
    LastingTable {
        set: None,
        name: NAME,
        owner: "netpipe:store".into(),
        chains: vec![
            chain("early", Some((At::Prerouting, -300)), early),
            chain("arriving", Some((At::Prerouting, -101)), to_ports.clone()),
            chain("own", Some((At::Output, -101)), to_ports),
            chain("forward", Some((At::Forward, 0)), forward),
            chain(
                "leaving",
                Some((At::Postrouting, 101)),
                vec![hide("10.1.0.0/22"), hide("fd01::/64")],
            ),
            chain("published", None, ports.into_iter().flatten().collect()),
            chain("empty", None, Vec::new()),
        ],
    }
}

fn forward(address: Option<&str>, transport: Transport, port: u16, to: &str) -> Forward {
    Forward {
        address: address.map(|address| address.parse().unwrap()),
        transport,
        port,
        to: to.parse().unwrap(),
    }
}

fn some_forwards() -> BTreeSet<Forward> {
    BTreeSet::from([
        forward(None, Transport::Tcp, 8080, "10.1.0.2:80"),
        forward(None, Transport::Tcp, 8080, "[fd01::2]:80"),
        forward(Some("10.2.0.1"), Transport::Tcp, 8081, "10.1.0.2:80"),
        forward(Some("fd02::1"), Transport::Tcp, 8081, "[fd01::2]:80"),
        forward(None, Transport::Udp, 5000, "10.1.0.2:5001"),
    ])
}

fn is_there(table: &LastingTable) -> bool {
    lasting::read(NAME)
        .unwrap()
        .is_some_and(|found| found.is(table))
}

const RELOAD: &str = r#"saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -"#;

#[test]
fn nft_saves_and_restores_a_table_and_every_other_change_is_seen() {
    on_a_new_host(|| {
        let (table, forwards) = (table(), some_forwards());
        assert_eq!(lasting::read(NAME), Ok(None));
        assert_eq!(lasting::forwards(NAME), Ok(BTreeSet::new()));
        assert_eq!(lasting::delete(NAME), Ok(false));
        lasting::write(&table, &forwards).unwrap();
        assert!(is_there(&table) && !has_other_tables().unwrap());
        let listed = sh("nft list ruleset");
        for line in [
            "tcp . 8080 : 10.1.0.2 . 80",
            "fd02::1 . tcp . 8081 : fd01::2 . 80",
            "fib saddr . iif oif missing counter",
            "ct state established,related accept comment \"a reason #",
            "ip saddr 10.1.0.0/22 oifname != \"in*\" masquerade",
        ] {
            assert!(listed.contains(line), "{line}: {listed}");
        }
        shell(RELOAD);
        assert_eq!(sh("nft list ruleset"), listed);
        assert!(is_there(&table));
        assert_eq!(
            lasting::read(NAME).unwrap().unwrap().owner,
            Some(table.owner.clone())
        );
        assert_eq!(lasting::forwards(NAME).unwrap(), forwards);

        for change in [
            "flush chain inet netpipe-test published",
            "insert rule inet netpipe-test forward accept",
            "add rule inet netpipe-test empty drop",
            "add table inet netpipe-test { flags dormant; }",
        ] {
            sh(&format!("nft {change}"));
            assert!(!is_there(&table), "{change}");
            lasting::write(&table, &forwards).unwrap();
            assert!(is_there(&table), "{change}");
        }
        let (mut later, mut wider) = (table.clone(), table);
        later.chains[3].hook = Some((At::Forward, 1));
        wider.chains[3].rules[0].terms.remove(0);
        assert!(!is_there(&later) && !is_there(&wider));
        assert_eq!(lasting::delete(NAME), Ok(true));
        assert_eq!(sh("nft list ruleset"), "");
    });
}

#[test]
fn large_changes_apply_as_a_whole_or_not_at_all() {
    on_a_new_host(|| {
        let mut table = table();
        let rules = (0..600).map(|n| vec![Term::Link(End::Source, format!("l{n}")), Term::Drop]);
        table.chains.push(chain("many", None, rules.collect()));
        let first = forward(Some("fd02::1"), Transport::Udp, 1, "[fd01::2]:1");
        let many: Vec<_> = (1..=20_000).map(|port| Forward { port, ..first }).collect();
        let all: BTreeSet<_> = many.iter().copied().collect();
        lasting::write(&table, &all).unwrap();
        assert!(is_there(&table));

        let mut broken = table.clone();
        let rules = vec![vec![Term::Jump("nowhere")]; 600];
        broken.chains.push(chain("broken", None, rules));
        let refused = lasting::write(&broken, &BTreeSet::new()).unwrap_err();
        assert_eq!(refused.errno, libc::ENOENT);
        let absent = Forward { port: 0, ..first };
        assert!(
            lasting::edit(NAME, &[first, absent], &[])
                .unwrap_err()
                .is_absent()
        );
        assert!(is_there(&table));
        assert!(lasting::forwards(NAME).unwrap() == all);

        let moved = forward(Some("fd02::1"), Transport::Udp, 1, "[fd01::3]:7");
        lasting::edit(NAME, &many, &[moved]).unwrap();
        lasting::edit(NAME, &[], &[]).unwrap();
        assert_eq!(lasting::forwards(NAME).unwrap(), BTreeSet::from([moved]));
    });
}

/// The address from which the listener sees a connection come.
fn seen(from: &File, to: &str, listener: &TcpListener) -> String {
    let to = to.parse().unwrap();
    let _client = inside(from, || TcpStream::connect_timeout(&to, PATIENCE).unwrap());
    listener.accept().unwrap().1.ip().to_canonical().to_string()
}

#[test]
fn packets_are_translated_and_stopped_and_follow_a_change() {
    on_a_new_host(|| {
        let (near, far) = (routed("in0", 1), routed("out0", 2));
        assert_pings(&far, &["10.1.0.2", "fd01::2"], true);
        lasting::write(&table(), &some_forwards()).unwrap();
        let listen = |namespace| inside(namespace, || TcpListener::bind("[::]:80").unwrap());
        let (inner, outer) = (listen(&near), listen(&far));
        assert_eq!(seen(&near, "10.2.0.2:80", &outer), "10.2.0.1");
        assert_eq!(seen(&near, "[fd02::2]:80", &outer), "fd02::1");
        for port in [8080, 8081] {
            assert_eq!(seen(&far, &format!("10.2.0.1:{port}"), &inner), "10.2.0.2");
            assert_eq!(seen(&far, &format!("[fd02::1]:{port}"), &inner), "fd02::2");
        }
        assert!(inside(&far, || TcpStream::connect("10.1.0.1:8081")).is_err());
        assert_pings(&far, &["10.1.0.2", "fd01::2"], false);
        inside(&near, || sh("ip addr add 10.2.0.77/32 dev eth0"));
        assert_pings(&near, &["-I 10.2.0.77 10.1.0.1"], false);
        let early = sh("nft list chain inet netpipe-test early");
        assert!(!early.contains("packets 0 "), "{early}");

        let bind = |namespace, at: &str| inside(namespace, || UdpSocket::bind(at).unwrap());
        let client = bind(&far, "10.2.0.2:4000");
        let arrives_at = |server: &UdpSocket| {
            server.set_read_timeout(Some(PATIENCE)).unwrap();
            client.send_to(b"x", "10.2.0.1:5000").unwrap();
            assert_eq!(server.recv(&mut [0; 2]).unwrap(), 1);
        };
        let (old, new) = (bind(&near, "10.1.0.2:5001"), bind(&near, "10.1.0.2:5002"));
        arrives_at(&old);
        let [gone, next] = [&old, &new].map(|server| {
            forward(
                None,
                Transport::Udp,
                5000,
                &server.local_addr().unwrap().to_string(),
            )
        });
        lasting::edit(NAME, &[gone], &[next]).unwrap();
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let is_stale = |flow: &Flow| {
            (flow.transport, flow.source, flow.destination, flow.answerer)
                == (
                    Transport::Udp,
                    at("10.2.0.2:4000"),
                    at("10.2.0.1:5000"),
                    gone.to,
                )
                && !flow.is_source_translated
        };
        assert_eq!(conntrack::forget(is_stale), Ok(1));
        arrives_at(&new);

        // Open connections are tracked for days, however slowly this test runs.
        let _open = ["10.2.0.2:81", "[fd02::2]:81"].map(|to| {
            let server = inside(&far, || TcpListener::bind(to).unwrap());
            (
                inside(&near, || TcpStream::connect(to).unwrap()),
                server.accept().unwrap(),
            )
        });
        let is_hidden = |flow: &Flow| flow.is_source_translated && flow.destination.port() == 81;
        assert_eq!(conntrack::forget(is_hidden), Ok(2));
        assert_eq!(conntrack::forget(is_hidden), Ok(0));
    });
}
