//! The objects of Docker's API, as the specification of version 1.47 has them. A field that would give something away
//! is there and empty, because clients expect it.

use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::discovery::view::{
    ContainerChange, ContainerChangeKind, DiscoveredContainer, DiscoveredLink,
};
use netpipe_spec::BackendHealth;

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

/// Docker's id of a network differs from host to host, and clients match networks by it.
pub fn hash_network_name_to_id(link: &DiscoveredLink) -> String {
    let (tenant, name) = &link.network;
    let tenant = tenant.as_ref().map_or("", |it| it.as_str());
    format!("{:x}", Sha256::digest(format!("{tenant}/{name}")))
}

/// Release 0.4 records only the image's name, but clients need an id.
fn image_id_or_name_hash(container: &DiscoveredContainer) -> String {
    match container.about.image_id.trim_start_matches("sha256:") {
        "" => format!("sha256:{:x}", Sha256::digest(&container.about.image)),
        digest => format!("sha256:{digest}"),
    }
}

/// The image of a container, if it has this name or id. docker-py reads the name from here.
pub fn image_json_if_matching(container: &DiscoveredContainer, wanted: &str) -> Option<Value> {
    let id = image_id_or_name_hash(container);
    let name = &container.about.image;
    let is_it = [name.as_str(), &id, id.trim_start_matches("sha256:")].contains(&wanted);
    let latest = (container.about.image_repository() == name).then(|| format!("{name}:latest"));
    is_it.then(|| json!({"Id": id, "RepoTags": [latest.as_ref().unwrap_or(name)], "RepoDigests": [], "Config": {}}))
}

fn container_network_mode(container: &DiscoveredContainer) -> Option<String> {
    let shared = container.main.as_ref().map(|id| format!("container:{id}"));
    shared.or_else(|| container.links.keys().next().cloned())
}

/// None if the container has no health check.
pub fn container_health_status(container: &DiscoveredContainer) -> Option<&'static str> {
    container.about.has_check.then_some(match container.health {
        BackendHealth::Healthy => "healthy",
        BackendHealth::Starting => "starting",
        _ => "unhealthy",
    })
}

/// A container in a list. `now` is in seconds since 1970.
pub fn container_summary_json(container: &DiscoveredContainer, now: i64) -> Value {
    let about = &container.about;
    let ports = about.ports.iter();
    let ports = ports.map(|(port, protocol)| json!({"PrivatePort": port, "Type": protocol}));
    let checked = container_health_status(container).map(|result| format!(" ({result})"));
    let checked = checked.map(|it| it.replace("starting", "health: starting"));
    let age = format_age(now.saturating_sub(about.started));
    json!({
        "Id": about.id, "Names": [format!("/{}", about.name)], "Image": about.image, "ImageID": image_id_or_name_hash(container),
        "Command": "", "Created": about.created, "Ports": Vec::from_iter(ports), "Labels": about.labels,
        "State": "running", "Status": format!("Up {age}{}", checked.unwrap_or_default()),
        "HostConfig": {"NetworkMode": container_network_mode(container)},
        "NetworkSettings": {"Networks": networks_of_container_json(container)}, "Mounts": [],
    })
}

pub fn container_inspect_json(container: &DiscoveredContainer) -> Value {
    let about = &container.about;
    let ports = |value: Value| {
        let all = about.ports.iter();
        Map::from_iter(all.map(|(port, protocol)| (format!("{port}/{protocol}"), value.clone())))
    };
    let mut state = json!({
        "Status": "running", "Running": true, "Paused": false, "Restarting": false, "OOMKilled": false, "Dead": false,
        "Pid": 0, "ExitCode": 0, "Error": "", "StartedAt": format_rfc3339(about.started), "FinishedAt": "0001-01-01T00:00:00Z",
    });
    if let Some(result) = container_health_status(container) {
        state["Health"] = json!({"Status": result, "FailingStreak": 0, "Log": []});
    }
    json!({
        "Id": about.id, "Name": format!("/{}", about.name), "Created": format_rfc3339(about.created),
        "Path": "", "Args": [], "Image": image_id_or_name_hash(container), "Platform": "linux", "State": state, "Mounts": [],
        "Config": {"Image": about.image, "Labels": about.labels, "ExposedPorts": ports(json!({})), "Env": []},
        "HostConfig": {"NetworkMode": container_network_mode(container)},
        "NetworkSettings": {"Ports": ports(Value::Null), "Networks": networks_of_container_json(container)},
    })
}

fn networks_of_container_json(container: &DiscoveredContainer) -> Map<String, Value> {
    let endpoint = |(name, link): (&String, &Arc<DiscoveredLink>)| {
        let [v4, v6] = first_address_per_family(link);
        let [ip4, ip6] = [v4, v6].map(|it| to_string_or_empty(it.map(|it| it.ip())));
        let [length4, length6] = [v4, v6].map(|it| it.map_or(0, |it| it.prefix()));
        let [gateway4, gateway6] =
            [v4, v6].map(|it| to_string_or_empty(it.and_then(|it| gateway_for_address(link, it))));
        let endpoint = json!({
            "NetworkID": hash_network_name_to_id(link), "EndpointID": "", "MacAddress": link.mac,
            "IPAddress": ip4, "IPPrefixLen": length4, "Gateway": gateway4,
            "GlobalIPv6Address": ip6, "GlobalIPv6PrefixLen": length6, "IPv6Gateway": gateway6,
        });
        (name.clone(), endpoint)
    };
    container.links.iter().map(endpoint).collect()
}

/// The network of one of the asker's links, with those of these containers that are in it.
pub fn network_json(own: &DiscoveredLink, containers: &[Arc<DiscoveredContainer>]) -> Value {
    let subnets = first_address_per_family(own).into_iter().flatten().map(|address| {
        let subnet = format!("{}/{}", address.network(), address.prefix());
        json!({"Subnet": subnet, "Gateway": to_string_or_empty(gateway_for_address(own, address))})
    });
    let members = containers.iter().filter_map(|container| {
        let link = container.links.get(&own.name)?;
        let [v4, v6] = first_address_per_family(link).map(to_string_or_empty);
        let member = json!({
            "Name": container.about.name, "EndpointID": "", "MacAddress": link.mac,
            "IPv4Address": v4, "IPv6Address": v6,
        });
        Some((container.about.id.clone(), member))
    });
    let [has_ipv4, has_ipv6] = first_address_per_family(own).map(|it| it.is_some());
    json!({
        "Name": own.name, "Id": hash_network_name_to_id(own), "Created": format_rfc3339(0), "Scope": DOCKER_SCOPE, "Driver": NETWORK_DRIVER_NAME,
        "EnableIPv4": has_ipv4, "EnableIPv6": has_ipv6, "IPAM": {"Driver": NETWORK_DRIVER_NAME, "Config": Vec::from_iter(subnets)},
        "Internal": own.is_internal, "Attachable": false, "Ingress": false, "ConfigOnly": false,
        "Containers": Map::from_iter(members), "Options": {}, "Labels": {},
    })
}

/// Docker's actions for a change. A container that is not ready is not in the usual list, so it comes and goes as a whole.
pub fn change_to_docker_event_actions(change: &ContainerChange) -> &'static [&'static str] {
    match (change.step, change.container.about.has_check) {
        (ContainerChangeKind::Joined, false) => &["create", "start"],
        (ContainerChangeKind::Joined, true) => &["create", "start", "health_status: healthy"],
        // All clients read their list again at this one.
        (ContainerChangeKind::Changed, _) => &["start"],
        (ContainerChangeKind::Left, _) => &["die", "stop", "destroy"],
        (ContainerChangeKind::Failed, _) => &["health_status: unhealthy", "die", "stop", "destroy"],
    }
}

pub fn container_event_json(change: &ContainerChange, action: &str) -> Value {
    let about = &change.container.about;
    let mut attributes = about.labels.clone();
    attributes.insert("name".into(), about.name.clone());
    attributes.insert("image".into(), about.image.clone());
    json!({
        "Type": "container", "Action": action, "Actor": {"ID": about.id, "Attributes": attributes}, "scope": DOCKER_SCOPE,
        "time": change.time.as_secs(), "timeNano": u64::try_from(change.time.as_nanos()).ok(),
        "status": action, "id": about.id, "from": about.image,
    })
}

/// The first of IPv4, and the first of IPv6.
fn first_address_per_family(link: &DiscoveredLink) -> [Option<IpNetwork>; 2] {
    [true, false].map(|v4| link.addresses.iter().copied().find(|it| it.is_ipv4() == v4))
}

fn gateway_for_address(link: &DiscoveredLink, address: IpNetwork) -> Option<IpAddr> {
    let mut all = link.gateways.iter().copied();
    all.find(|it| it.is_ipv4() == address.is_ipv4())
}

fn to_string_or_empty(value: Option<impl ToString>) -> String {
    value.map(|it| it.to_string()).unwrap_or_default()
}

fn format_rfc3339(seconds: i64) -> Option<String> {
    let time = OffsetDateTime::from_unix_timestamp(seconds).ok()?;
    time.format(&Rfc3339).ok()
}

fn format_age(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{} seconds", seconds.max(0)),
        120..7200 => format!("{} minutes", seconds / 60),
        7200..172_800 => format!("{} hours", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}
