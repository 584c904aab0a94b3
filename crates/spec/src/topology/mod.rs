//! Topology files: the whole of a host's wiring in one YAML file.

mod attachment;
mod compose_outline;
mod consistency;
mod field_reader;
mod option_keys;
mod problem;
mod sections;
mod yaml_tree;
mod yaml_writer;

pub use attachment::{AttachmentItem, add_link_config_to_yaml};
pub use compose_outline::{PostStartHookCountByService, find_mac_address};
pub use problem::{FilePosition, FileProblem, FileProblems};
pub use sections::{BridgeItem, BridgePortItem, NetworkItem, PortVlanItem, TunnelItem};
pub use yaml_writer::{MappingBuilder, YamlOutputNode};

use crate::{is_valid_name, validated_string_type};
use field_reader::{AllowedYamlKeys, parse_mapping_with_known_keys};
use netpipe_base::Error;

/// The version of the format.
const FORMAT_VERSION: &str = "1";

/// The keys of a file.
static TOP_LEVEL_KEYS: AllowedYamlKeys = AllowedYamlKeys::new(|| {
    field_reader::allowed_keys_from_names(
        "version name network/networks bridge/bridges tunnel/tunnels attachment/attachments vlan/vlans",
    )
});

validated_string_type! {
    /// The name of a topology, by which `apply` tells one file's objects from another's.
    TopologyName, |text| is_valid_name(text, 63, "", "._-"), "the name of a topology",
    "use 1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
}

/// The contents of a file, each part well-formed and consistent with the others.
#[derive(Debug, Clone, Default)]
pub struct Topology {
    /// The topology's name: the records of its objects have it.
    pub name: Option<TopologyName>,
    pub networks: Vec<NetworkItem>,
    pub bridges: Vec<BridgeItem>,
    pub tunnels: Vec<TunnelItem>,
    /// The VLANs of ports other than the file's tunnels.
    pub vlans: Vec<PortVlanItem>,
    /// Attachments, those of one target in the order of the file.
    pub attachments: Vec<AttachmentItem>,
}

impl Topology {
    pub fn parse(text: &str) -> Result<Self, FileProblems> {
        let mut problems = FileProblems::default();
        let root = yaml_tree::parse(text, &mut problems);
        let topology = root.and_then(|root| Self::from_yaml_node(&root, &mut problems));
        match topology {
            Some(topology) if problems.is_empty() => Ok(topology),
            _ if problems.is_empty() => {
                problems.add(FilePosition { line: 1, column: 1 }, "", empty_file_error());
                Err(problems)
            }
            _ => Err(problems),
        }
    }

    fn from_yaml_node(root: &yaml_tree::YamlNode, problems: &mut FileProblems) -> Option<Self> {
        if matches!(root.value, yaml_tree::YamlValue::Empty) {
            problems.add(root.spot, "", empty_file_error());
            return None;
        }
        let found = parse_mapping_with_known_keys(root, "", &TOP_LEVEL_KEYS, problems)?;
        found.parse_one_with("version", problems, |text| match text {
            FORMAT_VERSION => Ok(()),
            _ => Err(Error::usage(format!(
                "version `{}` is not known",
                crate::escape_and_truncate(text)
            ))
            .with_hint(format!("this netpipe reads version {FORMAT_VERSION}"))),
        });
        found.require_key("version", "start the file with version: 1", problems);
        let mut topology = Self {
            name: found.parse_one("name", problems),
            networks: sections::parse_networks(found.value_node("network"), problems),
            bridges: sections::parse_bridges(found.value_node("bridge"), problems),
            tunnels: sections::parse_tunnels(found.value_node("tunnel"), problems),
            vlans: sections::parse_port_vlans(found.value_node("vlan"), problems),
            attachments: attachment::parse_attachments(found.value_node("attachment"), problems),
        };
        for TunnelItem { spec, .. } in &mut topology.tunnels {
            let is_own = |item: &mut PortVlanItem| {
                item.port == spec.name && spec.bridge.as_ref() == Some(&item.bridge)
            };
            for item in topology.vlans.extract_if(.., is_own) {
                spec.vlans = spec.vlans.merged_with(&item.edits);
            }
        }
        consistency::check_topology(&topology, problems);
        Some(topology)
    }
}

/// The keys of the things of a section.
pub fn section_key_names(section: &str) -> Vec<&'static str> {
    let keys = match section {
        "networks" => &sections::NETWORK_KEYS,
        "bridges" => &sections::BRIDGE_KEYS,
        "tunnels" => &sections::TUNNEL_KEYS,
        _ => &attachment::ATTACHMENT_KEYS,
    };
    keys.iter().map(|key| key.name).collect()
}

fn empty_file_error() -> Error {
    Error::usage("the file is empty")
        .with_hint("start it with version: 1; see examples/topology.yaml")
}

#[cfg(test)]
mod properties;
