//! A starting container's network aliases, which Docker passes to a driver only after the start.
//!
//! Docker's files list the endpoints under the name or id that the user typed, and get the
//! network's id only after the container was first connected.

use std::collections::BTreeMap;

use crate::network_settings::{ContainerEndpointSettings, is_user_defined_network};
use crate::runc_init::SHORT_ID_LEN;

#[derive(Debug, Clone, Default)]
pub struct NetworkAliases {
    /// The container's endpoint settings, keyed by the network name or id that the user specified.
    pub(super) networks: BTreeMap<String, ContainerEndpointSettings>,
}

impl NetworkAliases {
    /// Returns how many of the container's networks are user-defined, and so may be netpipe
    /// networks.
    pub fn user_defined_network_count(&self) -> usize {
        self.networks.keys().filter(|name| is_user_defined_network(name)).count()
    }

    pub fn is_only_in_named_network(&self, name: &str) -> bool {
        self.networks.len() == 1 && self.networks.contains_key(name)
    }

    /// Returns the container's aliases in the network with this id. Aliases from
    /// `docker network connect` on a running container are not on disk yet.
    ///
    /// The endpoint is the one with this network id, or else the only one without an id. If several
    /// lack an id, it is found by `likely_name`, the network's probable name, and then by
    /// `query_name`, which asks Docker for the real name.
    pub fn aliases_in_network(
        &self,
        id: &str,
        likely_name: Option<&str>,
        query_name: impl FnOnce() -> Option<String>,
    ) -> &[String] {
        self.find_endpoint_by_network_id(id)
            .or_else(|| self.find_endpoint_lacking_network_id(likely_name, query_name))
            .and_then(|settings| settings.aliases.as_deref())
            .unwrap_or_default()
    }

    fn find_endpoint_by_network_id(&self, id: &str) -> Option<&ContainerEndpointSettings> {
        self.networks.iter().find_map(|(key, settings)| {
            let is_keyed_by_id = key.len() >= SHORT_ID_LEN && id.starts_with(key.as_str());
            (is_keyed_by_id || settings.network.as_deref() == Some(id)).then_some(settings)
        })
    }

    /// Finds a network's endpoint among the container's endpoints that have no network id yet.
    /// Docker stores the id only after first connecting the container. If there are several such
    /// endpoints, picks by the network's name.
    fn find_endpoint_lacking_network_id(
        &self,
        likely_name: Option<&str>,
        query_name: impl FnOnce() -> Option<String>,
    ) -> Option<&ContainerEndpointSettings> {
        let unconnected: Vec<_> = self
            .networks
            .values()
            .filter(|settings| settings.network.as_deref().is_none_or(str::is_empty))
            .collect();
        match unconnected.as_slice() {
            [] => None,
            [only] => Some(*only),
            _ => likely_name
                .and_then(|name| self.networks.get(name))
                .or_else(|| self.networks.get(&query_name()?)),
        }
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
        let mut aliases = NetworkAliases { networks: serde_json::from_value(networks).unwrap() };

        assert_eq!(aliases.aliases_in_network("1f", Some("shop"), || None), ["a"]);
        assert_eq!(aliases.aliases_in_network("2f", Some("shop"), || None), ["b"]);
        assert_eq!(aliases.aliases_in_network("3f", None, || Some("shop2".into())), ["c"]);

        // The only endpoint without an id needs no name. Once it is gone, nothing matches.
        aliases.networks.remove("shop");
        assert_eq!(aliases.aliases_in_network("3f", None, || None), ["c"]);
        aliases.networks.remove("shop2");
        assert!(aliases.aliases_in_network("4f", Some("old"), || None).is_empty());
    }
}
