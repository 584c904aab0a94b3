//! Builds the JSON objects of Docker's API, version 1.47, from what netpipe knows about containers.
//!
//! The containers may run on other hosts, so nothing is passed on from Docker. Fields that would
//! leak information are present but empty, because clients expect to find them.

use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use serde_json::{Map, Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::discovery::view::{
    ContainerChange, ContainerChangeKind, DiscoveredContainer, DiscoveredNetworkEndpoint,
};
use netpipe_spec::{BackendHealth, HexBytes32};

pub const API_VERSION: &str = "1.47";
pub const NETWORK_DRIVER_NAME: &str = "netpipe";
pub const DOCKER_SCOPE: &str = "local";
const NETPIPE_VERSION: &str = env!("CARGO_PKG_VERSION");

pub fn version_json() -> Value {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    json!({
        "Platform": {"Name": "netpipe discovery"},
        "Version": NETPIPE_VERSION, "ApiVersion": API_VERSION, "MinAPIVersion": "1.24", "Os": "linux", "Arch": arch,
    })
}

pub fn system_info_json(containers: usize) -> Value {
    json!({
        "ID": NETWORK_DRIVER_NAME, "Name": NETWORK_DRIVER_NAME, "ServerVersion": NETPIPE_VERSION,
        "OSType": "linux", "Architecture": std::env::consts::ARCH,
        "Containers": containers, "ContainersRunning": containers, "ContainersPaused": 0, "ContainersStopped": 0,
        "Images": 0, "Labels": [], "Plugins": {"Network": [NETWORK_DRIVER_NAME]},
        "Swarm": {"NodeID": "", "NodeAddr": "", "LocalNodeState": "inactive", "ControlAvailable": false},
    })
}

/// Derives a network ID from the tenant and the network name. Docker's own IDs differ between
/// hosts, but clients match networks by ID.
pub fn hash_network_name_to_id(link: &DiscoveredNetworkEndpoint) -> String {
    let (tenant, name) = &link.network;
    let tenant = tenant.as_ref().map_or("", |tenant| tenant.as_str());
    HexBytes32::sha256(format!("{tenant}/{name}").as_bytes()).to_string()
}

/// Returns the container's image ID. Clients need one, so a listing without an ID gets a hash of
/// the image's name.
fn image_id_or_name_hash(container: &DiscoveredContainer) -> String {
    match container.description.image_id.trim_start_matches("sha256:") {
        "" => format!("sha256:{}", HexBytes32::sha256(container.description.image.as_bytes())),
        digest => format!("sha256:{digest}"),
    }
}

/// Returns the image object for the container's image, if `name_or_id` matches that image.
/// docker-py reads the image's name from this object.
pub fn image_json_if_matching(container: &DiscoveredContainer, name_or_id: &str) -> Option<Value> {
    let id = image_id_or_name_hash(container);
    let name = &container.description.image;
    let is_match = [name.as_str(), &id, id.trim_start_matches("sha256:")].contains(&name_or_id);
    if !is_match {
        return None;
    }

    let has_tag = container.description.image_repository() != name;
    let tag = if has_tag { name.clone() } else { format!("{name}:latest") };
    Some(json!({"Id": id, "RepoTags": [tag], "RepoDigests": [], "Config": {}}))
}

/// Returns Docker's `NetworkMode`: the main container for a sidecar, and otherwise the name of the
/// container's first network.
fn container_network_mode(container: &DiscoveredContainer) -> Option<String> {
    let shared = container.main.as_ref().map(|id| format!("container:{id}"));
    shared.or_else(|| container.links.keys().next().cloned())
}

/// Returns Docker's health status, or `None` if the container has no health check.
pub fn container_health_status(container: &DiscoveredContainer) -> Option<&'static str> {
    if !container.description.has_check {
        return None;
    }
    Some(match container.health {
        BackendHealth::Healthy => "healthy",
        BackendHealth::Starting => "starting",
        _ => "unhealthy",
    })
}

/// Builds a container's entry in a list. `now` is in seconds since the Unix epoch.
pub fn container_summary_json(container: &DiscoveredContainer, now: i64) -> Value {
    let description = &container.description;
    let ports = description
        .ports
        .iter()
        .map(|(port, protocol)| json!({"PrivatePort": port, "Type": protocol}));
    let health_suffix = container_health_status(container)
        .map(|status| format!(" ({status})").replace("starting", "health: starting"));
    let age = format_age(now.saturating_sub(description.started));

    json!({
        "Id": description.id,
        "Names": [format!("/{}", description.name)],
        "Image": description.image,
        "ImageID": image_id_or_name_hash(container),
        "Command": "",
        "Created": description.created,
        "Ports": Vec::from_iter(ports),
        "Labels": description.labels,
        "State": "running",
        "Status": format!("Up {age}{}", health_suffix.unwrap_or_default()),
        "HostConfig": {"NetworkMode": container_network_mode(container)},
        "NetworkSettings": {"Networks": networks_of_container_json(container)},
        "Mounts": [],
    })
}

pub fn container_inspect_json(container: &DiscoveredContainer) -> Value {
    let description = &container.description;
    let ports = |value: Value| {
        Map::from_iter(
            description
                .ports
                .iter()
                .map(|(port, protocol)| (format!("{port}/{protocol}"), value.clone())),
        )
    };

    let mut state = json!({
        "Status": "running", "Running": true, "Paused": false, "Restarting": false,
        "OOMKilled": false, "Dead": false, "Pid": 0, "ExitCode": 0, "Error": "",
        "StartedAt": format_rfc3339(description.started),
        "FinishedAt": "0001-01-01T00:00:00Z",
    });
    if let Some(result) = container_health_status(container) {
        state["Health"] = json!({"Status": result, "FailingStreak": 0, "Log": []});
    }

    json!({
        "Id": description.id,
        "Name": format!("/{}", description.name),
        "Created": format_rfc3339(description.created),
        "Path": "",
        "Args": [],
        "Image": image_id_or_name_hash(container),
        "Platform": "linux",
        "State": state,
        "Mounts": [],
        "Config": {
            "Image": description.image,
            "Labels": description.labels,
            "ExposedPorts": ports(json!({})),
            "Env": [],
        },
        "HostConfig": {"NetworkMode": container_network_mode(container)},
        "NetworkSettings": {
            "Ports": ports(Value::Null),
            "Networks": networks_of_container_json(container),
        },
    })
}

fn networks_of_container_json(container: &DiscoveredContainer) -> Map<String, Value> {
    container.links.iter().map(|(name, link)| (name.clone(), endpoint_json(link))).collect()
}

fn endpoint_json(link: &DiscoveredNetworkEndpoint) -> Value {
    let [v4, v6] = first_address_per_family(link);
    let ip = |address: Option<IpNetwork>| to_string_or_empty(address.map(|address| address.ip()));
    let prefix_len = |address: Option<IpNetwork>| address.map_or(0, |address| address.prefix());
    let gateway = |address: Option<IpNetwork>| {
        to_string_or_empty(address.and_then(|address| gateway_for_address(link, address)))
    };

    json!({
        "NetworkID": hash_network_name_to_id(link), "EndpointID": "", "MacAddress": link.mac,
        "IPAddress": ip(v4), "IPPrefixLen": prefix_len(v4), "Gateway": gateway(v4),
        "GlobalIPv6Address": ip(v6), "GlobalIPv6PrefixLen": prefix_len(v6),
        "IPv6Gateway": gateway(v6),
    })
}

/// Builds Docker's network object for the network of `client_link`. It lists the `containers` that
/// are in that network.
pub fn network_json(
    client_link: &DiscoveredNetworkEndpoint,
    containers: &[Arc<DiscoveredContainer>],
) -> Value {
    let addresses = first_address_per_family(client_link);
    let subnets = addresses.into_iter().flatten().map(|address| {
        let subnet = format!("{}/{}", address.network(), address.prefix());
        let gateway = to_string_or_empty(gateway_for_address(client_link, address));
        json!({"Subnet": subnet, "Gateway": gateway})
    });
    let members = containers.iter().filter_map(|container| {
        let link = container.links.get(&client_link.name)?;
        let [v4, v6] = first_address_per_family(link).map(to_string_or_empty);
        let member = json!({
            "Name": container.description.name, "EndpointID": "", "MacAddress": link.mac,
            "IPv4Address": v4, "IPv6Address": v6,
        });
        Some((container.description.id.clone(), member))
    });
    let [has_ipv4, has_ipv6] = addresses.map(|address| address.is_some());

    json!({
        "Name": client_link.name,
        "Id": hash_network_name_to_id(client_link),
        "Created": format_rfc3339(0),
        "Scope": DOCKER_SCOPE,
        "Driver": NETWORK_DRIVER_NAME,
        "EnableIPv4": has_ipv4,
        "EnableIPv6": has_ipv6,
        "IPAM": {"Driver": NETWORK_DRIVER_NAME, "Config": Vec::from_iter(subnets)},
        "Internal": client_link.is_internal,
        "Attachable": false, "Ingress": false, "ConfigOnly": false,
        "Containers": Map::from_iter(members),
        "Options": {}, "Labels": {},
    })
}

/// Returns Docker's event actions for a change. An unready container is absent from the usual list,
/// so it appears to be created and destroyed as its readiness changes.
pub fn change_to_docker_event_actions(change: &ContainerChange) -> &'static [&'static str] {
    match (change.kind, change.container.description.has_check) {
        (ContainerChangeKind::Joined, false) => &["create", "start"],
        (ContainerChangeKind::Joined, true) => &["create", "start", "health_status: healthy"],
        // Report a change as `start`, because clients reread their container list on that event.
        (ContainerChangeKind::Changed, _) => &["start"],
        (ContainerChangeKind::Left, _) => &["die", "stop", "destroy"],
        (ContainerChangeKind::Failed, _) => &["health_status: unhealthy", "die", "stop", "destroy"],
    }
}

pub fn container_event_json(change: &ContainerChange, action: &str) -> Value {
    let description = &change.container.description;
    let mut attributes = description.labels.clone();
    attributes.insert("name".into(), description.name.clone());
    attributes.insert("image".into(), description.image.clone());

    json!({
        "Type": "container",
        "Action": action,
        "Actor": {"ID": description.id, "Attributes": attributes},
        "scope": DOCKER_SCOPE,
        "time": change.time.as_secs(),
        "timeNano": u64::try_from(change.time.as_nanos()).ok(),
        "status": action, "id": description.id, "from": description.image,
    })
}

fn first_address_per_family(link: &DiscoveredNetworkEndpoint) -> [Option<IpNetwork>; 2] {
    [true, false]
        .map(|is_ipv4| link.addresses.iter().copied().find(|address| address.is_ipv4() == is_ipv4))
}

fn gateway_for_address(link: &DiscoveredNetworkEndpoint, address: IpNetwork) -> Option<IpAddr> {
    link.gateways.iter().copied().find(|gateway| gateway.is_ipv4() == address.is_ipv4())
}

fn to_string_or_empty(value: Option<impl ToString>) -> String {
    value.map_or_default(|value| value.to_string())
}

fn format_rfc3339(seconds: i64) -> Option<String> {
    let time = OffsetDateTime::from_unix_timestamp(seconds).ok()?;
    time.format(&Rfc3339).ok()
}

/// Formats an age in the largest unit of which it has at least two.
fn format_age(seconds: i64) -> String {
    const MINUTE: i64 = 60;
    const HOUR: i64 = 60 * MINUTE;
    const DAY: i64 = 24 * HOUR;

    if seconds < 2 * MINUTE {
        format!("{} seconds", seconds.max(0))
    } else if seconds < 2 * HOUR {
        format!("{} minutes", seconds / MINUTE)
    } else if seconds < 2 * DAY {
        format!("{} hours", seconds / HOUR)
    } else {
        format!("{} days", seconds / DAY)
    }
}
