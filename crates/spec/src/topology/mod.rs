//! Parses the *topology files* of `netpipe apply`, whose keys are mostly the options of the
//! matching commands. Parsing carries on after a mistake, so that the user sees all problems at
//! once, each with its line and column.
//!
//! ```yaml
//! version: 1
//! bridges: { br0: {} }
//! attachments: { web: { link: br0, address: 10.0.0.5/24 } }
//! ```

mod allowed_keys;
mod attachment;
mod compose_outline;
mod consistency;
mod field_reader;
mod option_keys;
mod problem;
mod schema;
mod sections;
mod yaml_tree;
mod yaml_writer;

pub use attachment::{AttachmentItem, add_link_config_to_yaml};
pub use compose_outline::find_mac_address;
pub(crate) use field_reader::parse_yaml_bool;
pub use problem::{FilePosition, FileProblem, FileProblems};
pub use schema::SCHEMA_TITLE;
pub use sections::{BridgeItem, BridgePortItem, NetworkItem, PortVlanItem, TunnelItem};
pub use yaml_writer::{MappingBuilder, YamlOutputNode};

use crate::{is_valid_name, validated_string_type};
use allowed_keys::{AllowedYamlKey, AllowedYamlKeys, ValueForm};
use field_reader::parse_mapping_with_known_keys;
use netpipe_base::Error;

const FORMAT_VERSION: u32 = 1;

static TOP_LEVEL_KEYS: AllowedYamlKeys = AllowedYamlKeys::new(|| {
    let section = |item_name, keys| ValueForm::Mapping(item_name, keys).section();
    let attachment = || ValueForm::Mapping("attachment", &attachment::ATTACHMENT_KEYS);
    vec![
        AllowedYamlKey::required(
            "version",
            ValueForm::Number(FORMAT_VERSION),
            "The version of the file's format",
        ),
        AllowedYamlKey::optional(
            "name",
            ValueForm::Name,
            "The topology's name, which marks its objects; `apply --prune` removes only those",
        ),
        AllowedYamlKey::optional(
            "network/networks",
            section("network", &sections::NETWORK_KEYS),
            "The networks by name, with the options of `netpipe network add`",
        ),
        AllowedYamlKey::optional(
            "bridge/bridges",
            section("bridge", &sections::BRIDGE_KEYS),
            "The bridges by name, with the options of `netpipe bridge add`",
        ),
        AllowedYamlKey::optional(
            "tunnel/tunnels",
            section("tunnel", &sections::TUNNEL_KEYS),
            "The tunnels by name, with the options of `netpipe tunnel add`",
        ),
        AllowedYamlKey::optional(
            "attachment/attachments",
            attachment().one_or_list().section().or(attachment().list()),
            "The attachments by container or namespace, with the options of `netpipe attach`",
        ),
        AllowedYamlKey::optional(
            "vlan/vlans",
            section("port-vlans", &sections::VLAN_KEYS),
            "The VLANs of bridge ports, by port, as `netpipe vlan add` sets them",
        ),
    ]
});

validated_string_type! {
    /// The name of a topology, which `apply` uses to tell which objects belong to which file.
    TopologyName, |text| is_valid_name(text, 63, "", "._-"), "the name of a topology",
    "use 1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
}

/// The contents of a topology file. After `parse`, every item is valid and consistent with the
/// other items.
#[derive(Debug, Clone, Default)]
pub struct Topology {
    /// The topology's name, which is stored in the records of the objects that the topology
    /// creates.
    pub name: Option<TopologyName>,
    pub networks: Vec<NetworkItem>,
    pub bridges: Vec<BridgeItem>,
    pub tunnels: Vec<TunnelItem>,
    /// The VLAN settings of bridge ports. Settings for the file's own tunnels are merged into
    /// `tunnels` instead.
    pub vlans: Vec<PortVlanItem>,
    /// The attachments. Attachments of the same target are in file order.
    pub attachments: Vec<AttachmentItem>,
}

impl Topology {
    /// Parses and checks a topology file. The error lists the problems found, each with its
    /// position.
    pub fn parse(text: &str) -> Result<Self, FileProblems> {
        let mut problems = FileProblems::default();
        let root = yaml_tree::parse(text, &mut problems);
        let topology = root.and_then(|root| Self::from_yaml_node(&root, &mut problems));

        if !problems.is_empty() {
            return Err(problems);
        }
        let Some(topology) = topology else {
            problems.add(FilePosition { line: 1, column: 1 }, "", empty_file_error());
            return Err(problems);
        };
        Ok(topology)
    }

    /// Reads the topology from the file's root node, adding any errors to `problems`. The result is
    /// valid only if no problem was added.
    fn from_yaml_node(root: &yaml_tree::YamlNode, problems: &mut FileProblems) -> Option<Self> {
        if matches!(root.value, yaml_tree::YamlValue::Empty) {
            problems.add(root.position, "", empty_file_error());
            return None;
        }

        let fields = parse_mapping_with_known_keys(root, "", &TOP_LEVEL_KEYS, problems)?;
        fields.parse_one_with("version", problems, check_version);
        fields.require_key("version", "start the file with version: 1", problems);

        let mut topology = Self {
            name: fields.parse_one("name", problems),
            networks: sections::parse_networks(fields.value_node("network"), problems),
            bridges: sections::parse_bridges(fields.value_node("bridge"), problems),
            tunnels: sections::parse_tunnels(fields.value_node("tunnel"), problems),
            vlans: sections::parse_port_vlans(fields.value_node("vlan"), problems),
            attachments: attachment::parse_attachments(fields.value_node("attachment"), problems),
        };

        topology.fold_vlans_into_tunnels();
        consistency::check_topology(&topology, problems);
        Some(topology)
    }

    /// Moves each `vlans` item that names one of the file's tunnels, and that tunnel's bridge, into
    /// the tunnel.
    ///
    /// A tunnel can get VLANs from its own `trunk` key and from the `vlans` section. Afterwards,
    /// the tunnel's spec has both.
    fn fold_vlans_into_tunnels(&mut self) {
        for TunnelItem { spec, .. } in &mut self.tunnels {
            let is_for_tunnel = |item: &mut PortVlanItem| {
                item.port == spec.name && spec.bridge.as_ref() == Some(&item.bridge)
            };
            for item in self.vlans.extract_if(.., is_for_tunnel) {
                spec.vlans = spec.vlans.merged_with(&item.edits);
            }
        }
    }
}

fn check_version(text: &str) -> Result<(), Error> {
    if text == FORMAT_VERSION.to_string() {
        return Ok(());
    }
    Err(Error::usage(format!("unknown version `{}`", crate::escape_and_truncate(text)))
        .with_hint(format!("this netpipe reads version {FORMAT_VERSION}")))
}

/// Returns the keys allowed in an item of the section `networks`, `bridges` or `tunnels`. Any other
/// `section` gives the keys of an attachment.
pub fn section_key_names(section: &str) -> Vec<&'static str> {
    let keys = match section {
        "networks" => &sections::NETWORK_KEYS,
        "bridges" => &sections::BRIDGE_KEYS,
        "tunnels" => &sections::TUNNEL_KEYS,
        _ => &attachment::ATTACHMENT_KEYS,
    };
    keys.iter().map(|key| key.name).collect()
}

/// Returns the JSON Schema of topology files, with which editors complete and check them.
pub fn render_schema() -> String {
    schema::render(&TOP_LEVEL_KEYS)
}

fn empty_file_error() -> Error {
    Error::usage("the file is empty")
        .with_hint("start it with version: 1; see examples/topology.yaml")
}

#[cfg(test)]
mod properties;
