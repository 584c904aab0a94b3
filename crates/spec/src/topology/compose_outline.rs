//! Reads a service's `mac_address` from a project's Compose files. This is no full Compose parser: it
//! knows no variables, profiles and includes.

use super::FileProblems;
use super::yaml_tree::{self, YamlNode, YamlValue};
use crate::{ComposeName, Mac};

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
    entries.iter().find(|entry| entry.key == key).map(|entry| &*entry.node)
}

#[cfg(test)]
mod tests {
    use super::find_mac_address;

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
