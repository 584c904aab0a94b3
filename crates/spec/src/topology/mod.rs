//! Topology files: the whole of a host's wiring in one YAML file.

mod agree;
mod attachment;
mod compose_outline;
mod declared;
mod problem;
mod reader;
mod sections;
mod tree;
mod write;

pub use attachment::{AttachmentItem, write_config};
pub use compose_outline::{ComposeOutline, find_mac_address};
pub use problem::{Problem, Problems, Spot};
pub use sections::{BridgeItem, NetworkItem, PortItem, TunnelItem, VlanItem};
pub use write::{Fill, Part};

use crate::{is_name, name};
use netpipe_base::Error;
use reader::{Keys, fields};

/// The version of the format.
const VERSION: &str = "1";

/// The keys of a file.
static KEYS: Keys = Keys::new(|| {
    reader::keys(
        "version name network/networks bridge/bridges tunnel/tunnels attachment/attachments vlan/vlans",
    )
});

name! {
    /// The name of a topology, by which `apply` tells one file's objects from another's.
    TopologyName, |text| is_name(text, 63, "", "._-"), "the name of a topology",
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
    pub vlans: Vec<VlanItem>,
    /// Attachments, those of one target in the order of the file.
    pub attachments: Vec<AttachmentItem>,
}

impl Topology {
    pub fn parse(text: &str) -> Result<Self, Problems> {
        let mut problems = Problems::default();
        let root = tree::parse(text, &mut problems);
        let topology = root.and_then(|root| Self::read(&root, &mut problems));
        match topology {
            Some(topology) if problems.is_empty() => Ok(topology),
            _ if problems.is_empty() => {
                problems.add(Spot { line: 1, column: 1 }, "", empty());
                Err(problems)
            }
            _ => Err(problems),
        }
    }

    fn read(root: &tree::Node, problems: &mut Problems) -> Option<Self> {
        if matches!(root.value, tree::Value::Empty) {
            problems.add(root.spot, "", empty());
            return None;
        }
        let found = fields(root, "", &KEYS, problems)?;
        found.parsed("version", problems, |text| match text {
            VERSION => Ok(()),
            _ => Err(
                Error::usage(format!("version `{}` is not known", crate::shown(text)))
                    .hint(format!("this netpipe reads version {VERSION}")),
            ),
        });
        found.need("version", "start the file with version: 1", problems);
        let mut topology = Self {
            name: found.one("name", problems),
            networks: sections::networks(found.node("network"), problems),
            bridges: sections::bridges(found.node("bridge"), problems),
            tunnels: sections::tunnels(found.node("tunnel"), problems),
            vlans: sections::vlans(found.node("vlan"), problems),
            attachments: attachment::read(found.node("attachment"), problems),
        };
        for TunnelItem { spec, .. } in &mut topology.tunnels {
            let is_own = |item: &mut VlanItem| {
                item.port == spec.name && spec.bridge.as_ref() == Some(&item.bridge)
            };
            for item in topology.vlans.extract_if(.., is_own) {
                spec.vlans = spec.vlans.and(&item.edits);
            }
        }
        agree::check(&topology, problems);
        Some(topology)
    }
}

/// The keys of the things of a section.
pub fn keys(section: &str) -> Vec<&'static str> {
    let keys = match section {
        "networks" => &sections::NETWORK,
        "bridges" => &sections::BRIDGE,
        "tunnels" => &sections::TUNNEL,
        _ => &attachment::KEYS,
    };
    keys.iter().map(|key| key.name).collect()
}

fn empty() -> Error {
    Error::usage("the file is empty").hint("start it with version: 1; see examples/topology.yaml")
}

#[cfg(test)]
mod properties;
