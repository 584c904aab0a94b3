//! Property tests for topology files, which `netpipe apply` reads and `netpipe export` writes.
//!
//! A fuzzed file must either parse into valid requests, or give errors that point at a line.
//! Generated trees full of YAML's special characters must survive being written and parsed again.

use super::yaml_tree::{self, YamlNode, YamlValue};
use super::{FileProblems, MappingBuilder, Topology, YamlOutputNode};
use crate::{DhcpClientId, IfName, LinkArg, Sysctl, Target};
use netpipe_fuzz::{ValueGenerator, assert_error_printable};

pub(super) const FULL_SAMPLE_FILE: &str = "\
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

/// YAML's indicator characters, and characters that YAML does not accept unescaped (YAML 1.2.2,
/// section 5.1). DEL is not among them: no option may contain it, and the parser refuses it even in
/// quotes.
const YAML_SPECIAL_CHARS: &str = "a1<<:-#'\"\\ \t\n,[]{}&*!|>%@`~?=./é\0\x1b\u{85}\u{2028}\u{feff}";

const TEXT_CASES: u32 = 400;
const GENERATED_CASES: u32 = 300;

/// The number of problems after which the parser stops reporting.
const MAX_REPORTED_PROBLEMS: usize = 50;

// The size of generated YAML trees.
const MAX_CHILDREN: usize = 3;
const MAX_DEPTH: usize = 3;

/// A file either parses, or each of its problems names a line in the file or just past its end.
#[test]
fn files_parse_or_report_located_problems() {
    let samples = [FULL_SAMPLE_FILE, include_str!("../../../../examples/topology.yaml")];
    for sample in samples {
        Topology::parse(sample).unwrap();
    }

    netpipe_fuzz::fuzz_text(TEXT_CASES, &samples, &|text| match Topology::parse(text) {
        Ok(topology) => assert_requests_are_valid(topology),
        Err(problems) => assert_problems_are_located(problems, text),
    });
}

fn assert_requests_are_valid(topology: Topology) {
    for network in topology.networks {
        network.request.validated().unwrap();
    }
    for mut attachment in topology.attachments {
        // Like the parser, assume that a `net:NAME` link gets the default route that `metric` needs.
        if matches!(attachment.link, LinkArg::Network(_)) {
            attachment.request.default_route = true;
        }
        attachment.request.validated().unwrap();
    }
}

fn assert_problems_are_located(problems: FileProblems, text: &str) {
    let lines = text.split(['\n', '\r']).count();
    let problems = problems.into_sorted();
    assert!((1..=MAX_REPORTED_PROBLEMS).contains(&problems.len()));
    for problem in problems {
        assert!((1..=lines + 1).contains(&problem.position.line), "{problem:?}");
        assert_error_printable(&problem.into_located_error("file"));
    }
}

fn arbitrary_scalar(generator: &mut ValueGenerator<'_>) -> String {
    match generator.gen_below(3) {
        0 => generator.gen_string(4, YAML_SPECIAL_CHARS),
        1 => generator.gen_string(6, "ab1.:/@=+-%"),
        _ => generator.pick_one(&["", "null", "~", "<<", "no", "010", "---", "a:"]).into(),
    }
}

/// Generates a mapping with at most `depth` levels of mappings below it.
fn arbitrary_mapping(generator: &mut ValueGenerator<'_>, depth: usize) -> YamlOutputNode {
    let mut entries =
        generator.gen_vec(MAX_CHILDREN, |generator| arbitrary_entry(generator, depth));

    // The keys of a mapping must be distinct.
    entries.sort_by(|(key, _), (other_key, _)| key.cmp(other_key));
    entries.dedup_by(|(key, _), (other_key, _)| key == other_key);
    YamlOutputNode::Map(entries)
}

fn arbitrary_entry(generator: &mut ValueGenerator<'_>, depth: usize) -> (String, YamlOutputNode) {
    let is_list = generator.gen_bool();
    let key = arbitrary_scalar(generator);
    let value = if is_list {
        YamlOutputNode::List(
            generator.gen_vec(MAX_CHILDREN, |generator| arbitrary_item(generator, depth)),
        )
    } else {
        arbitrary_item(generator, depth)
    };
    (key, value)
}

fn arbitrary_item(generator: &mut ValueGenerator<'_>, depth: usize) -> YamlOutputNode {
    if depth > 0 && generator.gen_bool() {
        arbitrary_mapping(generator, depth - 1)
    } else {
        YamlOutputNode::Text(arbitrary_scalar(generator))
    }
}

fn parsed_node_to_output_node(node: &YamlNode) -> YamlOutputNode {
    match &node.value {
        YamlValue::Empty => panic!("nothing at {}", node.position),
        YamlValue::Text(text) => YamlOutputNode::Text(text.clone()),
        YamlValue::List(list) => {
            YamlOutputNode::List(list.iter().map(|item| parsed_node_to_output_node(item)).collect())
        }
        YamlValue::Map(entries) => YamlOutputNode::Map(
            entries
                .iter()
                .map(|entry| (entry.key.clone(), parsed_node_to_output_node(&entry.node)))
                .collect(),
        ),
    }
}

#[test]
fn written_yaml_trees_parse_back() {
    netpipe_fuzz::fuzz_generated(GENERATED_CASES, &|generator| {
        let written = arbitrary_mapping(generator, MAX_DEPTH);
        for text in [written.to_yaml(), serde_json::to_string(&written).unwrap()] {
            let mut problems = FileProblems::default();
            let parsed = yaml_tree::parse(&text, &mut problems)
                .map(|root| parsed_node_to_output_node(&root));
            assert_eq!(parsed.as_ref(), Some(&written), "{text}\n{problems:?}");
        }
    });
}

/// Arbitrary targets, interface names, client IDs and sysctls survive being written to YAML, as
/// keys or values, and parsed again.
#[test]
fn written_option_values_parse_back() {
    netpipe_fuzz::fuzz_generated(GENERATED_CASES, &|generator| {
        let values = OptionValues::arbitrary(generator);
        let text = values.to_topology_yaml();
        let OptionValues { name, target, id, sysctl } = values;

        let topology =
            Topology::parse(&text).unwrap_or_else(|problems| panic!("{text}\n{problems:?}"));
        assert_eq!(topology.bridges[0].name, name);
        let request = &topology.attachments[0].request;
        assert_eq!((&request.target, &request.link.name), (&target, &name));
        assert_eq!(request.ifname, Some(name));
        assert_eq!(request.dhcp_client_id, id);
        assert_eq!(request.sysctls, Vec::from_iter(sysctl));
    });
}

/// The values of a file with one bridge and one attachment.
pub(super) struct OptionValues {
    /// The name of both the bridge and the target's interface.
    name: IfName,
    target: Target,
    id: Option<DhcpClientId>,
    sysctl: Option<Sysctl>,
}

impl OptionValues {
    /// Generates the values. Where the generated text is invalid, a value is fixed or absent.
    pub fn arbitrary(generator: &mut ValueGenerator<'_>) -> Self {
        let name = arbitrary_scalar(generator).parse().unwrap_or(IfName::eth_numbered(1));
        let kind = generator.pick_one(&["", "netns:", "cgroup:", "/"]);
        let target =
            format!("{kind}{}", arbitrary_scalar(generator)).parse().unwrap_or(Target::Pid(1));
        let id = arbitrary_scalar(generator).parse().ok();
        let sysctl = format!("net.core.x={}", arbitrary_scalar(generator)).parse().ok();
        Self { name, target, id, sysctl }
    }

    pub fn to_topology_yaml(&self) -> String {
        let Self { name, target, id, sysctl } = self;

        let mut bridges = MappingBuilder::new();
        bridges.add_node(format!("bridge:{name}"), MappingBuilder::new().into());

        let mut attachment = MappingBuilder::new();
        attachment.add_value("link", format!("bridge:{name}"));
        attachment.add_value("address", "dhcp");
        attachment.add_value("ifname", name);
        attachment.add_optional("dhcp-client-id", id.as_ref());
        attachment.add_values("sysctl", sysctl);

        let mut targets = MappingBuilder::new();
        targets.add_node(target, YamlOutputNode::List(vec![attachment.into()]));

        let mut file = MappingBuilder::new();
        file.add_value("version", 1);
        file.add_section("bridges", bridges);
        file.add_section("attachments", targets);
        YamlOutputNode::from(file).to_yaml()
    }
}
