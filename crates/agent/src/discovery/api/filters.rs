//! Docker's filters. An object must pass each of them, by one of its values; `label` needs all of its values.

use std::collections::BTreeMap;

use regex_lite::{Regex, RegexBuilder};
use serde::Deserialize;

use super::error::DiscoveryApiError;
use super::responses::{
    DOCKER_SCOPE, NETWORK_DRIVER_NAME, container_health_status, hash_network_name_to_id,
};
use crate::discovery::view::{DiscoveredContainer, DiscoveredLink};
use netpipe_spec::escape_and_truncate;

pub const CONTAINER_FILTER_NAMES: &str =
    "ancestor, expose, health, id, label, name, network, publish, status";
pub const NETWORK_FILTER_NAMES: &str = "driver, id, label, name, scope, type";
pub const EVENT_FILTER_NAMES: &str = "container, event, image, label, scope, type";

/// The most values of all filters.
const MAX_FILTER_VALUES: usize = 32;

/// The most patterns, and the most bytes and groups of each. A search needs memory for the product of all three.
const MAX_NAME_PATTERNS: usize = 8;
const MAX_PATTERN_BYTES: usize = 8 << 10;
const MAX_PATTERN_GROUPS: usize = 3;

#[derive(Debug, Default)]
pub struct DockerFilters {
    values: BTreeMap<String, Vec<String>>,
    /// The values of `name`, which are regular expressions.
    names: Vec<Regex>,
}

/// Clients send a set as an object, or as a list.
#[derive(Deserialize)]
#[serde(untagged)]
enum FilterValues {
    Object(BTreeMap<String, bool>),
    List(Vec<String>),
}

impl DockerFilters {
    pub fn parse(text: Option<&str>, known: &str) -> Result<Self, DiscoveryApiError> {
        let all: Option<BTreeMap<String, FilterValues>> =
            serde_json::from_str(text.unwrap_or("null")).map_err(|_| {
                DiscoveryApiError::bad_request(r#"invalid filter: write {"NAME":["VALUE"]}"#.into())
            })?;
        let mut filters = Self::default();
        for (name, values) in all.into_iter().flatten() {
            if !known.split(", ").any(|it| it == name) {
                let text = format!(
                    "invalid filter '{}': discovery has {known}",
                    escape_and_truncate(&name)
                );
                return Err(DiscoveryApiError::bad_request(text));
            }
            let values = match values {
                FilterValues::Object(all) => all.into_keys().collect(),
                FilterValues::List(all) => all,
            };
            filters.values.insert(name, values);
        }
        if filters.values.values().flatten().count() > MAX_FILTER_VALUES {
            let text = format!("invalid filter: there are more than {MAX_FILTER_VALUES} values");
            return Err(DiscoveryApiError::bad_request(text));
        }
        for text in filters.values.get("name").into_iter().flatten() {
            let pattern = RegexBuilder::new(text)
                .size_limit(MAX_PATTERN_BYTES)
                .build();
            let invalid =
                |why: &str| DiscoveryApiError::bad_request(format!("invalid filter 'name': {why}"));
            let pattern = pattern.map_err(|why| invalid(&why.to_string()))?;
            if filters.names.len() == MAX_NAME_PATTERNS
                || pattern.captures_len() > 1 + MAX_PATTERN_GROUPS
            {
                let most = format!(
                    "at most {MAX_NAME_PATTERNS} values with {MAX_PATTERN_GROUPS} groups each"
                );
                return Err(invalid(&most));
            }
            filters.names.push(pattern);
        }
        Ok(filters)
    }

    /// docker-gen always asks for `all`, and for the status `running` in place of the usual list.
    pub fn includes_unready(&self, all: bool) -> bool {
        let has = |name| !self.is_unset_or_any_match(name, |_| false);
        has("health") || all && !has("status")
    }

    fn is_unset_or_any_match(&self, name: &str, is_met: impl Fn(&str) -> bool) -> bool {
        let values = self.values.get(name).filter(|all| !all.is_empty());
        values.is_none_or(|all| all.iter().any(|value| is_met(value)))
    }

    fn matches_name(&self, spellings: &[&str]) -> bool {
        let fits = |pattern: &Regex| spellings.iter().any(|name| pattern.is_match(name));
        self.names.is_empty() || self.names.iter().any(fits)
    }

    fn matches_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        let mut wanted = self.values.get("label").into_iter().flatten();
        wanted.all(|text| match text.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|it| it == value),
            None => labels.contains_key(text),
        })
    }

    pub fn matches_container(&self, container: &DiscoveredContainer) -> bool {
        let about = &container.about;
        let health = container_health_status(container).unwrap_or("none");
        let is_in = |wanted: &str| {
            let mut links = container.links.iter();
            links.any(|(name, link)| {
                name == wanted || hash_network_name_to_id(link).starts_with(wanted)
            })
        };
        let exposes = |wanted: &str| {
            let mut all = about.ports.iter();
            all.any(|(port, protocol)| port_range_matches_filter(wanted, *port..=*port, protocol))
        };
        let publishes = |wanted: &str| {
            let own = container
                .links
                .values()
                .filter(|_| container.main.is_none());
            let mut all = own.flat_map(|link| &link.publish);
            all.any(|it| {
                port_range_matches_filter(wanted, it.host_ports(), &it.protocol.to_string())
            })
        };
        self.matches_labels(&about.labels)
            && self.is_unset_or_any_match("id", |start| about.id.starts_with(start))
            && self.is_unset_or_any_match("status", |status| status == "running")
            && self.is_unset_or_any_match("health", |it| it == health)
            && self
                .is_unset_or_any_match("ancestor", |image| matches_image_filter(container, image))
            && self.is_unset_or_any_match("network", is_in)
            && self.is_unset_or_any_match("expose", exposes)
            && self.is_unset_or_any_match("publish", publishes)
            && self.matches_name(&[&about.name, &format!("/{}", about.name)])
    }

    pub fn matches_network(&self, link: &DiscoveredLink) -> bool {
        self.matches_labels(&BTreeMap::new())
            && self.is_unset_or_any_match("id", |start| {
                hash_network_name_to_id(link).starts_with(start)
            })
            && self.is_unset_or_any_match("driver", |driver| driver == NETWORK_DRIVER_NAME)
            && self.is_unset_or_any_match("scope", |scope| scope == DOCKER_SCOPE)
            && self.is_unset_or_any_match("type", |kind| kind == "custom")
            && self.matches_name(&[&link.name])
    }

    /// All events are those of containers.
    pub fn matches_event(&self, container: &DiscoveredContainer, action: &str) -> bool {
        let about = &container.about;
        let is_it = |start: &str| about.id.starts_with(start) || about.name.starts_with(start);
        let verb = action.split(':').next().unwrap_or(action);
        self.is_unset_or_any_match("type", |kind| kind == "container")
            && self.is_unset_or_any_match("scope", |scope| scope == DOCKER_SCOPE)
            && self.is_unset_or_any_match("event", |it| it == action || it == verb)
            && self.is_unset_or_any_match("image", |image| matches_image_filter(container, image))
            && self.is_unset_or_any_match("container", is_it)
            && self.matches_labels(&about.labels)
    }
}

/// Whether `PORT[-PORT][/PROTOCOL]` includes one of these ports.
fn port_range_matches_filter(
    wanted: &str,
    own: std::ops::RangeInclusive<u16>,
    protocol: &str,
) -> bool {
    let (ports, its) = wanted.split_once('/').unwrap_or((wanted, "tcp"));
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let first = first.parse().unwrap_or(u16::MAX);
    let last = last.parse().unwrap_or(0);
    its == protocol && first.max(*own.start()) <= last.min(*own.end())
}

fn matches_image_filter(container: &DiscoveredContainer, image: &str) -> bool {
    let own = &container.about.image;
    let repository = container.about.image_repository();
    own == image || repository == image || image.strip_suffix(":latest") == Some(own)
}
