//! All labels that netpipe reads, and where each of them counts. docs/reference.md shows the same table.

use self::EntryPoint::{Attach, Cni, Device, DockerNetwork, Podman};
use crate::ServiceLabel;

pub const IN: &str = "netpipe.in";
pub const OUT: &str = "netpipe.out";
pub const SERVICE: &str = ServiceLabel::NAME;
pub const PUBLISH: &str = "netpipe.publish";
pub const ATTACH: &str = "netpipe.attach";
pub const ADDRESS: &str = "netpipe.address";
pub const OPTIONAL: &str = "netpipe.optional";
pub const DNS: &str = "netpipe.dns";
pub const DISCOVERY: &str = "netpipe.discovery";
pub const COMPOSE_PROJECT: &str = "com.docker.compose.project";
pub const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// `True` for a container of `docker compose run`.
pub const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";
/// Proves that Compose has created the container. An image that Compose has built names a project and a service too.
pub const COMPOSE_HASH: &str = "com.docker.compose.config-hash";

/// The kind of hook that a container runs, such as `pre_start`. Compose 5.3 does not set it.
pub const COMPOSE_HOOK: &str = "com.docker.compose.hook";

/// A way in which a container gets a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryPoint {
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
pub enum Grammar {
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
pub enum FromImage {
    Ignored,
    /// The list can only narrow the network's default.
    Narrows,
    Counts,
}

#[derive(Debug, Clone, Copy)]
pub struct LabelRule {
    pub name: &'static str,
    pub grammar: Grammar,
    pub from_image: FromImage,
    pub entry_points: &'static [EntryPoint],
}

const ALL: &[EntryPoint] = &[DockerNetwork, Device, Podman, Cni, Attach];
const ENGINES: &[EntryPoint] = &[DockerNetwork, Device, Podman, Cni];

#[rustfmt::skip]
const TABLE: [(&str, Grammar, FromImage, &[EntryPoint]); 13] = [
    (ATTACH,          Grammar::Links,      FromImage::Ignored, &[Device]),
    (ADDRESS,         Grammar::Addresses,  FromImage::Ignored, &[Device]),
    (PUBLISH,         Grammar::Ports,      FromImage::Ignored, ENGINES),
    (OPTIONAL,        Grammar::Switch,     FromImage::Ignored, &[Device]),
    (DNS,             Grammar::Switch,     FromImage::Ignored, &[DockerNetwork, Device, Attach]),
    (DISCOVERY,       Grammar::Switch,     FromImage::Ignored, &[DockerNetwork, Device, Podman, Attach]),
    (SERVICE,         Grammar::Services,   FromImage::Ignored, ENGINES),
    (IN,              Grammar::AccessList, FromImage::Narrows, ALL),
    (OUT,             Grammar::AccessList, FromImage::Narrows, ALL),
    (COMPOSE_PROJECT, Grammar::Compose,    FromImage::Counts,  ALL),
    (COMPOSE_SERVICE, Grammar::Compose,    FromImage::Counts,  ALL),
    (COMPOSE_ONE_OFF, Grammar::Compose,    FromImage::Ignored, ALL),
    (COMPOSE_HASH,    Grammar::Compose,    FromImage::Ignored, ALL),
];

impl LabelRule {
    pub fn all() -> impl Iterator<Item = Self> + Clone {
        let rule = |(name, grammar, from_image, entry_points)| Self {
            name,
            grammar,
            from_image,
            entry_points,
        };
        TABLE.into_iter().map(rule)
    }

    pub fn find(name: &str) -> Option<Self> {
        Self::all().find(|rule| rule.name == name)
    }

    /// The warning for this label, unless it counts at one of a container's entry points.
    pub fn explain_ignored(&self, used: &[EntryPoint]) -> Option<String> {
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
                crate::listed(places)
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{ALL, LabelRule};

    #[test]
    fn the_reference_has_the_same_table() {
        let page = include_str!("../../../../docs/reference.md");
        let section = page
            .split("\n## ")
            .find(|it| it.starts_with("Labels"))
            .unwrap();
        let rows = Vec::from_iter(section.lines().filter(|line| line.starts_with("| `")));
        assert_eq!(rows.len(), LabelRule::all().count());
        for rule in LabelRule::all() {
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
                String::from_iter(ALL.iter().map(cell)),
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
