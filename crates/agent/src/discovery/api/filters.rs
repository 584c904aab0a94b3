//! Docker's filters. An object must pass each of them, by one of its values; `label` needs all of its values.

use std::collections::BTreeMap;

use regex_lite::{Regex, RegexBuilder};
use serde::Deserialize;

use super::answers::{DRIVER, SCOPE, check_result, network_id};
use super::refusal::Refusal;
use crate::discovery::view::{Container, Link};
use netpipe_spec::shown;

pub const OF_CONTAINERS: &str =
    "ancestor, expose, health, id, label, name, network, publish, status";
pub const OF_NETWORKS: &str = "driver, id, label, name, scope, type";
pub const OF_EVENTS: &str = "container, event, image, label, scope, type";

/// The most values of all filters.
const MOST: usize = 32;

/// The most patterns, and the most bytes and groups of each. A search needs memory for the product of all three.
const MOST_PATTERNS: usize = 8;
const LARGEST_PATTERN: usize = 8 << 10;
const MOST_GROUPS: usize = 3;

#[derive(Debug, Default)]
pub struct Filters {
    values: BTreeMap<String, Vec<String>>,
    /// The values of `name`, which are regular expressions.
    names: Vec<Regex>,
}

/// Clients send a set as an object, or as a list.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    Object(BTreeMap<String, bool>),
    List(Vec<String>),
}

impl Filters {
    pub fn parse(text: Option<&str>, known: &str) -> Result<Self, Refusal> {
        let all: Option<BTreeMap<String, Values>> = serde_json::from_str(text.unwrap_or("null"))
            .map_err(|_| Refusal::bad(r#"invalid filter: write {"NAME":["VALUE"]}"#.into()))?;
        let mut filters = Self::default();
        for (name, values) in all.into_iter().flatten() {
            if !known.split(", ").any(|it| it == name) {
                let text = format!("invalid filter '{}': discovery has {known}", shown(&name));
                return Err(Refusal::bad(text));
            }
            let values = match values {
                Values::Object(all) => all.into_keys().collect(),
                Values::List(all) => all,
            };
            filters.values.insert(name, values);
        }
        if filters.values.values().flatten().count() > MOST {
            let text = format!("invalid filter: there are more than {MOST} values");
            return Err(Refusal::bad(text));
        }
        for text in filters.values.get("name").into_iter().flatten() {
            let pattern = RegexBuilder::new(text).size_limit(LARGEST_PATTERN).build();
            let invalid = |why: &str| Refusal::bad(format!("invalid filter 'name': {why}"));
            let pattern = pattern.map_err(|why| invalid(&why.to_string()))?;
            if filters.names.len() == MOST_PATTERNS || pattern.captures_len() > 1 + MOST_GROUPS {
                let most = format!("at most {MOST_PATTERNS} values with {MOST_GROUPS} groups each");
                return Err(invalid(&most));
            }
            filters.names.push(pattern);
        }
        Ok(filters)
    }

    /// docker-gen always asks for `all`, and for the status `running` in place of the usual list.
    pub fn wants_unready(&self, all: bool) -> bool {
        let has = |name| !self.any(name, |_| false);
        has("health") || all && !has("status")
    }

    fn any(&self, name: &str, is_met: impl Fn(&str) -> bool) -> bool {
        let values = self.values.get(name).filter(|all| !all.is_empty());
        values.is_none_or(|all| all.iter().any(|value| is_met(value)))
    }

    fn has_name(&self, spellings: &[&str]) -> bool {
        let fits = |pattern: &Regex| spellings.iter().any(|name| pattern.is_match(name));
        self.names.is_empty() || self.names.iter().any(fits)
    }

    fn has_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        let mut wanted = self.values.get("label").into_iter().flatten();
        wanted.all(|text| match text.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|it| it == value),
            None => labels.contains_key(text),
        })
    }

    pub fn pass_container(&self, container: &Container) -> bool {
        let (about, health) = (&container.about, check_result(container).unwrap_or("none"));
        let is_in = |wanted: &str| {
            let mut links = container.links.iter();
            links.any(|(name, link)| name == wanted || network_id(link).starts_with(wanted))
        };
        let exposes = |wanted: &str| {
            let mut all = about.ports.iter();
            all.any(|(port, protocol)| has_port(wanted, *port..=*port, protocol))
        };
        let publishes = |wanted: &str| {
            let own = container
                .links
                .values()
                .filter(|_| container.main.is_none());
            let mut all = own.flat_map(|link| &link.publish);
            all.any(|it| has_port(wanted, it.host_ports(), &it.protocol.to_string()))
        };
        self.has_labels(&about.labels)
            && self.any("id", |start| about.id.starts_with(start))
            && self.any("status", |status| status == "running")
            && self.any("health", |it| it == health)
            && self.any("ancestor", |image| has_image(container, image))
            && self.any("network", is_in)
            && self.any("expose", exposes)
            && self.any("publish", publishes)
            && self.has_name(&[&about.name, &format!("/{}", about.name)])
    }

    pub fn pass_network(&self, link: &Link) -> bool {
        self.has_labels(&BTreeMap::new())
            && self.any("id", |start| network_id(link).starts_with(start))
            && self.any("driver", |driver| driver == DRIVER)
            && self.any("scope", |scope| scope == SCOPE)
            && self.any("type", |kind| kind == "custom")
            && self.has_name(&[&link.name])
    }

    /// All events are those of containers.
    pub fn pass_event(&self, container: &Container, action: &str) -> bool {
        let about = &container.about;
        let is_it = |start: &str| about.id.starts_with(start) || about.name.starts_with(start);
        let verb = action.split(':').next().unwrap_or(action);
        self.any("type", |kind| kind == "container")
            && self.any("scope", |scope| scope == SCOPE)
            && self.any("event", |it| it == action || it == verb)
            && self.any("image", |image| has_image(container, image))
            && self.any("container", is_it)
            && self.has_labels(&about.labels)
    }
}

/// Whether `PORT[-PORT][/PROTOCOL]` includes one of these ports.
fn has_port(wanted: &str, own: std::ops::RangeInclusive<u16>, protocol: &str) -> bool {
    let (ports, its) = wanted.split_once('/').unwrap_or((wanted, "tcp"));
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let (first, last) = (first.parse().unwrap_or(u16::MAX), last.parse().unwrap_or(0));
    its == protocol && first.max(*own.start()) <= last.min(*own.end())
}

fn has_image(container: &Container, image: &str) -> bool {
    let (own, repository) = (&container.about.image, container.about.repository());
    own == image || repository == image || image.strip_suffix(":latest") == Some(own)
}
