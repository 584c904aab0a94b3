//! What discovery takes from an engine: the description of a container, and the containers that ask.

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
    found: &ContainerInspectResponse,
) -> ContainerDescription {
    let config = found.config.as_ref();
    let state = found.state.as_ref();
    let seconds = |text: Option<&String>| {
        let time = text.and_then(|text| OffsetDateTime::parse(text, &Rfc3339).ok());
        time.map_or(0, |time| time.unix_timestamp().max(0))
    };
    let labels = config.iter().flat_map(|it| it.labels.iter().flatten());
    let labels = labels.filter(|(name, _)| is_label_shown_in_discovery(name));
    // Some releases of Podman have the exposed ports only in the second place.
    let exposed = config.and_then(|it| it.exposed_ports.as_ref());
    let exposed = exposed.into_iter().flatten();
    let settings = found.network_settings.iter();
    let mapped = settings.flat_map(|it| it.ports.iter().flat_map(|all| all.keys()));
    let port = |text: &String| {
        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        Some((number.parse().ok()?, protocol.to_owned()))
    };
    let description = ContainerDescription {
        id: found.id.clone().unwrap_or_default(),
        name: strip_leading_slash(found.name.as_deref().unwrap_or_default()),
        image: config.and_then(|it| it.image.clone()).unwrap_or_default(),
        image_id: found.image.clone().unwrap_or_default(),
        created: seconds(found.created.as_ref()),
        started: seconds(state.and_then(|it| it.started_at.as_ref())),
        has_check: healthcheck_status(found).is_some(),
        labels: labels.map(|(a, b)| (a.clone(), b.clone())).collect(),
        ports: exposed.chain(mapped).filter_map(port).collect(),
        is_too_large: false,
    };
    description.stripped_if_too_large()
}

/// Whether a container asks, or its name if its image is gone, and may have set the label.
type DiscoveryOptInResult = std::result::Result<bool, String>;

impl EngineClient {
    /// The running containers whose ids begin with `id` and that share another's network, each with that one's id.
    pub fn list_netns_sharing_containers(
        &mut self,
        id: &str,
        stop: &Interrupt,
    ) -> Result<Vec<(String, String)>> {
        let only = Vec::from_iter((!id.is_empty()).then_some(("id", std::slice::from_ref(&id))));
        self.run_request("", stop, async |api| {
            let mut all = Vec::new();
            for row in api.list_containers(false, &only).await? {
                let id = row.summary.id.unwrap_or_default();
                let mut mode = row.summary.host_config.and_then(|it| it.network_mode);
                // Podman's list lacks the true mode.
                if api.is_podman().await? {
                    let found = api.inspect_container(&id).await.ok();
                    mode = found.and_then(|it| it.host_config?.network_mode);
                }
                all.extend(mode.and_then(|it| Some((id, it.strip_prefix("container:")?.into()))));
            }
            Ok(all)
        })
    }

    /// The containers with the label `netpipe.discovery`, by their ids.
    pub fn list_discovery_clients(
        &mut self,
        interrupt: &Interrupt,
    ) -> Result<BTreeMap<String, DiscoveryOptInResult>> {
        let mut all = BTreeMap::new();
        for found in self.list_containers(&[("label", &[DISCOVERY_LABEL])], interrupt)? {
            let value = found.labels.get(DISCOVERY_LABEL);
            let image = found.labels.image_needing_label_check();
            let of_image = image.map(|id| self.image_labels(id, interrupt));
            let asks = match of_image.unwrap_or(Ok(Some(BTreeMap::new())))? {
                _ if value.and_then(|it| parse_bool_label(it)) != Some(true) => Ok(false),
                None => Err(escape_and_truncate(&found.name)),
                Some(all) => Ok(all.get(DISCOVERY_LABEL) != value),
            };
            all.insert(found.id, asks);
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn a_description_has_no_secret_and_no_other_network() {
        let found = json!({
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
            super::inspect_to_discovery_description(&serde_json::from_value(found).unwrap());
        let expected = json!({
            "id": "4f", "name": "web", "image": "web:1", "created": 1_767_225_600, "started": 0, "has_check": true,
            "labels": {"a": "b"}, "ports": [[53, "udp"], [80, "tcp"]],
        });
        assert_eq!(json!(described), expected);
    }
}
