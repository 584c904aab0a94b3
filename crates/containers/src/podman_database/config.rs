//! A container's document in Podman's database (`ContainerConfig` in libpod/container_config.go).
//!
//! The format is private to Podman. A document that lacks a field that Podman always writes is refused, because its
//! other fields may have other names too, and a renamed `labels` would read as "no access lists".

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::health::OnDiskHealthcheckConfig;
use crate::starting::OciMount;
use netpipe_spec::labels::{IN_LABEL, OUT_LABEL, SERVICE_LABEL};

/// The start of a document.
const CONFIG_JSON_PREFIX: &str = r#"{"spec":"#;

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
    /// The directory of `--rootfs`, which a container has in place of an image.
    #[serde(default)]
    rootfs: String,
    /// Whether it holds the namespaces of its pod.
    #[serde(rename = "pause")]
    pub is_infra: bool,
    /// The container whose network it uses.
    #[serde(default, rename = "netNsCtr")]
    pub network_of: String,
    pub healthcheck: Option<OnDiskHealthcheckConfig>,
    #[serde(default, rename = "namedVolumes")]
    pub volumes: Vec<OciMount>,
    /// The networks up to Podman 5. Only the SQLite database has them here.
    #[serde(rename = "newNetworks")]
    networks_by_name: Option<BTreeMap<String, IgnoredAny>>,
    /// The networks from Podman 6 on.
    #[serde(rename = "orderedNetworks")]
    ordered_networks: Option<Vec<IgnoredAny>>,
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

    /// The containers of `--volumes-from`, each as `ID` or `ID:MODE`.
    pub(super) fn list_volumes_from_containers(&self) -> Vec<String> {
        let all = self
            .spec
            .annotations
            .get(VOLUMES_FROM_ANNOTATION)
            .into_iter();
        all.flat_map(|text| text.split(';'))
            .map(str::to_owned)
            .collect()
    }

    /// Podman leaves empty fields out, so a renamed one shows only by what it holds.
    fn has_known_format(&self) -> bool {
        let has_root = !self.image.is_empty() || !self.rootfs.is_empty();
        let mut unread = self.unread.values().chain(self.spec.unread.values());
        has_root && !unread.any(has_access_or_service_label)
    }
}

/// Whether a value has, at any depth, a label that restricts a container or makes it a backend.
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

/// The documents in a text that are of the container with this id, or of one that uses its network.
pub(super) fn parse_own_and_netns_sharer_configs(
    text: &str,
    id: &str,
) -> Vec<PodmanContainerConfig> {
    let mut found = Vec::new();
    for key in ["id", "netNsCtr"] {
        for (at, _) in text.match_indices(&format!(r#""{key}":"{id}""#)) {
            let begin = text[..at].rfind(CONFIG_JSON_PREFIX).unwrap_or(at);
            let mut documents = serde_json::Deserializer::from_str(&text[begin..]).into_iter();
            let document = documents.next().and_then(Result::ok);
            found.extend(document.filter(PodmanContainerConfig::has_known_format));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::parse_own_and_netns_sharer_configs;

    const SAMPLE_CONFIG_JSON: &str = r#"{"spec":{"annotations":{"netpipe.in":"none"}},"id":"ab","name":"web","pause":false,
        "rootfsImageID":"1","dnsServer":["10.1.0.53"],"labels":{"netpipe.out":"none"},
        "newNetworks":{"a":{"options":{"netpipe.in":"any"}},"b":{}}}"#;

    #[test]
    fn documents_are_found_among_other_bytes() {
        let guest = SAMPLE_CONFIG_JSON.replace(r#""id":"ab""#, r#""id":"cd","netNsCtr":"ab""#);
        let text = format!("x{SAMPLE_CONFIG_JSON}config{guest}{{");
        let found = parse_own_and_netns_sharer_configs(&text, "ab");
        let ids = Vec::from_iter(found.iter().map(|config| config.id.as_str()));
        assert_eq!(ids, ["ab", "cd"]);
        assert_eq!(found[0].dns_servers.len(), 1);
        assert!(parse_own_and_netns_sharer_configs(&text, "a").is_empty());
        assert!(parse_own_and_netns_sharer_configs(&text[..80], "ab").is_empty());
    }

    #[test]
    fn networks_are_counted_in_the_formats_of_podman_5_and_6() {
        let (start, _) = SAMPLE_CONFIG_JSON.split_once(r#""newNetworks""#).unwrap();
        let ordered = format!(r#"{start}"orderedNetworks":[{{"name":"a"}},{{"name":"b"}}]}}"#);
        for text in [SAMPLE_CONFIG_JSON, &ordered] {
            assert_eq!(
                parse_own_and_netns_sharer_configs(text, "ab")[0].count_networks(),
                2
            );
        }
    }

    #[test]
    fn a_document_with_a_renamed_field_is_not_read() {
        for field in [
            "spec",
            "id",
            "name",
            "pause",
            "rootfsImageID",
            "labels",
            "annotations",
        ] {
            let text = SAMPLE_CONFIG_JSON.replace(&format!(r#""{field}":"#), r#""renamed":"#);
            assert!(
                parse_own_and_netns_sharer_configs(&text, "ab").is_empty(),
                "{field}"
            );
        }
    }
}
