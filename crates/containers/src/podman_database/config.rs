//! Parses a container's configuration from the raw text of Podman's database (`ContainerConfig` in
//! `libpod/container_config.go`).
//!
//! The format is private to Podman, and a container whose access lists were missed would start
//! unrestricted. So a document is rejected if it lacks a field that Podman always writes, or has
//! such labels in an unknown field.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::health::OnDiskHealthcheckConfig;
use crate::starting::OciMount;
use netpipe_spec::labels::{IN_LABEL, OUT_LABEL, SERVICE_LABEL};

const CONFIG_JSON_PREFIX: &str = r#"{"spec":"#;

const DEFAULT_NETWORK: &str = "podman";

const VOLUMES_FROM_ANNOTATION: &str = "io.podman.annotations.volumes-from";

pub(super) type PodmanLabels = BTreeMap<String, String>;

#[derive(Deserialize)]
pub(super) struct PodmanContainerConfig {
    pub id: String,
    pub name: String,
    #[serde(default)]
    pub pod: String,
    #[serde(default, rename = "dnsServer")]
    pub dns_servers: Vec<IpAddr>,
    pub labels: Option<PodmanLabels>,
    pub spec: PodmanOciSpec,
    #[serde(default, rename = "rootfsImageID")]
    pub image: String,
    /// The directory given with `--rootfs`, which a container uses instead of an image.
    #[serde(default)]
    rootfs: String,
    /// Whether this is a pod's infra container, which owns the pod's namespaces.
    #[serde(rename = "pause")]
    pub is_infra: bool,
    /// The id of the container whose network namespace this container shares; empty if it has its
    /// own.
    #[serde(default, rename = "netNsCtr")]
    pub netns_container: String,
    pub healthcheck: Option<OnDiskHealthcheckConfig>,
    #[serde(default, rename = "namedVolumes")]
    pub volumes: Vec<OciMount>,
    /// The container's networks, up to Podman 5. Only the SQLite database stores them in this
    /// document.
    #[serde(rename = "newNetworks")]
    networks_by_name: Option<BTreeMap<String, IgnoredAny>>,
    /// The container's networks, since Podman 6.
    #[serde(rename = "orderedNetworks")]
    ordered_networks: Option<Vec<Value>>,
    /// The fields that this struct does not name, which `has_known_format` searches for labels.
    #[serde(flatten)]
    unread: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
pub(super) struct PodmanOciSpec {
    pub hostname: Option<String>,
    #[serde(default)]
    pub annotations: PodmanLabels,
    #[serde(default)]
    pub mounts: Vec<OciMount>,
    #[serde(flatten)]
    unread: BTreeMap<String, Value>,
}

impl PodmanContainerConfig {
    pub(super) fn count_networks(&self) -> usize {
        let by_name = self.networks_by_name.as_ref().map_or(0, BTreeMap::len);
        by_name.max(self.ordered_networks.as_ref().map_or(0, Vec::len))
    }

    pub(super) fn has_default_network(&self) -> bool {
        let mut by_name = self.networks_by_name.iter().flat_map(BTreeMap::keys);
        let mut ordered = self.ordered_networks.iter().flatten();
        by_name.any(|name| name == DEFAULT_NETWORK)
            || ordered.any(|network| network["name"] == DEFAULT_NETWORK)
    }

    /// Returns the containers given with `--volumes-from`, each as `ID` or `ID:MODE`.
    pub(super) fn list_volumes_from_containers(&self) -> Vec<String> {
        self.spec
            .annotations
            .get(VOLUMES_FROM_ANNOTATION)
            .into_iter()
            .flat_map(|text| text.split(';'))
            .map(str::to_owned)
            .collect()
    }

    /// Returns whether this Podman container configuration appears to have the expected format. It
    /// must name an image or a root file system, and have no access list or service label in an
    /// unknown field. A missing `labels` field would not reveal a rename, because Podman omits
    /// empty fields.
    fn has_known_format(&self) -> bool {
        let has_root = !self.image.is_empty() || !self.rootfs.is_empty();
        let mut unread = self.unread.values().chain(self.spec.unread.values());
        has_root && !unread.any(has_access_or_service_label)
    }
}

fn has_access_or_service_label(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.iter().any(|(name, value)| {
            [IN_LABEL, OUT_LABEL, SERVICE_LABEL].contains(&name.as_str())
                || has_access_or_service_label(value)
        }),
        Value::Array(items) => items.iter().any(has_access_or_service_label),
        _ => false,
    }
}

/// Finds the configuration documents in `text` of the container with this id, and of containers
/// that share its network namespace.
pub(super) fn parse_own_and_netns_sharer_configs(
    text: &str,
    id: &str,
) -> Vec<PodmanContainerConfig> {
    let mut configs = Vec::new();
    for key in ["id", "netNsCtr"] {
        for (offset, _) in text.match_indices(&format!(r#""{key}":"{id}""#)) {
            if let Some(config) = parse_config_json_around_offset(text, offset)
                && config.has_known_format()
            {
                configs.push(config);
            }
        }
    }
    configs
}

/// Parses the document that contains the position `offset`, ignoring the text after its end. If no
/// document starts before `offset`, tries to parse from there, which fails.
fn parse_config_json_around_offset(text: &str, offset: usize) -> Option<PodmanContainerConfig> {
    let begin = text[..offset].rfind(CONFIG_JSON_PREFIX).unwrap_or(offset);
    let mut documents =
        serde_json::Deserializer::from_str(&text[begin..]).into_iter::<PodmanContainerConfig>();
    documents.next()?.ok()
}

#[cfg(test)]
mod tests {
    use super::parse_own_and_netns_sharer_configs;

    const SAMPLE_CONFIG_JSON: &str = r#"{"spec":{"annotations":{"netpipe.in":"none"}},"id":"ab","name":"web","pause":false,
        "rootfsImageID":"1","dnsServer":["10.1.0.53"],"labels":{"netpipe.out":"none"},
        "newNetworks":{"a":{"options":{"netpipe.in":"any"}},"b":{}}}"#;

    #[test]
    fn documents_are_found_among_other_bytes() {
        let sharer = SAMPLE_CONFIG_JSON.replace(r#""id":"ab""#, r#""id":"cd","netNsCtr":"ab""#);
        let text = format!("x{SAMPLE_CONFIG_JSON}config{sharer}{{");
        let configs = parse_own_and_netns_sharer_configs(&text, "ab");

        let ids = Vec::from_iter(configs.iter().map(|config| config.id.as_str()));
        assert_eq!(ids, ["ab", "cd"]);
        assert_eq!(configs[0].dns_servers.len(), 1);
        assert!(parse_own_and_netns_sharer_configs(&text, "a").is_empty());
        assert!(parse_own_and_netns_sharer_configs(&text[..80], "ab").is_empty());
    }

    #[test]
    fn networks_are_counted_in_the_formats_of_podman_5_and_6() {
        let (start, _) = SAMPLE_CONFIG_JSON.split_once(r#""newNetworks""#).unwrap();
        let ordered = format!(r#"{start}"orderedNetworks":[{{"name":"a"}},{{"name":"b"}}]}}"#);
        for text in [SAMPLE_CONFIG_JSON, &ordered] {
            assert_eq!(parse_own_and_netns_sharer_configs(text, "ab")[0].count_networks(), 2);
        }
    }

    #[test]
    fn a_document_with_a_renamed_field_is_not_read() {
        for field in ["spec", "id", "name", "pause", "rootfsImageID", "labels", "annotations"] {
            let text = SAMPLE_CONFIG_JSON.replace(&format!(r#""{field}":"#), r#""renamed":"#);
            assert!(parse_own_and_netns_sharer_configs(&text, "ab").is_empty(), "{field}");
        }
    }
}
