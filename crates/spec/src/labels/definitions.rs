//! The table of the container labels that configure netpipe, and of the *entry points* at which
//! each works: the ways in which a container comes to netpipe.
//!
//! `docs/reference.md` shows the same table, and a test keeps the two in step.

use self::AttachEntryPointKind::{Attach, Cni, Device, DockerNetwork, Podman};
use crate::ParsedServiceLabel;

pub const IN_LABEL: &str = "netpipe.in";
pub const OUT_LABEL: &str = "netpipe.out";
pub const SERVICE_LABEL: &str = ParsedServiceLabel::LABEL_KEY;
pub const PUBLISH_LABEL: &str = "netpipe.publish";
pub const ATTACH_LABEL: &str = "netpipe.attach";
pub const ADDRESS_LABEL: &str = "netpipe.address";
pub const OPTIONAL_LABEL: &str = "netpipe.optional";
pub const DNS_LABEL: &str = "netpipe.dns";
pub const DISCOVERY_LABEL: &str = "netpipe.discovery";
pub const REPLICAS_LABEL: &str = "netpipe.replicas";
pub const COMPOSE_PROJECT_LABEL: &str = "com.docker.compose.project";
pub const COMPOSE_SERVICE_LABEL: &str = "com.docker.compose.service";
/// The label that Compose sets to `True` on a container of `docker compose run`.
pub const COMPOSE_ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
/// The label that proves that Compose created a container. The project and service labels are no
/// proof, because an image built by Compose has them too.
pub const COMPOSE_HASH_LABEL: &str = "com.docker.compose.config-hash";

/// The label that names the hook that a container runs, such as `pre_start`. Compose 5.3 does not
/// set this label.
pub const COMPOSE_HOOK_LABEL: &str = "com.docker.compose.hook";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachEntryPointKind {
    DockerNetwork,
    /// The container is started with `--device netpipe/net`. That device makes the engine run
    /// netpipe's OCI hook, which reads Docker's labels or Podman's annotations.
    Device,
    /// The container joins a Podman network that uses netpipe's driver. This variant also governs
    /// the labels of a Podman container that is attached in any other way.
    Podman,
    Cni,
    /// The container is attached by the command `netpipe attach` or `netpipe apply`.
    Attach,
}

impl AttachEntryPointKind {
    fn describe(self) -> &'static str {
        match self {
            DockerNetwork => "netpipe's Docker networks",
            Device => "a device netpipe/net (in Podman, as an annotation)",
            Podman => "netpipe's Podman networks",
            Cni => "CNI",
            Attach => "`netpipe attach`",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LabelValueKind {
    AccessList,
    Services,
    Ports,
    /// The links to attach, as arguments of `netpipe attach`.
    Links,
    Addresses,
    /// `true` or `false`.
    Switch,
    /// A value that Compose sets, which netpipe does not validate.
    Compose,
}

/// The effect of a label if the container's image has it too, with the same value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageLabelPolicy {
    Ignored,
    /// The label's access list can only narrow the network's default list.
    Narrows,
    Applies,
}

#[derive(Debug, Clone, Copy)]
pub struct LabelDefinition {
    pub name: &'static str,
    pub value_kind: LabelValueKind,
    pub image_policy: ImageLabelPolicy,
    /// The entry points at which the label takes effect.
    pub entry_points: &'static [AttachEntryPointKind],
}

const ALL_ENTRY_POINTS: &[AttachEntryPointKind] = &[DockerNetwork, Device, Podman, Cni, Attach];
const ENGINE_ENTRY_POINTS: &[AttachEntryPointKind] = &[DockerNetwork, Device, Podman, Cni];

#[rustfmt::skip]
const LABEL_DEFINITIONS: [(&str, LabelValueKind, ImageLabelPolicy, &[AttachEntryPointKind]); 14] = [
    (ATTACH_LABEL,          LabelValueKind::Links,      ImageLabelPolicy::Ignored, &[Device]),
    (ADDRESS_LABEL,         LabelValueKind::Addresses,  ImageLabelPolicy::Ignored, &[Device]),
    (PUBLISH_LABEL,         LabelValueKind::Ports,      ImageLabelPolicy::Ignored, ENGINE_ENTRY_POINTS),
    (OPTIONAL_LABEL,        LabelValueKind::Switch,     ImageLabelPolicy::Ignored, &[Device]),
    (DNS_LABEL,             LabelValueKind::Switch,     ImageLabelPolicy::Ignored, &[DockerNetwork, Device, Attach]),
    (DISCOVERY_LABEL,       LabelValueKind::Switch,     ImageLabelPolicy::Ignored, &[DockerNetwork, Device, Podman, Attach]),
    (REPLICAS_LABEL,        LabelValueKind::Switch,     ImageLabelPolicy::Ignored, ALL_ENTRY_POINTS),
    (SERVICE_LABEL,         LabelValueKind::Services,   ImageLabelPolicy::Ignored, ENGINE_ENTRY_POINTS),
    (IN_LABEL,              LabelValueKind::AccessList, ImageLabelPolicy::Narrows, ALL_ENTRY_POINTS),
    (OUT_LABEL,             LabelValueKind::AccessList, ImageLabelPolicy::Narrows, ALL_ENTRY_POINTS),
    (COMPOSE_PROJECT_LABEL, LabelValueKind::Compose,    ImageLabelPolicy::Applies,  ALL_ENTRY_POINTS),
    (COMPOSE_SERVICE_LABEL, LabelValueKind::Compose,    ImageLabelPolicy::Applies,  ALL_ENTRY_POINTS),
    (COMPOSE_ONE_OFF_LABEL, LabelValueKind::Compose,    ImageLabelPolicy::Ignored, ALL_ENTRY_POINTS),
    (COMPOSE_HASH_LABEL,    LabelValueKind::Compose,    ImageLabelPolicy::Ignored, ALL_ENTRY_POINTS),
];

impl LabelDefinition {
    pub fn all() -> impl Iterator<Item = Self> + Clone {
        let to_definition = |(name, value_kind, image_policy, entry_points)| Self {
            name,
            value_kind,
            image_policy,
            entry_points,
        };
        LABEL_DEFINITIONS.into_iter().map(to_definition)
    }

    pub fn find(name: &str) -> Option<Self> {
        Self::all().find(|definition| definition.name == name)
    }

    pub fn warning_if_label_has_no_effect(&self, used: &[AttachEntryPointKind]) -> Option<String> {
        if used.iter().any(|entry_point| self.entry_points.contains(entry_point)) {
            return None;
        }

        let supported = self.entry_points.iter().map(|entry_point| entry_point.describe());

        let name = self.name;
        Some(format!(
            "its label {name} has no effect; it works only with {}",
            crate::join_with_commas(supported)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::{ALL_ENTRY_POINTS, LabelDefinition};

    #[test]
    fn the_reference_has_the_same_table() {
        let page = include_str!("../../../../docs/reference.md");
        let section = page.split("\n## ").find(|section| section.starts_with("Labels")).unwrap();
        let rows = Vec::from_iter(section.lines().filter(|line| line.starts_with("| `")));
        assert_eq!(rows.len(), LabelDefinition::all().count());

        // A row ends with one cell per entry point and the image policy, such as
        // `| no | yes | no | no | no | ignored |`.
        for definition in LabelDefinition::all() {
            let row =
                rows.iter().find(|row| row.starts_with(&format!("| `{}` |", definition.name)));
            let table_cell = |entry_point| {
                if definition.entry_points.contains(entry_point) { "| yes " } else { "| no " }
            };

            let expected_suffix = format!(
                "{}| {:?} |",
                String::from_iter(ALL_ENTRY_POINTS.iter().map(table_cell)),
                definition.image_policy
            );
            assert!(
                row.unwrap().ends_with(&expected_suffix.to_lowercase()),
                "{}: {expected_suffix}",
                definition.name
            );
        }
    }
}
