//! Tables that outlast their writer: as nft sees them, and as packets do.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use netpipe::router::{Forward, PortMap};
use netpipe::sys::conntrack::{self, Flow};
use netpipe::sys::firewall::{
    At, Difference, Edit, Element, End, Family, Field, Layer, NftChain, NftRule, NftTable,
    SeenTable, Set, Term, Transport, Type, Value, Verdict, has_other_tables,
};

use crate::host::{assert_pings, inside, on_a_new_host, routed, sh, shell};

const NAME: &str = "netpipe-test";
const PATIENCE: Duration = Duration::from_secs(30);

fn chain(name: &'static str, hook: Option<(At, i32)>, rules: Vec<Vec<Term>>) -> NftChain {
    let rule = |terms| NftRule {
        why: "a reason",
        terms,
    };
    NftChain {
        name,
        hook,
        is_nat: hook.is_some_and(|(_, priority)| priority.abs() == 101),
        rules: rules.into_iter().map(rule).collect(),
    }
}

/// `in0` is behind NAT with some ports open. It has every kind of term.
fn table() -> NftTable {
    use End::{Destination, Source};
    use Term::{Accept, Drop, Jump, Link, NotLink, Within};
    let publish = |family, by_address| vec![PortMap { family, by_address }.dnat()];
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
    NftTable {
        layer: Layer::Inet,
        is_patched: false,
        sets: PortMap::sets(),
        elements: some_forwards().iter().map(Forward::element).collect(),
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

fn is_there(table: &NftTable) -> bool {
    SeenTable::read(Layer::Inet, NAME, true)
        .unwrap()
        .is_some_and(|found| found.difference(table).is_none())
}

fn published() -> BTreeSet<Forward> {
    let elements = SeenTable::read(Layer::Inet, NAME, true)
        .unwrap()
        .unwrap_or_default()
        .elements;
    elements
        .iter()
        .map(|element| Forward::from_element(element).unwrap())
        .collect()
}

fn edit(gone: &[Forward], new: &[Forward]) -> Edit {
    let [gone, new] = [gone, new].map(|all| all.iter().map(Forward::element).collect());
    Edit { gone, new }
}

const RELOAD: &str = r#"saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -"#;

#[test]
fn nft_saves_and_restores_a_table_and_every_other_change_is_seen() {
    on_a_new_host(|| {
        let (table, forwards) = (table(), some_forwards());
        assert_eq!(SeenTable::read(Layer::Inet, NAME, false), Ok(None));
        assert_eq!(published(), BTreeSet::new());
        assert_eq!(NftTable::delete(NAME), Ok(false));
        table.write().unwrap();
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
            SeenTable::read(Layer::Inet, NAME, false)
                .unwrap()
                .unwrap()
                .owner,
            Some(table.owner.clone())
        );
        assert_eq!(published(), forwards);

        for change in [
            "flush chain inet netpipe-test published",
            "insert rule inet netpipe-test forward accept",
            "add rule inet netpipe-test empty drop",
            "add table inet netpipe-test { flags dormant; }",
        ] {
            sh(&format!("nft {change}"));
            assert!(!is_there(&table), "{change}");
            table.write().unwrap();
            assert!(is_there(&table), "{change}");
        }
        let (mut later, mut wider) = (table.clone(), table);
        later.chains[3].hook = Some((At::Forward, 1));
        wider.chains[3].rules[0].terms.remove(0);
        assert!(!is_there(&later) && !is_there(&wider));
        assert_eq!(NftTable::delete(NAME), Ok(true));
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
        table.elements = all.iter().map(Forward::element).collect();
        table.write().unwrap();
        assert!(is_there(&table));

        let mut broken = table.clone();
        let rules = vec![vec![Term::Jump("nowhere")]; 600];
        broken.chains.push(chain("broken", None, rules));
        broken.elements.clear();
        let refused = broken.write().unwrap_err();
        assert_eq!(refused.errno, libc::ENOENT);
        let absent = Forward { port: 0, ..first };
        assert!(
            edit(&[first, absent], &[])
                .apply(NAME, false)
                .unwrap_err()
                .is_absent()
        );
        assert!(is_there(&table));
        assert!(published() == all);

        let moved = forward(Some("fd02::1"), Transport::Udp, 1, "[fd01::3]:7");
        edit(&many, &[moved]).apply(NAME, false).unwrap();
        Edit::default().apply(NAME, false).unwrap();
        assert_eq!(published(), BTreeSet::from([moved]));
    });
}

/// Sets and maps of every type. The rules stop `blocked`, and drop what `by_link` sends to `stop`.
fn table_of_sets() -> NftTable {
    use End::{Destination, Source};
    let (v4, v6) = (Type::Address(Family::V4), Type::Address(Family::V6));
    let (ip, link) = (
        |text: &str| Value::Address(text.parse().unwrap()),
        |name: &str| Value::Link(name.into()),
    );
    let pair = vec![Field::Address(Family::V4, Source), Field::Link(Destination)];
    let forward = vec![
        vec![Term::In("blocked".into(), pair), Term::Drop],
        vec![Term::VerdictMap(
            "by_link".into(),
            vec![Field::Link(Source)],
        )],
    ];
    NftTable {
        layer: Layer::Inet,
        is_patched: false,
        name: NAME,
        owner: "netpipe:store".into(),
        chains: vec![
            chain("forward", Some((At::Forward, 0)), forward),
            chain("stop", None, vec![vec![Term::Drop]]),
        ],
        sets: vec![
            Set::new("blocked", &[v4, Type::Link], &[]),
            Set::new("by_link", &[Type::Link], &[Type::Verdict]),
            Set::new("flows", &[v6, v6, Type::Protocol, Type::Port], &[]),
            Set::new("by_port", &[Type::Port], &[v6]),
            Set::new("by_protocol", &[Type::Protocol], &[Type::Link]),
        ],
        elements: BTreeSet::from([
            Element::new("blocked", &[ip("10.1.0.2"), link("out0")], &[]),
            Element::new("blocked", &[ip("10.1.0.3"), link("out0")], &[]),
            Element::new(
                "by_link",
                &[link("in0")],
                &[Value::Verdict(Verdict::Accept)],
            ),
            Element::new(
                "by_link",
                &[link("in1")],
                &[Value::Verdict(Verdict::Goto("stop".into()))],
            ),
            Element::new(
                "flows",
                &[
                    ip("fd01::2"),
                    ip("fd02::2"),
                    Value::Protocol(6),
                    Value::Port(443),
                ],
                &[],
            ),
            Element::new("by_port", &[Value::Port(8080)], &[ip("fd01::2")]),
            Element::new("by_protocol", &[Value::Protocol(17)], &[link("out0")]),
        ]),
    }
}

#[test]
fn an_edit_of_one_element_leaves_rules_counters_and_other_elements_alone() {
    on_a_new_host(|| {
        let (near, _far) = (routed("in0", 1), routed("out0", 2));
        let before = table_of_sets();
        before.write().unwrap();
        assert!(is_there(&before));
        let listed = sh("nft list ruleset");
        for line in [
            "10.1.0.2 . \"out0\"",
            "\"in1\" : goto stop",
            "fd01::2 . fd02::2 . tcp . 443",
            "8080 : fd01::2",
            "udp : \"out0\"",
        ] {
            assert!(listed.contains(line), "{line}: {listed}");
        }
        shell(RELOAD);
        assert!(is_there(&before));
        assert_pings(&near, &["10.2.0.2"], false);
        assert_pings(&near, &["fd02::2"], true);

        // With `-a`, a table or rule that was replaced would show another handle.
        let rules = || sh("nft -a list chain inet netpipe-test forward");
        let counted = rules();
        assert!(!counted.contains("packets 0 "), "{counted}");
        let verdict = |verdict| {
            Element::new(
                "by_link",
                &[Value::Link("in0".into())],
                &[Value::Verdict(verdict)],
            )
        };
        let mut after = before.clone();
        after.elements.remove(&verdict(Verdict::Accept));
        after.elements.insert(verdict(Verdict::Jump("stop".into())));
        let found = SeenTable::read(Layer::Inet, NAME, true).unwrap().unwrap();
        let Some(Difference::Elements(edit)) = found.difference(&after) else {
            panic!("more than elements differs");
        };
        assert_eq!((edit.gone.len(), edit.new.len()), (1, 1));
        edit.apply(NAME, false).unwrap();
        assert!(is_there(&after));
        assert_pings(&near, &["fd02::2"], false);
        let (gone, new) = (edit.new, edit.gone);
        Edit { gone, new }.apply(NAME, false).unwrap();
        assert!(is_there(&before));
        assert_pings(&near, &["fd02::2"], true);
        assert_eq!(rules(), counted);

        sh("nft delete set inet netpipe-test flows");
        let found = SeenTable::read(Layer::Inet, NAME, true).unwrap().unwrap();
        assert_eq!(found.difference(&before), Some(Difference::Definition));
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
        table().write().unwrap();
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
        edit(&[gone], &[next]).apply(NAME, false).unwrap();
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
