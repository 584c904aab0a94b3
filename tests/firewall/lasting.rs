//! nftables tables that outlive the process that wrote them, checked with nft and with packets.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use netpipe_plan::router::{DnatPortMapKind, PortForward};
use netpipe_sys::conntrack::{self, ConntrackFlow};
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NfHook, NftChain, NftDataType, NftExpr, NftFamily, NftReadScope, NftRule,
    NftSet, NftTable, NftTableDiff, NftTableSnapshot, NftValue, NftVerdict, PacketSide, SetElement,
    SetElementChanges, SetKeyField, has_tables_besides_iptables_and_engines,
};

use crate::host::{
    assert_pings, create_routed_netns, run_in_netns, run_in_new_netns, run_shell_script, sh,
};

const NAME: &str = "netpipe-test";
const PATIENCE: Duration = Duration::from_secs(30);

fn chain(name: &'static str, hook: Option<(NfHook, i32)>, rules: Vec<Vec<NftExpr>>) -> NftChain {
    let rule = |terms| NftRule { description: "a reason", terms };
    NftChain {
        name,
        hook,
        is_nat: hook.is_some_and(|(_, priority)| priority.abs() == 101),
        rules: rules.into_iter().map(rule).collect(),
    }
}

/// `in0` is behind NAT with some ports open. The table has every kind of expression.
fn table() -> NftTable {
    use NftExpr::{Accept, Drop, Jump, Link, NotLink, Within};
    use PacketSide::{Destination, Source};
    let publish = |family, by_address| vec![DnatPortMapKind { family, by_address }.dnat_expr()];
    let ports = IpFamily::ALL.map(|family| [publish(family, true), publish(family, false)]);
    let within = |end, subnet: &str| Within(end, subnet.parse().unwrap());
    let hide = |subnet| {
        vec![within(Source, subnet), NotLink(Destination, "in*".into()), NftExpr::Masquerade]
    };
    let early = vec![
        vec![NftExpr::Icmp6(135), NftExpr::NoTrack, Accept],
        vec![
            Link(Source, "in*".into()),
            NftExpr::IsFamily(IpFamily::V4),
            NftExpr::FailsReversePath,
            Drop,
        ],
    ];
    let forward = vec![
        vec![NftExpr::Established, Accept],
        vec![NftExpr::Invalid, Drop],
        vec![NftExpr::Translated, Accept],
        vec![within(Destination, "10.2.0.9/32"), Drop],
        vec![Link(Destination, "in0".into()), Drop],
    ];
    let to_ports = vec![vec![NftExpr::ToLocal, Jump("published")]];
    NftTable {
        family: NftFamily::Inet,
        is_patched: false,
        sets: DnatPortMapKind::build_all_nft_maps(),
        elements: some_forwards().iter().map(PortForward::nft_map_element).collect(),
        name: NAME,
        owner: "netpipe:store".into(),
        chains: vec![
            chain("early", Some((NfHook::Prerouting, -300)), early),
            chain("arriving", Some((NfHook::Prerouting, -101)), to_ports.clone()),
            chain("own", Some((NfHook::Output, -101)), to_ports),
            chain("forward", Some((NfHook::Forward, 0)), forward),
            chain(
                "leaving",
                Some((NfHook::Postrouting, 101)),
                vec![hide("10.1.0.0/22"), hide("fd01::/64")],
            ),
            chain("published", None, ports.into_iter().flatten().collect()),
            chain("empty", None, Vec::new()),
        ],
    }
}

fn forward(address: Option<&str>, transport: L4Protocol, port: u16, to: &str) -> PortForward {
    PortForward {
        address: address.map(|address| address.parse().unwrap()),
        transport,
        port,
        to: to.parse().unwrap(),
    }
}

fn some_forwards() -> BTreeSet<PortForward> {
    BTreeSet::from([
        forward(None, L4Protocol::Tcp, 8080, "10.1.0.2:80"),
        forward(None, L4Protocol::Tcp, 8080, "[fd01::2]:80"),
        forward(Some("10.2.0.1"), L4Protocol::Tcp, 8081, "10.1.0.2:80"),
        forward(Some("fd02::1"), L4Protocol::Tcp, 8081, "[fd01::2]:80"),
        forward(None, L4Protocol::Udp, 5000, "10.1.0.2:5001"),
    ])
}

fn is_there(table: &NftTable) -> bool {
    NftTableSnapshot::read(NftFamily::Inet, NAME, NftReadScope::ChainsAndSets)
        .unwrap()
        .is_some_and(|found| found.diff_against_desired(table).is_none())
}

fn published() -> BTreeSet<PortForward> {
    let elements = NftTableSnapshot::read(NftFamily::Inet, NAME, NftReadScope::ChainsAndSets)
        .unwrap()
        .unwrap_or_default()
        .elements;
    elements.iter().map(|element| PortForward::from_element(element).unwrap()).collect()
}

fn edit(gone: &[PortForward], new: &[PortForward]) -> SetElementChanges {
    let [gone, new] = [gone, new].map(|all| all.iter().map(PortForward::nft_map_element).collect());
    SetElementChanges { removed: gone, added: new }
}

const RELOAD: &str = r#"saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -"#;

#[test]
fn table_survives_nft_save_and_restore_and_other_changes_are_detected() {
    run_in_new_netns(|| {
        let (table, forwards) = (table(), some_forwards());
        assert_eq!(NftTableSnapshot::read(NftFamily::Inet, NAME, NftReadScope::Chains), Ok(None));
        assert_eq!(published(), BTreeSet::new());
        assert_eq!(NftTable::delete(NAME), Ok(false));
        table.create_or_replace().unwrap();
        assert!(is_there(&table) && !has_tables_besides_iptables_and_engines().unwrap());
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
        run_shell_script(RELOAD);
        assert_eq!(sh("nft list ruleset"), listed);
        assert!(is_there(&table));
        assert_eq!(
            NftTableSnapshot::read(NftFamily::Inet, NAME, NftReadScope::Chains)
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
            table.create_or_replace().unwrap();
            assert!(is_there(&table), "{change}");
        }
        let (mut later, mut wider) = (table.clone(), table);
        later.chains[3].hook = Some((NfHook::Forward, 1));
        wider.chains[3].rules[0].terms.remove(0);
        assert!(!is_there(&later) && !is_there(&wider));
        assert_eq!(NftTable::delete(NAME), Ok(true));
        assert_eq!(sh("nft list ruleset"), "");
    });
}

#[test]
fn large_changes_apply_as_a_whole_or_not_at_all() {
    run_in_new_netns(|| {
        let mut table = table();
        let rules = (0..600)
            .map(|n| vec![NftExpr::Link(PacketSide::Source, format!("l{n}")), NftExpr::Drop]);
        table.chains.push(chain("many", None, rules.collect()));
        let first = forward(Some("fd02::1"), L4Protocol::Udp, 1, "[fd01::2]:1");
        let many: Vec<_> = (1..=20_000).map(|port| PortForward { port, ..first }).collect();
        let all: BTreeSet<_> = many.iter().copied().collect();
        table.elements = all.iter().map(PortForward::nft_map_element).collect();
        table.create_or_replace().unwrap();
        assert!(is_there(&table));

        let mut broken = table.clone();
        let rules = vec![vec![NftExpr::Jump("nowhere")]; 600];
        broken.chains.push(chain("broken", None, rules));
        broken.elements.clear();
        let refused = broken.create_or_replace().unwrap_err();
        assert_eq!(refused.errno, libc::ENOENT);
        let absent = PortForward { port: 0, ..first };
        assert!(edit(&[first, absent], &[]).apply(NAME, false).unwrap_err().is_not_found());
        assert!(is_there(&table));
        assert!(published() == all);

        let moved = forward(Some("fd02::1"), L4Protocol::Udp, 1, "[fd01::3]:7");
        edit(&many, &[moved]).apply(NAME, false).unwrap();
        SetElementChanges::default().apply(NAME, false).unwrap();
        assert_eq!(published(), BTreeSet::from([moved]));
    });
}

/// Sets and maps of every type. The rules stop `blocked`, and drop what `by_link` sends to `stop`.
fn table_of_sets() -> NftTable {
    use PacketSide::{Destination, Source};
    let (v4, v6) = (NftDataType::Address(IpFamily::V4), NftDataType::Address(IpFamily::V6));
    let (ip, link) = (
        |text: &str| NftValue::Address(text.parse().unwrap()),
        |name: &str| NftValue::Link(name.into()),
    );
    let pair = vec![SetKeyField::Address(IpFamily::V4, Source), SetKeyField::Link(Destination)];
    let forward = vec![
        vec![NftExpr::In("blocked".into(), pair), NftExpr::Drop],
        vec![NftExpr::VerdictMap("by_link".into(), vec![SetKeyField::Link(Source)])],
    ];
    NftTable {
        family: NftFamily::Inet,
        is_patched: false,
        name: NAME,
        owner: "netpipe:store".into(),
        chains: vec![
            chain("forward", Some((NfHook::Forward, 0)), forward),
            chain("stop", None, vec![vec![NftExpr::Drop]]),
        ],
        sets: vec![
            NftSet::new("blocked", &[v4, NftDataType::Link], &[]),
            NftSet::new("by_link", &[NftDataType::Link], &[NftDataType::Verdict]),
            NftSet::new("flows", &[v6, v6, NftDataType::Protocol, NftDataType::Port], &[]),
            NftSet::new("by_port", &[NftDataType::Port], &[v6]),
            NftSet::new("by_protocol", &[NftDataType::Protocol], &[NftDataType::Link]),
        ],
        elements: BTreeSet::from([
            SetElement::new("blocked", &[ip("10.1.0.2"), link("out0")], &[]),
            SetElement::new("blocked", &[ip("10.1.0.3"), link("out0")], &[]),
            SetElement::new("by_link", &[link("in0")], &[NftValue::Verdict(NftVerdict::Accept)]),
            SetElement::new(
                "by_link",
                &[link("in1")],
                &[NftValue::Verdict(NftVerdict::Goto("stop".into()))],
            ),
            SetElement::new(
                "flows",
                &[ip("fd01::2"), ip("fd02::2"), NftValue::Protocol(6), NftValue::Port(443)],
                &[],
            ),
            SetElement::new("by_port", &[NftValue::Port(8080)], &[ip("fd01::2")]),
            SetElement::new("by_protocol", &[NftValue::Protocol(17)], &[link("out0")]),
        ]),
    }
}

#[test]
fn an_edit_of_one_element_leaves_rules_counters_and_other_elements_alone() {
    run_in_new_netns(|| {
        let (near, _far) = (create_routed_netns("in0", 1), create_routed_netns("out0", 2));
        let before = table_of_sets();
        before.create_or_replace().unwrap();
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
        run_shell_script(RELOAD);
        assert!(is_there(&before));
        assert_pings(&near, &["10.2.0.2"], false);
        assert_pings(&near, &["fd02::2"], true);

        // With `-a`, a table or rule that was replaced would show another handle.
        let rules = || sh("nft -a list chain inet netpipe-test forward");
        let counted = rules();
        assert!(!counted.contains("packets 0 "), "{counted}");
        let verdict = |verdict| {
            SetElement::new(
                "by_link",
                &[NftValue::Link("in0".into())],
                &[NftValue::Verdict(verdict)],
            )
        };
        let mut after = before.clone();
        after.elements.remove(&verdict(NftVerdict::Accept));
        after.elements.insert(verdict(NftVerdict::Jump("stop".into())));
        let found = NftTableSnapshot::read(NftFamily::Inet, NAME, NftReadScope::ChainsAndSets)
            .unwrap()
            .unwrap();
        let Some(NftTableDiff::Elements(edit)) = found.diff_against_desired(&after) else {
            panic!("more than elements differs");
        };
        assert_eq!((edit.removed.len(), edit.added.len()), (1, 1));
        edit.apply(NAME, false).unwrap();
        assert!(is_there(&after));
        assert_pings(&near, &["fd02::2"], false);
        let (gone, new) = (edit.added, edit.removed);
        SetElementChanges { removed: gone, added: new }.apply(NAME, false).unwrap();
        assert!(is_there(&before));
        assert_pings(&near, &["fd02::2"], true);
        assert_eq!(rules(), counted);

        sh("nft delete set inet netpipe-test flows");
        let found = NftTableSnapshot::read(NftFamily::Inet, NAME, NftReadScope::ChainsAndSets)
            .unwrap()
            .unwrap();
        assert_eq!(found.diff_against_desired(&before), Some(NftTableDiff::Definition));
    });
}

/// The address from which the listener sees a connection come.
fn seen(from: &File, to: &str, listener: &TcpListener) -> String {
    let to = to.parse().unwrap();
    let _client = run_in_netns(from, || TcpStream::connect_timeout(&to, PATIENCE).unwrap());
    listener.accept().unwrap().1.ip().to_canonical().to_string()
}

#[test]
fn table_translates_and_drops_packets_and_applies_changes() {
    run_in_new_netns(|| {
        let (near, far) = (create_routed_netns("in0", 1), create_routed_netns("out0", 2));
        assert_pings(&far, &["10.1.0.2", "fd01::2"], true);
        table().create_or_replace().unwrap();
        let listen = |namespace| run_in_netns(namespace, || TcpListener::bind("[::]:80").unwrap());
        let (inner, outer) = (listen(&near), listen(&far));
        assert_eq!(seen(&near, "10.2.0.2:80", &outer), "10.2.0.1");
        assert_eq!(seen(&near, "[fd02::2]:80", &outer), "fd02::1");
        for port in [8080, 8081] {
            assert_eq!(seen(&far, &format!("10.2.0.1:{port}"), &inner), "10.2.0.2");
            assert_eq!(seen(&far, &format!("[fd02::1]:{port}"), &inner), "fd02::2");
        }
        assert!(run_in_netns(&far, || TcpStream::connect("10.1.0.1:8081")).is_err());
        assert_pings(&far, &["10.1.0.2", "fd01::2"], false);
        run_in_netns(&near, || sh("ip addr add 10.2.0.77/32 dev eth0"));
        assert_pings(&near, &["-I 10.2.0.77 10.1.0.1"], false);
        let early = sh("nft list chain inet netpipe-test early");
        assert!(!early.contains("packets 0 "), "{early}");

        let bind = |namespace, at: &str| run_in_netns(namespace, || UdpSocket::bind(at).unwrap());
        let client = bind(&far, "10.2.0.2:4000");
        let arrives_at = |server: &UdpSocket| {
            server.set_read_timeout(Some(PATIENCE)).unwrap();
            client.send_to(b"x", "10.2.0.1:5000").unwrap();
            assert_eq!(server.recv(&mut [0; 2]).unwrap(), 1);
        };
        let (old, new) = (bind(&near, "10.1.0.2:5001"), bind(&near, "10.1.0.2:5002"));
        arrives_at(&old);
        let [gone, next] = [&old, &new].map(|server| {
            forward(None, L4Protocol::Udp, 5000, &server.local_addr().unwrap().to_string())
        });
        edit(&[gone], &[next]).apply(NAME, false).unwrap();
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let is_stale = |flow: &ConntrackFlow| {
            (flow.transport, flow.source, flow.destination, flow.reply_source)
                == (L4Protocol::Udp, at("10.2.0.2:4000"), at("10.2.0.1:5000"), gone.to)
                && !flow.is_source_translated
        };
        assert_eq!(conntrack::delete_matching_tcp_udp_flows(is_stale), Ok(1));
        arrives_at(&new);

        // Open connections are tracked for days, however slowly this test runs.
        let _open = ["10.2.0.2:81", "[fd02::2]:81"].map(|to| {
            let server = run_in_netns(&far, || TcpListener::bind(to).unwrap());
            (run_in_netns(&near, || TcpStream::connect(to).unwrap()), server.accept().unwrap())
        });
        let is_hidden =
            |flow: &ConntrackFlow| flow.is_source_translated && flow.destination.port() == 81;
        assert_eq!(conntrack::delete_matching_tcp_udp_flows(is_hidden), Ok(2));
        assert_eq!(conntrack::delete_matching_tcp_udp_flows(is_hidden), Ok(0));
    });
}
