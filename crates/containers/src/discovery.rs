//! Queries an engine for service discovery: describes containers, and finds the containers that
//! have opted in.

use std::collections::BTreeMap;

use bollard::models::ContainerInspectResponse;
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
    let state = inspected.state.as_ref();
    let to_unix_seconds = |text: Option<&String>| {
        let time = text.and_then(|text| OffsetDateTime::parse(text, &Rfc3339).ok());
        time.map_or(0, |time| time.unix_timestamp().max(0))
    };

    let labels = config
        .iter()
        .flat_map(|config| config.labels.iter().flatten())
        .filter(|(name, _)| is_label_shown_in_discovery(name));

    // Some Podman releases list exposed ports only in the network settings, so read both places.
    let exposed = config
        .and_then(|config| config.exposed_ports.as_ref())
        .into_iter()
        .flatten();
    let mapped = inspected
        .network_settings
        .iter()
        .flat_map(|settings| settings.ports.iter().flat_map(|ports| ports.keys()));
    let parse_port = |text: &String| {
        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        Some((number.parse().ok()?, protocol.to_owned()))
    };

    let description = ContainerDescription {
        id: inspected.id.clone().unwrap_or_default(),
        name: strip_leading_slash(inspected.name.as_deref().unwrap_or_default()),
        image: config
            .and_then(|config| config.image.clone())
            .unwrap_or_default(),
        image_id: inspected.image.clone().unwrap_or_default(),
        created: to_unix_seconds(inspected.created.as_ref()),
        started: to_unix_seconds(state.and_then(|state| state.started_at.as_ref())),
        has_check: healthcheck_status(inspected).is_some(),
        labels: labels
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect(),
        ports: exposed.chain(mapped).filter_map(parse_port).collect(),
        is_too_large: false,
    };
    description.stripped_if_too_large()
}

/// Whether a container has set the label `netpipe.discovery` itself, rather than inheriting it from
/// its image. `Err` means that this cannot be decided because the image no longer exists; it holds
/// the container's name.
type DiscoveryOptInResult = std::result::Result<bool, String>;

impl EngineClient {
    /// Lists the running containers whose id starts with `id` and that share another container's
    /// network namespace. An empty `id` matches all containers. Returns pairs of the container's id
    /// and the other container's id.
    pub fn list_netns_sharing_containers(
        &mut self,
        id: &str,
        interrupt: &Interrupt,
    ) -> Result<Vec<(String, String)>> {
        let ids = [id];
        let filters: &[(&str, &[&str])] = if id.is_empty() { &[] } else { &[("id", &ids)] };
        self.run_request("", interrupt, async |api| {
            let mut sharing = Vec::new();
            for entry in api.list_containers(false, filters).await? {
                let id = entry.summary.id.unwrap_or_default();
                let mut mode = entry
                    .summary
                    .host_config
                    .and_then(|host_config| host_config.network_mode);
                // Podman's container list lacks the real network mode, so inspect the container.
                if api.is_podman().await? {
                    let inspected = api.inspect_container(&id).await.ok();
                    mode = inspected.and_then(|container| container.host_config?.network_mode);
                }
                if let Some(other_id) = mode
                    .as_deref()
                    .and_then(|mode| mode.strip_prefix("container:"))
                {
                    sharing.push((id, other_id.to_owned()));
                }
            }
            Ok(sharing)
        })
    }

    /// Lists the containers that have the label `netpipe.discovery`, by id.
    pub fn list_discovery_clients(
        &mut self,
        interrupt: &Interrupt,
    ) -> Result<BTreeMap<String, DiscoveryOptInResult>> {
        let mut clients = BTreeMap::new();
        for container in self.list_containers(&[("label", &[DISCOVERY_LABEL])], interrupt)? {
            let value = container.labels.get(DISCOVERY_LABEL);
            let image_labels = match container.labels.image_needing_label_check() {
                Some(image) => self.image_labels(image, interrupt)?,
                None => Some(BTreeMap::new()),
            };

            // A container opts in only with its own label. If its image has the same value, the
            // label may be inherited, and is ignored.
            let is_enabled = value.and_then(|text| parse_bool_label(text)) == Some(true);
            let opt_in = match image_labels {
                _ if !is_enabled => Ok(false),
                Some(image_labels) => Ok(image_labels.get(DISCOVERY_LABEL) != value),
                None => Err(escape_and_truncate(&container.name)),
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
