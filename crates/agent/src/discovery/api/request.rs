//! The requests of Docker's API that discovery answers. The asker may be hostile, so this is all that parses its text.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::{Method, StatusCode};

use super::filters::{Filters, OF_CONTAINERS, OF_EVENTS, OF_NETWORKS};
use super::refusal::Refusal;
use netpipe_spec::shown;

/// The most bytes of a path with its query.
pub const LONGEST: usize = 8 << 10;

#[derive(Debug)]
pub enum Request {
    Ping,
    Version,
    Info,
    /// With the most containers to list, and whether to list those that are not ready.
    Containers(Filters, usize, bool),
    /// By its id, the start of that, or its name.
    Container(String),
    Image(String),
    Networks(Filters),
    Network(String),
    /// With the times `since` and `until`, which count from 1970.
    Events(Filters, [Option<Duration>; 2]),
}

impl Request {
    /// `target` is the path with its query.
    pub fn parse(method: &Method, target: &str) -> Result<Self, Refusal> {
        if target.len() > LONGEST {
            let text = format!("the path and the query are longer than {LONGEST} bytes");
            return Err(Refusal(StatusCode::URI_TOO_LONG, text));
        }
        if ![Method::GET, Method::HEAD].contains(method) {
            let text = "netpipe's discovery is read-only: it answers only GET and HEAD";
            return Err(Refusal(StatusCode::FORBIDDEN, text.into()));
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query = form_urlencoded::parse(query.as_bytes());
        let query = BTreeMap::from_iter(query.filter(|(_, value)| !value.is_empty()));
        let value = |name| query.get(name).map(AsRef::as_ref);
        let filters = |known| Filters::parse(value("filters"), known);
        let time = |name| value(name).map(|text| timestamp(name, text)).transpose();
        let mut parts = path.split('/').filter(|part| !part.is_empty()).peekable();
        // The answers have the fields of all versions.
        parts.next_if(|it| it.starts_with("v1."));
        Ok(match Vec::from_iter(parts)[..] {
            ["_ping"] => Self::Ping,
            ["version"] => Self::Version,
            ["info"] => Self::Info,
            ["containers", "json"] => {
                let limit = value("limit").map_or(Ok(usize::MAX), limit)?;
                let all = value("all").unwrap_or("0").to_lowercase();
                let all = !["0", "no", "false", "none"].contains(&all.trim());
                Self::Containers(filters(OF_CONTAINERS)?, limit, all)
            }
            ["containers", name, "json"] => Self::Container(name.into()),
            ["images", ref name @ .., "json"] if !name.is_empty() => Self::Image(name.join("/")),
            ["networks"] => Self::Networks(filters(OF_NETWORKS)?),
            ["networks", name] => Self::Network(name.into()),
            ["events"] => Self::Events(filters(OF_EVENTS)?, [time("since")?, time("until")?]),
            _ => {
                let text = "netpipe's discovery answers only ping, version, info, events, and the list and \
                    inspection of containers and networks";
                return Err(Refusal(StatusCode::NOT_FOUND, text.into()));
            }
        })
    }
}

/// As in Docker, a limit below 1 is none.
fn limit(text: &str) -> Result<usize, Refusal> {
    let not_one = |_| Refusal::bad(format!("the limit `{}` is not a number", shown(text)));
    let limit = usize::try_from(text.parse::<i64>().map_err(not_one)?);
    Ok(limit.ok().filter(|it| *it > 0).unwrap_or(usize::MAX))
}

/// Reads `SECONDS[.FRACTION]`.
fn timestamp(name: &str, text: &str) -> Result<Duration, Refusal> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let nanoseconds = format!("{fraction:0<9.9}").parse().ok();
    let both = seconds.parse::<u32>().ok().zip(nanoseconds);
    let time = both.map(|(seconds, nanoseconds)| Duration::new(seconds.into(), nanoseconds));
    time.ok_or_else(|| Refusal::bad(format!("{name}: `{}` is not a Unix time", shown(text))))
}
