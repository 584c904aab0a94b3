//! Finds the *clients* of service discovery, which opt in with their own label `netpipe.discovery`,
//! and reduces a container's description to what a client may see. That leaves out the environment,
//! the command and the mounts, which may hold secrets.

use std::collections::BTreeMap;

use bollard::models::{ContainerConfig, ContainerInspectResponse};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::container::strip_leading_slash;
use crate::engine::EngineClient;
use crate::health::healthcheck_status;
use netpipe_base::Result;
use netpipe_registry::discovery_listing::ContainerDescription;
use netpipe_spec::escape_and_truncate;
use netpipe_spec::labels::{DISCOVERY_LABEL, is_label_shown_in_discovery, parse_bool_label};
use netpipe_sys::signal::Interrupt;

pub(super) fn inspect_to_discovery_description(
    inspected: &ContainerInspectResponse,
) -> ContainerDescription {
    let config = inspected.config.as_ref();
    let started_at = inspected.state.as_ref().and_then(|state| state.started_at.as_deref());

    let description = ContainerDescription {
        id: inspected.id.clone().unwrap_or_default(),
        name: strip_leading_slash(inspected.name.as_deref().unwrap_or_default()),
        image: config.and_then(|config| config.image.clone()).unwrap_or_default(),
        image_id: inspected.image.clone().unwrap_or_default(),
        created: parse_unix_seconds(inspected.created.as_deref()),
        started: parse_unix_seconds(started_at),
        has_check: healthcheck_status(inspected).is_some(),
        labels: list_labels_shown_in_discovery(config).into_iter().collect(),
        ports: list_exposed_ports_as_strings(inspected)
            .into_iter()
            .filter_map(parse_port)
            .collect(),
        is_too_large: false,
    };
    description.with_only_id_and_name_if_too_large()
}

/// Parses an RFC 3339 time. Returns 0 if it is missing, invalid or before the epoch.
fn parse_unix_seconds(text: Option<&str>) -> i64 {
    let time = text.and_then(|text| OffsetDateTime::parse(text, &Rfc3339).ok());
    time.map_or(0, |time| time.unix_timestamp().max(0))
}

fn list_labels_shown_in_discovery(config: Option<&ContainerConfig>) -> Vec<(String, String)> {
    let Some(labels) = config.and_then(|config| config.labels.as_ref()) else {
        return Vec::new();
    };
    labels
        .iter()
        .filter(|(name, _)| is_label_shown_in_discovery(name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Lists the container's ports in the form `80/tcp`. Some Podman releases list exposed ports only
/// in the network settings, so both places are read.
fn list_exposed_ports_as_strings(inspected: &ContainerInspectResponse) -> Vec<&str> {
    let mut texts = Vec::new();
    if let Some(config) = &inspected.config
        && let Some(exposed) = &config.exposed_ports
    {
        texts.extend(exposed.iter().map(String::as_str));
    }
    if let Some(settings) = &inspected.network_settings
        && let Some(mapped) = &settings.ports
    {
        texts.extend(mapped.keys().map(String::as_str));
    }
    texts
}

fn parse_port(text: &str) -> Option<(u16, String)> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    Some((number.parse().ok()?, protocol.to_owned()))
}

/// Whether a container has set the label `netpipe.discovery` itself, rather than inheriting it from
/// its image. `Err` means that this cannot be decided because the image no longer exists; it holds
/// the container's name.
type DiscoveryOptInResult = std::result::Result<bool, String>;

impl EngineClient {
    /// Lists the running containers whose id starts with `id_prefix` and that share another
    /// container's network namespace. An empty prefix matches all containers. Returns pairs of the
    /// container's id and the other container's id.
    pub fn list_netns_sharing_containers(
        &mut self,
        id_prefix: &str,
        interrupt: &Interrupt,
    ) -> Result<Vec<(String, String)>> {
        let ids = [id_prefix];
        let filters: &[(&str, &[&str])] = if id_prefix.is_empty() { &[] } else { &[("id", &ids)] };
        let include_stopped = false;
        let no_container = "";
        self.run_request(no_container, interrupt, async |api| {
            let mut sharing = Vec::new();
            for entry in api.list_containers(include_stopped, filters).await? {
                let id = entry.summary.id.unwrap_or_default();
                let mode = if api.is_podman().await? {
                    // Podman's container list lacks the real network mode, so inspect the container.
                    let inspected = api.inspect_container(&id).await.ok();
                    inspected.and_then(|container| container.host_config?.network_mode)
                } else {
                    let host_config = entry.summary.host_config;
                    host_config.and_then(|host_config| host_config.network_mode)
                };
                if let Some(other_id) =
                    mode.as_deref().and_then(|mode| mode.strip_prefix("container:"))
                {
                    sharing.push((id, other_id.to_owned()));
                }
            }
            Ok(sharing)
        })
    }

    pub fn list_discovery_clients(
        &mut self,
        interrupt: &Interrupt,
    ) -> Result<BTreeMap<String, DiscoveryOptInResult>> {
        let mut clients = BTreeMap::new();
        for container in self.list_containers(&[("label", &[DISCOVERY_LABEL])], interrupt)? {
            let value = container.labels.get(DISCOVERY_LABEL);
            let mut is_image_missing = false;
            let mut image_value = None;
            if let Some(image) = container.labels.image_id_if_labels_need_verifying() {
                match self.image_labels(image, interrupt)? {
                    Some(image_labels) => image_value = image_labels.get(DISCOVERY_LABEL).cloned(),
                    None => is_image_missing = true,
                }
            }

            // A container opts in only with its own label. If its image has the same value, the
            // label may be inherited, and is ignored.
            let is_enabled = value.and_then(|text| parse_bool_label(text)) == Some(true);
            let opt_in = if is_enabled && is_image_missing {
                Err(escape_and_truncate(&container.name))
            } else {
                Ok(is_enabled && image_value.as_ref() != value)
            };
            clients.insert(container.id, opt_in);
        }
        Ok(clients)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn a_description_has_no_secret_and_no_other_network() {
        let inspected = json!({
            "Id": "4f", "Name": "/web", "Created": "2026-01-01T02:00:00.5+02:00", "Path": "secret", "Args": ["secret"],
            "State": {"StartedAt": "0001-01-01T00:00:00Z", "Health": {"Status": "healthy", "Log": [{"Output": "secret"}]}},
            "Mounts": [{"Source": "/secret"}],
            "Config": {
                "Image": "web:1", "Env": ["A=secret"], "Cmd": ["secret"], "ExposedPorts": {"80/tcp": {}},
                "Labels": {"a": "b", "netpipe.attach": "net:secret", "netpipe.in": "80 from secret"},
            },
            "NetworkSettings": {"Ports": {"53/udp": [{"HostIp": "secret"}]}, "Networks": {"secret": {}}},
        });

        let described =
            super::inspect_to_discovery_description(&serde_json::from_value(inspected).unwrap());
        let expected = json!({
            "id": "4f", "name": "web", "image": "web:1", "created": 1_767_225_600, "started": 0, "has_check": true,
            "labels": {"a": "b"}, "ports": [[53, "udp"], [80, "tcp"]],
        });
        assert_eq!(json!(described), expected);
    }
}
