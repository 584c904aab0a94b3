//! What holds for every file, and for everything that `export` can write.

use super::tree::{self, Node, Value};
use super::{Fill, Part, Problems, Topology};
use crate::{DhcpClientId, IfName, LinkArg, Sysctl, Target};
use netpipe_fuzz::{Draw, assert_told};

const EVERYTHING: &str = "\
version: 1
networks:
  lan: {bridge: br0, vlan: 10, subnets: [10.1.0.0/24, 'fd00::/64'], range: 10.1.0.9-10.1.0.99}
  shop: {tenant: acme, ipv6: true}
  back: {tenant: acme, internal: true, bridge: br0, vlan: auto, subnet: 10.1.0.0/24}
  out: {nat: true, bridge: br1, subnet: 10.4.0.0/24}
bridges:
  br0:
    vlan-filtering: true
    ports: [eth1, {name: eth0, take-address: true, confirm: 1m}]
  ovs:sw: {datapath: netdev, mtu: 9000, mac: 'U:sw'}
tunnels:
  vx: {kind: vxlan, vni: 7, local: 192.0.2.1, peers: [192.0.2.2], ttl: inherit, bridge: br0}
  gr: {kind: gre, remote: 192.0.2.3, key: 1, address: 10.9.0.1/30, route: 10.8.0.0/16}
attachments:
  - &usual {target: a, link: br0, address: dhcp, dhcp-hostname: a, trunk: '10,20-29', wait: true}
  - <<: *usual
    target: pid:1
    sysctls: {net.ipv4.ip_forward: 1}
    shape: {rate: 1mbit, delay: 5ms, jitter: 1ms, loss: 1%}
  - {target: b, link: 'macvlan:eth2', mode: vepa, address: 10.2.0.5/24, route: \"10.3.0.0/16\"}
  - {target: c, link: 'net:shop', publish: ['8080:80', '[::]:53-54:53-54/udp'], aliases: [www, db.x]}
";

/// Signs of YAML, and characters that it does not take as they are (YAML 1.2.2, section 5.1).
const ODD: &str = "a1<<:-#'\"\\ \t\n,[]{}&*!|>%@`~?=./é\0\x1b\x7f\u{85}\u{2028}\u{feff}";

/// A file is read, or each of its problems is told with a line that the file has.
#[test]
fn files() {
    let samples = [
        EVERYTHING,
        include_str!("../../../../examples/topology.yaml"),
    ];
    for sample in samples {
        Topology::parse(sample).unwrap();
    }
    netpipe_fuzz::texts(400, &samples, &|text| match Topology::parse(text) {
        Ok(topology) => {
            for network in topology.networks {
                network.request.validated().unwrap();
            }
            for mut attachment in topology.attachments {
                attachment.request.default_route |= matches!(attachment.link, LinkArg::Network(_));
                attachment.request.validated().unwrap();
            }
        }
        Err(problems) => {
            let lines = text.split(['\n', '\r']).count();
            let problems = problems.into_sorted();
            assert!((1..=50).contains(&problems.len()));
            for problem in problems {
                assert!((1..=lines + 1).contains(&problem.spot.line), "{problem:?}");
                assert_told(&problem.in_file("file"));
            }
        }
    });
}

fn word(draw: &mut Draw<'_>) -> String {
    match draw.below(3) {
        0 => draw.text(4, ODD),
        1 => draw.text(6, "ab1.:/@=+-%"),
        _ => draw
            .pick(&["", "null", "~", "<<", "no", "010", "---", "a:"])
            .into(),
    }
}

fn mapping(draw: &mut Draw<'_>, depth: usize) -> Part {
    let item = |draw: &mut Draw<'_>| match depth > 0 && draw.flag() {
        true => mapping(draw, depth - 1),
        false => Part::Text(word(draw)),
    };
    let mut entries = draw.up_to(3, |draw| match draw.flag() {
        true => (word(draw), Part::List(draw.up_to(3, item))),
        false => (word(draw), item(draw)),
    });
    entries.sort_by(|one, other| one.0.cmp(&other.0));
    entries.dedup_by(|one, other| one.0 == other.0);
    Part::Map(entries)
}

fn part_of(node: &Node) -> Part {
    match &node.value {
        Value::Empty => panic!("nothing at {}", node.spot),
        Value::Text(text) => Part::Text(text.clone()),
        Value::List(list) => Part::List(list.iter().map(|item| part_of(item)).collect()),
        Value::Map(entries) => {
            let each = entries.iter();
            Part::Map(each.map(|it| (it.key.clone(), part_of(&it.node))).collect())
        }
    }
}

#[test]
fn written_trees() {
    netpipe_fuzz::choices(300, &|draw| {
        let written = mapping(draw, 3);
        for text in [written.to_yaml(), serde_json::to_string(&written).unwrap()] {
            let mut problems = Problems::default();
            let read = tree::parse(&text, &mut problems).map(|root| part_of(&root));
            assert_eq!(read.as_ref(), Some(&written), "{text}\n{problems:?}");
        }
    });
}

/// Each value that its grammar takes comes back, as a key and as a value.
#[test]
fn written_values() {
    netpipe_fuzz::choices(300, &|draw| {
        let name = word(draw).parse().unwrap_or(IfName::eth(1));
        let kind = draw.pick(&["", "netns:", "cgroup:", "/"]);
        let target = format!("{kind}{}", word(draw));
        let target = target.parse().unwrap_or(Target::Pid(1));
        let id: Option<DhcpClientId> = word(draw).parse().ok();
        let setting: Option<Sysctl> = format!("net.core.x={}", word(draw)).parse().ok();

        let mut attachment = Fill::new();
        attachment.value("link", format!("bridge:{name}"));
        attachment.value("address", "dhcp");
        attachment.value("ifname", &name);
        attachment.some("dhcp-client-id", id.as_ref());
        attachment.all("sysctl", &setting);
        let (mut file, mut bridges, mut targets) = (Fill::new(), Fill::new(), Fill::new());
        bridges.part(format!("bridge:{name}"), Fill::new().into());
        targets.part(&target, Part::List(vec![attachment.into()]));
        file.value("version", 1);
        file.section("bridges", bridges);
        file.section("attachments", targets);

        let text = Part::from(file).to_yaml();
        let read = Topology::parse(&text).unwrap_or_else(|why| panic!("{text}\n{why:?}"));
        assert_eq!(read.bridges[0].name, name);
        let request = &read.attachments[0].request;
        assert_eq!((&request.target, &request.link.name), (&target, &name));
        assert_eq!(request.ifname, Some(name));
        assert_eq!(request.dhcp_client_id, id);
        assert_eq!(request.sysctls, Vec::from_iter(setting));
    });
}
