//! All labels that netpipe reads, and where each of them counts. docs/reference.md shows the same table.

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
pub const COMPOSE_PROJECT_LABEL: &str = "com.docker.compose.project";
pub const COMPOSE_SERVICE_LABEL: &str = "com.docker.compose.service";
/// `True` for a container of `docker compose run`.
pub const COMPOSE_ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
/// Proves that Compose has created the container. An image that Compose has built names a project and a service too.
pub const COMPOSE_HASH_LABEL: &str = "com.docker.compose.config-hash";

/// The kind of hook that a container runs, such as `pre_start`. Compose 5.3 does not set it.
pub const COMPOSE_HOOK_LABEL: &str = "com.docker.compose.hook";

/// A way in which a container gets a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachEntryPointKind {
    DockerNetwork,
    /// The OCI hook, which gets Docker's labels and Podman's annotations.
    Device,
    /// Podman's networks, and Podman's labels at any other entry point.
    Podman,
    Cni,
    /// `netpipe attach` and `apply`.
    Attach,
}

/// The kind of a label's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LabelValueKind {
    AccessList,
    Services,
    Ports,
    Links,
    Addresses,
    /// `true` or `false`.
    Switch,
    /// Whatever Compose writes.
    Compose,
}

/// The effect of a label if the container's image has it too, with the same value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageLabelPolicy {
    Ignored,
    /// The list can only narrow the network's default.
    Narrows,
    Counts,
}

#[derive(Debug, Clone, Copy)]
pub struct LabelDefinition {
    pub name: &'static str,
    pub grammar: LabelValueKind,
    pub from_image: ImageLabelPolicy,
    pub entry_points: &'static [AttachEntryPointKind],
}

const ALL_ENTRY_POINTS: &[AttachEntryPointKind] = &[DockerNetwork, Device, Podman, Cni, Attach];
const ENGINE_ENTRY_POINTS: &[AttachEntryPointKind] = &[DockerNetwork, Device, Podman, Cni];

#[rustfmt::skip]
const LABEL_DEFINITIONS: [(&str, LabelValueKind, ImageLabelPolicy, &[AttachEntryPointKind]); 13] = [
    (ATTACH_LABEL,          LabelValueKind::Links,      ImageLabelPolicy::Ignored, &[Device]),
    (ADDRESS_LABEL,         LabelValueKind::Addresses,  ImageLabelPolicy::Ignored, &[Device]),
    (PUBLISH_LABEL,         LabelValueKind::Ports,      ImageLabelPolicy::Ignored, ENGINE_ENTRY_POINTS),
    (OPTIONAL_LABEL,        LabelValueKind::Switch,     ImageLabelPolicy::Ignored, &[Device]),
    (DNS_LABEL,             LabelValueKind::Switch,     ImageLabelPolicy::Ignored, &[DockerNetwork, Device, Attach]),
    (DISCOVERY_LABEL,       LabelValueKind::Switch,     ImageLabelPolicy::Ignored, &[DockerNetwork, Device, Podman, Attach]),
    (SERVICE_LABEL,         LabelValueKind::Services,   ImageLabelPolicy::Ignored, ENGINE_ENTRY_POINTS),
    (IN_LABEL,              LabelValueKind::AccessList, ImageLabelPolicy::Narrows, ALL_ENTRY_POINTS),
    (OUT_LABEL,             LabelValueKind::AccessList, ImageLabelPolicy::Narrows, ALL_ENTRY_POINTS),
    (COMPOSE_PROJECT_LABEL, LabelValueKind::Compose,    ImageLabelPolicy::Counts,  ALL_ENTRY_POINTS),
    (COMPOSE_SERVICE_LABEL, LabelValueKind::Compose,    ImageLabelPolicy::Counts,  ALL_ENTRY_POINTS),
    (COMPOSE_ONE_OFF_LABEL, LabelValueKind::Compose,    ImageLabelPolicy::Ignored, ALL_ENTRY_POINTS),
    (COMPOSE_HASH_LABEL,    LabelValueKind::Compose,    ImageLabelPolicy::Ignored, ALL_ENTRY_POINTS),
];

impl LabelDefinition {
    pub fn all() -> impl Iterator<Item = Self> + Clone {
        let rule = |(name, grammar, from_image, entry_points)| Self {
            name,
            grammar,
            from_image,
            entry_points,
        };
        LABEL_DEFINITIONS.into_iter().map(rule)
    }

    pub fn find(name: &str) -> Option<Self> {
        Self::all().find(|rule| rule.name == name)
    }

    /// The warning for this label, unless it counts at one of a container's entry points.
    pub fn no_effect_warning(&self, used: &[AttachEntryPointKind]) -> Option<String> {
        let is_ignored = !used.iter().any(|it| self.entry_points.contains(it));
        let places = self.entry_points.iter().map(|it| match it {
            DockerNetwork => "netpipe's Docker networks",
            Device => "a device netpipe/net (in Podman, as an annotation)",
            Podman => "netpipe's Podman networks",
            Cni => "CNI",
            Attach => "`netpipe attach`",
        });
        let name = self.name;
        is_ignored.then(|| {
            format!(
                "its label {name} has no effect; it works only with {}",
                crate::join_with_commas(places)
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{ALL_ENTRY_POINTS, LabelDefinition};

    #[test]
    fn the_reference_has_the_same_table() {
        let page = include_str!("../../../../docs/reference.md");
        let section = page
            .split("\n## ")
            .find(|it| it.starts_with("Labels"))
            .unwrap();
        let rows = Vec::from_iter(section.lines().filter(|line| line.starts_with("| `")));
        assert_eq!(rows.len(), LabelDefinition::all().count());
        for rule in LabelDefinition::all() {
            let row = rows
                .iter()
                .find(|row| row.starts_with(&format!("| `{}` |", rule.name)));
            let cell = |it| {
                if rule.entry_points.contains(it) {
                    "| yes "
                } else {
                    "| no "
                }
            };
            let end = format!(
                "{}| {:?} |",
                String::from_iter(ALL_ENTRY_POINTS.iter().map(cell)),
                rule.from_image
            );
            assert!(
                row.unwrap().ends_with(&end.to_lowercase()),
                "{}: {end}",
                rule.name
            );
        }
    }
}
