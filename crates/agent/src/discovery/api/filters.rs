//! Applies the `filters` parameter of Docker's API to containers, networks and events.
//!
//! For example: `{"label":["app=shop"],"name":["web","api"]}`.
//!
//! An object has to pass every filter, and passes a filter by matching any one of its values. The
//! exception is `label`, all of whose values must match. Filters come from inside a container and
//! are evaluated in the agent, so their number and size are limited.

use std::collections::BTreeMap;

use regex_lite::{Regex, RegexBuilder};
use serde::Deserialize;

use super::error::DiscoveryApiError;
use super::responses::{
    DOCKER_SCOPE, NETWORK_DRIVER_NAME, container_health_status, hash_network_name_to_id,
};
use crate::discovery::view::{DiscoveredContainer, DiscoveredNetworkEndpoint};
use netpipe_spec::escape_and_truncate;

pub const CONTAINER_FILTER_NAMES: &str =
    "ancestor, expose, health, id, label, name, network, publish, status";
pub const NETWORK_FILTER_NAMES: &str = "driver, id, label, name, scope, type";
pub const EVENT_FILTER_NAMES: &str = "container, event, image, label, scope, type";

const MAX_FILTER_VALUES: usize = 32;

/// The maximum number of patterns in the `name` filter. The next two constants limit each pattern's
/// compiled size and capture groups, because a search needs memory proportional to the product of
/// all three.
const MAX_NAME_PATTERNS: usize = 8;
const MAX_PATTERN_BYTES: usize = 8 << 10;
const MAX_PATTERN_GROUPS: usize = 3;

#[derive(Debug, Default)]
pub struct DockerFilters {
    values: BTreeMap<String, Vec<String>>,
    /// The compiled values of the `name` filter, which are regular expressions.
    names: Vec<Regex>,
}

/// A filter's values, which clients send either as a JSON object or as a list.
#[derive(Deserialize)]
#[serde(untagged)]
enum FilterValues {
    Object(BTreeMap<String, bool>),
    List(Vec<String>),
}

impl DockerFilters {
    /// Parses the JSON of a `filters` parameter. `supported` lists the accepted filter names,
    /// separated by a comma and a space.
    pub fn parse(text: Option<&str>, supported: &str) -> Result<Self, DiscoveryApiError> {
        let parsed: Option<BTreeMap<String, FilterValues>> =
            serde_json::from_str(text.unwrap_or("null")).map_err(|_| {
                DiscoveryApiError::bad_request(r#"invalid filter: write {"NAME":["VALUE"]}"#.into())
            })?;

        let mut filters = Self::default();
        for (name, values) in parsed.into_iter().flatten() {
            if !supported.split(", ").any(|supported_name| supported_name == name) {
                let text = format!(
                    "invalid filter '{}': discovery has {supported}",
                    escape_and_truncate(&name)
                );
                return Err(DiscoveryApiError::bad_request(text));
            }
            let values = match values {
                FilterValues::Object(object) => object.into_keys().collect(),
                FilterValues::List(list) => list,
            };
            filters.values.insert(name, values);
        }

        if filters.values.values().flatten().count() > MAX_FILTER_VALUES {
            let text = format!("invalid filter: there are more than {MAX_FILTER_VALUES} values");
            return Err(DiscoveryApiError::bad_request(text));
        }

        if let Some(patterns) = filters.values.get("name") {
            filters.names = compile_name_patterns(patterns)?;
        }
        Ok(filters)
    }

    /// Returns whether a container list includes the containers whose health check has not passed
    /// yet or is failing.
    ///
    /// A `health` filter includes them. So does `list_all` (Docker's `all` parameter), unless there
    /// is also a `status` filter: docker-gen always sends `all` together with `status=running`, and
    /// expects the usual list.
    pub fn includes_unready_containers(&self, list_all: bool) -> bool {
        let has = |name: &str| self.values.get(name).is_some_and(|values| !values.is_empty());
        has("health") || list_all && !has("status")
    }

    /// Returns whether an object passes the filter called `name`: the request has no values for
    /// that filter, or `is_met` accepts one of them.
    fn is_unset_or_any_match(&self, name: &str, is_met: impl Fn(&str) -> bool) -> bool {
        let values = self.values.get(name).filter(|values| !values.is_empty());
        values.is_none_or(|values| values.iter().any(|value| is_met(value)))
    }

    fn matches_name(&self, spellings: &[&str]) -> bool {
        let fits = |pattern: &Regex| spellings.iter().any(|name| pattern.is_match(name));
        self.names.is_empty() || self.names.iter().any(fits)
    }

    fn matches_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        let mut filters = self.values.get("label").into_iter().flatten();
        filters.all(|text| match text.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|actual| actual == value),
            None => labels.contains_key(text),
        })
    }

    pub fn matches_container(&self, container: &DiscoveredContainer) -> bool {
        let description = &container.description;
        let health = container_health_status(container).unwrap_or("none");
        let is_in_network = |filter: &str| {
            let mut links = container.links.iter();
            links.any(|(name, link)| {
                name == filter || hash_network_name_to_id(link).starts_with(filter)
            })
        };
        let exposes = |filter: &str| {
            let mut ports = description.ports.iter();
            ports.any(|(port, protocol)| port_range_matches_filter(filter, *port..=*port, protocol))
        };
        let publishes = |filter: &str| {
            // A sidecar shares its main container's links, but not its published ports.
            if container.main.is_some() {
                return false;
            }
            let mut mappings = container.links.values().flat_map(|link| &link.publish);
            mappings.any(|mapping| {
                port_range_matches_filter(
                    filter,
                    mapping.host_ports(),
                    &mapping.protocol.to_string(),
                )
            })
        };

        self.matches_labels(&description.labels)
            && self.is_unset_or_any_match("id", |id_prefix| description.id.starts_with(id_prefix))
            && self.is_unset_or_any_match("status", |status| status == "running")
            && self.is_unset_or_any_match("health", |filter| filter == health)
            && self
                .is_unset_or_any_match("ancestor", |image| matches_image_filter(container, image))
            && self.is_unset_or_any_match("network", is_in_network)
            && self.is_unset_or_any_match("expose", exposes)
            && self.is_unset_or_any_match("publish", publishes)
            && self.matches_name(&[&description.name, &format!("/{}", description.name)])
    }

    pub fn matches_network(&self, link: &DiscoveredNetworkEndpoint) -> bool {
        self.matches_labels(&BTreeMap::new())
            && self.is_unset_or_any_match("id", |id_prefix| {
                hash_network_name_to_id(link).starts_with(id_prefix)
            })
            && self.is_unset_or_any_match("driver", |driver| driver == NETWORK_DRIVER_NAME)
            && self.is_unset_or_any_match("scope", |scope| scope == DOCKER_SCOPE)
            && self.is_unset_or_any_match("type", |kind| kind == "custom")
            && self.matches_name(&[&link.name])
    }

    /// Returns whether a container event passes the filters. Discovery has no other type of event.
    pub fn matches_event(&self, container: &DiscoveredContainer, action: &str) -> bool {
        let description = &container.description;
        let matches_container = |prefix: &str| {
            description.id.starts_with(prefix) || description.name.starts_with(prefix)
        };
        let verb = action.split(':').next().unwrap_or(action);

        self.is_unset_or_any_match("type", |kind| kind == "container")
            && self.is_unset_or_any_match("scope", |scope| scope == DOCKER_SCOPE)
            && self.is_unset_or_any_match("event", |filter| filter == action || filter == verb)
            && self.is_unset_or_any_match("image", |image| matches_image_filter(container, image))
            && self.is_unset_or_any_match("container", matches_container)
            && self.matches_labels(&description.labels)
    }
}

fn compile_name_patterns(texts: &[String]) -> Result<Vec<Regex>, DiscoveryApiError> {
    let invalid =
        |reason: &str| DiscoveryApiError::bad_request(format!("invalid filter 'name': {reason}"));

    let mut patterns = Vec::new();
    for text in texts {
        let pattern = RegexBuilder::new(text)
            .size_limit(MAX_PATTERN_BYTES)
            .build()
            .map_err(|error| invalid(&error.to_string()))?;
        // The whole match counts as a capture too.
        let groups = pattern.captures_len() - 1;
        if patterns.len() == MAX_NAME_PATTERNS || groups > MAX_PATTERN_GROUPS {
            let limits =
                format!("at most {MAX_NAME_PATTERNS} values with {MAX_PATTERN_GROUPS} groups each");
            return Err(invalid(&limits));
        }
        patterns.push(pattern);
    }
    Ok(patterns)
}

/// Returns whether the filter `PORT[-PORT][/PROTOCOL]` overlaps `port_range` with this protocol.
fn port_range_matches_filter(
    filter: &str,
    port_range: std::ops::RangeInclusive<u16>,
    protocol: &str,
) -> bool {
    let (ports, filter_protocol) = filter.split_once('/').unwrap_or((filter, "tcp"));
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    // An invalid number makes the range empty.
    let first = first.parse().unwrap_or(u16::MAX);
    let last = last.parse().unwrap_or(0);
    filter_protocol == protocol && first.max(*port_range.start()) <= last.min(*port_range.end())
}

/// Returns whether `image` names the container's image: in full, by its repository, or with an
/// added `:latest`.
fn matches_image_filter(container: &DiscoveredContainer, image: &str) -> bool {
    let container_image = &container.description.image;
    let repository = container.description.image_repository();
    container_image == image
        || repository == image
        || image.strip_suffix(":latest") == Some(container_image)
}
