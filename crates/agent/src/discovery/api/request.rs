//! Parses the read-only Docker API requests that discovery answers. The container may be hostile,
//! so the length of its request is checked before anything is parsed.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::{Method, StatusCode};

use super::error::DiscoveryApiError;
use super::filters::{
    CONTAINER_FILTER_NAMES, DockerFilters, EVENT_FILTER_NAMES, NETWORK_FILTER_NAMES,
};
use netpipe_spec::escape_and_truncate;

pub const MAX_URI_BYTES: usize = 8 << 10;

#[derive(Debug)]
pub enum DiscoveryRequest {
    Ping,
    Version,
    Info,
    /// Lists containers: the filters, the maximum number to list, and whether `all` is set.
    Containers(DockerFilters, usize, bool),
    /// Inspects a container by its name, ID or ID prefix.
    Container(String),
    Image(String),
    Networks(DockerFilters),
    Network(String),
    /// Streams events: the filters, and the `since` and `until` times since the Unix epoch.
    Events(DockerFilters, [Option<Duration>; 2]),
}

impl DiscoveryRequest {
    /// Parses a request. `target` is the path with its query.
    pub fn parse(method: &Method, target: &str) -> Result<Self, DiscoveryApiError> {
        if target.len() > MAX_URI_BYTES {
            let text = format!("the path and the query are longer than {MAX_URI_BYTES} bytes");
            return Err(DiscoveryApiError(StatusCode::URI_TOO_LONG, text));
        }
        if ![Method::GET, Method::HEAD].contains(method) {
            let text = "netpipe's discovery is read-only: it supports only GET and HEAD";
            return Err(DiscoveryApiError(StatusCode::FORBIDDEN, text.into()));
        }

        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query = form_urlencoded::parse(query.as_bytes());
        let query = BTreeMap::from_iter(query.filter(|(_, value)| !value.is_empty()));
        let value = |name| query.get(name).map(AsRef::as_ref);
        let filters = |supported| DockerFilters::parse(value("filters"), supported);
        let time = |name| value(name).map(|text| parse_unix_timestamp(name, text)).transpose();

        let mut parts = path.split('/').filter(|part| !part.is_empty()).peekable();
        // Ignore the version prefix: the same response is sent for every API version.
        parts.next_if(|part| part.starts_with("v1."));
        Ok(match Vec::from_iter(parts)[..] {
            ["_ping"] => Self::Ping,
            ["version"] => Self::Version,
            ["info"] => Self::Info,
            ["containers", "json"] => {
                let limit = value("limit").map_or(Ok(usize::MAX), parse_container_list_limit)?;
                let all_text = value("all").unwrap_or("0").to_lowercase();
                let list_all = !["0", "no", "false", "none"].contains(&all_text.trim());
                Self::Containers(filters(CONTAINER_FILTER_NAMES)?, limit, list_all)
            }
            ["containers", name, "json"] => Self::Container(name.into()),
            // An image name such as `library/nginx` contains slashes, so it can span several parts
            // of the path.
            ["images", ref name @ .., "json"] if !name.is_empty() => Self::Image(name.join("/")),
            ["networks"] => Self::Networks(filters(NETWORK_FILTER_NAMES)?),
            ["networks", name] => Self::Network(name.into()),
            ["events"] => {
                Self::Events(filters(EVENT_FILTER_NAMES)?, [time("since")?, time("until")?])
            }
            _ => {
                let text = "netpipe's discovery supports only ping, version, info, events, and listing \
                     and inspecting containers and networks";
                return Err(DiscoveryApiError(StatusCode::NOT_FOUND, text.into()));
            }
        })
    }
}

/// Parses the `limit` parameter. As in Docker, a value below 1 means no limit.
fn parse_container_list_limit(text: &str) -> Result<usize, DiscoveryApiError> {
    let not_a_number = |_| {
        DiscoveryApiError::bad_request(format!(
            "the limit `{}` is not a number",
            escape_and_truncate(text)
        ))
    };
    let limit: i64 = text.parse().map_err(not_a_number)?;
    match usize::try_from(limit) {
        Ok(0) | Err(_) => Ok(usize::MAX),
        Ok(limit) => Ok(limit),
    }
}

/// Parses a Unix time of the form `SECONDS[.FRACTION]`.
fn parse_unix_timestamp(name: &str, text: &str) -> Result<Duration, DiscoveryApiError> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
    // Pad or cut the fraction to the nine digits of nanoseconds.
    let nanoseconds = format!("{fraction:0<9.9}");
    match (seconds.parse::<u32>(), nanoseconds.parse::<u32>()) {
        (Ok(seconds), Ok(nanoseconds)) => Ok(Duration::new(seconds.into(), nanoseconds)),
        _ => Err(DiscoveryApiError::bad_request(format!(
            "{name}: `{}` is not a Unix time",
            escape_and_truncate(text)
        ))),
    }
}
