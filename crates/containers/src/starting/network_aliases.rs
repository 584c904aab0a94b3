//! The names that Docker has stored for a container, which it tells a network driver only after the start.

use std::collections::BTreeMap;

use crate::network_settings::{ContainerEndpointSettings, is_user_defined_network};

#[derive(Debug, Clone, Default)]
pub struct NetworkAliases {
    /// By the name or id under which the user has given each network.
    pub(super) networks: BTreeMap<String, ContainerEndpointSettings>,
}

impl NetworkAliases {
    /// The number of its networks that may be netpipe's.
    pub fn user_defined_network_count(&self) -> usize {
        self.networks
            .keys()
            .filter(|name| is_user_defined_network(name))
            .count()
    }

    /// The aliases in the network with this id. `usual` is the name that the network probably has, and `ask` gets
    /// its name from Docker. Those of `docker network connect` to a running container are not stored yet.
    pub fn aliases_in_network(
        &self,
        id: &str,
        usual: Option<&str>,
        ask: impl FnOnce() -> Option<String>,
    ) -> &[String] {
        let is_it = |(key, one): &(&String, &ContainerEndpointSettings)| {
            one.network.as_deref() == Some(id) || key.len() >= 12 && id.starts_with(key.as_str())
        };
        let found = self.networks.iter().find(is_it).map(|(_, one)| one);
        let found = found.or_else(|| {
            // Docker stores a network's id when it has first connected it.
            let is_new =
                |one: &&ContainerEndpointSettings| one.network.as_deref().is_none_or(str::is_empty);
            let new = Vec::from_iter(self.networks.values().filter(is_new));
            match new.as_slice() {
                [] => None,
                [only] => Some(*only),
                _ => usual
                    .and_then(|name| self.networks.get(name))
                    .or_else(|| self.networks.get(&ask()?)),
            }
        });
        found
            .and_then(|one| one.aliases.as_deref())
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::NetworkAliases;

    #[test]
    fn aliases_are_those_of_the_joined_network() {
        let networks = json!({
            "old": { "NetworkID": "1f", "Aliases": ["a"] },
            "shop": { "NetworkID": "", "Aliases": ["b"] },
            "shop2": { "Aliases": ["c"] },
        });
        let mut naming = NetworkAliases {
            networks: serde_json::from_value(networks).unwrap(),
        };
        assert_eq!(
            naming.aliases_in_network("1f", Some("shop"), || None),
            ["a"]
        );
        assert_eq!(
            naming.aliases_in_network("2f", Some("shop"), || None),
            ["b"]
        );
        assert_eq!(
            naming.aliases_in_network("3f", None, || Some("shop2".into())),
            ["c"]
        );
        naming.networks.remove("shop");
        assert_eq!(naming.aliases_in_network("3f", None, || None), ["c"]);
        naming.networks.remove("shop2");
        assert!(
            naming
                .aliases_in_network("4f", Some("old"), || None)
                .is_empty()
        );
    }
}
