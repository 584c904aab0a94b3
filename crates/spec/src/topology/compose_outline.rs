//! Reads two facts straight from a project's Compose files, because Docker cannot supply them.
//!
//! Users can write netpipe commands as the `post_start` hooks of a service. netpipe sees those
//! hooks run one by one, so an interrupted `docker compose up` looks just like a file with fewer
//! hooks. Counting the hooks in the files tells the two apart. The other fact is a service's
//! `mac_address`, which Compose does not always pass on to Docker.
//!
//! This is no full Compose parser, and knows nothing of variables, profiles and includes. So a
//! count is a lower bound, and a value such as `${MAC}` gives no answer.

use std::collections::BTreeMap;

use super::FileProblems;
use super::yaml_tree::{self, YamlNode, YamlValue};
use crate::{ComposeName, Mac};

/// The services that a Compose project is known to have, each with a lower bound on its number of
/// `post_start` hooks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PostStartHookCountByService(pub BTreeMap<ComposeName, usize>);

impl PostStartHookCountByService {
    /// Parses the contents of a project's files, and keeps each service's largest hook count.
    /// Returns `None` if a file is invalid or has a tag such as `!reset`, which may remove services
    /// or hooks.
    pub fn parse(files: &[String]) -> Option<Self> {
        let mut hook_counts: BTreeMap<ComposeName, usize> = BTreeMap::new();
        for text in files {
            let root = yaml_tree::parse(text, &mut FileProblems::default())?;
            let Some(YamlValue::Map(services)) =
                find_yaml_mapping_value(&root, "services").map(|node| &node.value)
            else {
                continue;
            };

            for service in services {
                let name = service.key.parse().ok()?;
                let max_count = hook_counts.entry(name).or_default();
                *max_count = count_post_start_hooks(&service.node).max(*max_count);
            }
        }
        Some(Self(hook_counts))
    }
}

fn count_post_start_hooks(service: &YamlNode) -> usize {
    match find_yaml_mapping_value(service, "post_start").map(|node| &node.value) {
        Some(YamlValue::List(hooks)) => hooks.len(),
        _ => 0,
    }
}

/// Returns a service's `mac_address` from the last of the project's files that sets it, or `None`
/// if that file does not state it literally. `files` holds the files' contents.
///
/// Docker cannot be asked instead: for a service with `network_mode`, Compose does not pass the
/// setting on.
pub fn find_mac_address(files: &[String], service: &ComposeName) -> Option<Mac> {
    for text in files.iter().rev() {
        let Some(root) = yaml_tree::parse(text, &mut FileProblems::default()) else {
            // The parser rejects tags such as `!reset`. If such a file mentions the setting, it may
            // remove or replace the address, so earlier files cannot be trusted.
            if text.contains("mac_address") {
                return None;
            }
            continue;
        };

        let setting = find_yaml_mapping_value(&root, "services")
            .and_then(|services| find_yaml_mapping_value(services, service.as_str()))
            .and_then(|settings| find_yaml_mapping_value(settings, "mac_address"));
        if let Some(YamlValue::Text(address)) = setting.map(|node| &node.value) {
            return address.parse().ok();
        }
    }
    None
}

fn find_yaml_mapping_value<'n>(node: &'n YamlNode, key: &str) -> Option<&'n YamlNode> {
    let YamlValue::Map(entries) = &node.value else {
        return None;
    };
    entries
        .iter()
        .find(|entry| entry.key == key)
        .map(|entry| &*entry.node)
}

#[cfg(test)]
mod tests {
    use super::{PostStartHookCountByService, find_mac_address};

    fn hook_counts_as_text(files: &[&str]) -> Option<String> {
        let outline = PostStartHookCountByService::parse(&Vec::from_iter(
            files.iter().map(ToString::to_string),
        ))?;
        Some(
            outline
                .0
                .iter()
                .map(|(name, hooks)| format!("{name}={hooks} "))
                .collect(),
        )
    }

    #[test]
    fn hook_counts_are_lower_bounds_or_unknown() {
        let base = "x-net: &net {post_start: [{command: a}, {command: $B}]}\nservices: {web: {profiles: [x]}, net: {<<: *net}}";

        assert_eq!(hook_counts_as_text(&[base]).unwrap(), "net=2 web=0 ");
        assert_eq!(
            hook_counts_as_text(&[base, "services: {db: }", "networks: {}"]).unwrap(),
            "db=0 net=2 web=0 "
        );
        assert_eq!(
            hook_counts_as_text(&[base, "services: {net: {post_start: !reset []}}"]),
            None
        );
        assert_eq!(hook_counts_as_text(&[base, "services: ["]), None);
    }

    #[test]
    fn an_overridden_mac_address_is_not_found() {
        let base = "mac_address: 02:00:00:00:00:01";
        let service = "web".parse().unwrap();

        for (later, expected) in [
            ("image: idle", Some("02:00:00:00:00:01")),
            ("ports: !reset []", Some("02:00:00:00:00:01")),
            ("mac_address: 02:00:00:00:00:02", Some("02:00:00:00:00:02")),
            ("mac_address: ${MAC}", None),
            ("mac_address: !reset null", None),
        ] {
            let files = [base, later].map(|line| format!("services:\n  web:\n    {line}\n"));
            let found = find_mac_address(&files, &service).map(|mac| mac.to_string());
            assert_eq!(found.as_deref(), expected, "{later}");
        }
    }
}
