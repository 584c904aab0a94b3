//! The names of services, and the container label `netpipe.service` that refers to them.
//!
//! An entry with a port, such as `shop:8080`, is an *announcement* and balances nothing: it is just
//! an entry in the store, which clients look up with `netpipe service resolve`.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{
    HOST_KEYWORD, escape_and_truncate, first_duplicate, invalid_value_error, is_valid_name,
    join_with_commas, validated_string_type,
};
use netpipe_base::{Error, Result};

validated_string_type! {
    /// A service's name, unique within its tenant. The name is used in DNS, so it is stored in
    /// lower case.
    ServiceName
}

impl ServiceName {
    pub fn check_count_and_duplicates(services: &[Self]) -> Result<()> {
        if services.len() > ParsedServiceLabel::MAX_ENTRIES {
            return Err(ParsedServiceLabel::too_many_services_error());
        }
        match first_duplicate(services.iter()) {
            Some(name) => Err(Error::usage(format!("the service `{name}` is given twice"))),
            None => Ok(()),
        }
    }

    pub fn describe_list_difference(actual: &[Self], desired: &[Self]) -> Option<String> {
        if actual == desired {
            return None;
        }

        let quote_names =
            |services: &[Self]| join_with_commas(services.iter().map(|name| format!("`{name}`")));
        let actual_names = quote_names(actual);
        let desired_names = quote_names(desired);
        Some(match (actual, desired) {
            ([], _) => format!("it is not a backend of {desired_names}"),
            (_, []) => format!("it is a backend of {actual_names}"),
            _ => format!("it is a backend of {actual_names}, not of {desired_names}"),
        })
    }
}

impl FromStr for ServiceName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let name = text.to_ascii_lowercase();
        if [HOST_KEYWORD, "localhost"].contains(&name.as_str()) {
            let hint = "choose another name";
            return Err(invalid_value_error(text, "a service name: it is reserved", hint));
        }

        // Reject all-digit names, because a resolver would read a number as an IP address.
        if is_valid_name(text, 63, "", "_-") && !text.bytes().all(|byte| byte.is_ascii_digit()) {
            Ok(Self(name))
        } else {
            Err(invalid_value_error(
                text,
                "a service name",
                "use 1 to 63 letters, digits, '_' or '-', starting with a letter or digit, and \
                 not only digits",
            ))
        }
    }
}

/// The state of a backend's container, as last reported by the container engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendHealth {
    /// The container is running, and passes its health check if it has a health check.
    #[default]
    Healthy,
    /// The container is not running yet, or its health check has not passed yet.
    Starting,
    Unhealthy,
    Paused,
    /// The container has been sent its stop signal.
    Stopping,
    Stopped,
}

/// `NAME:PORT`: a container's port that is announced in the store, for `netpipe service resolve`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnnouncedPort {
    pub name: String,
    pub port: u16,
}

impl AnnouncedPort {
    pub fn is_valid_name(text: &str) -> bool {
        const MAX_NAME_BYTES: usize = 253;
        let symbols = "._-";
        crate::is_valid_name(text, MAX_NAME_BYTES, symbols, symbols)
    }
}

impl FromStr for AnnouncedPort {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Some((name, port)) = text.split_once(':')
            && Self::is_valid_name(name)
            && let Ok(port @ 1..) = port.parse::<u16>()
        {
            return Ok(Self { name: name.to_owned(), port });
        }

        let message = format!("`{}` is not a valid service and port", escape_and_truncate(text));
        Err(Error::usage(message).with_hint(
            "write NAME for a service address, or NAME:PORT to announce a port, such as \
                     shop:8080",
        ))
    }
}

/// The parsed value of the `netpipe.service` label: a list of `NAME` and `NAME:PORT` entries,
/// separated by commas or newlines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ParsedServiceLabel {
    /// The entries without a port: the services that the container is a backend of.
    pub services: Vec<ServiceName>,
    pub announced: Vec<AnnouncedPort>,
}

impl ParsedServiceLabel {
    pub const LABEL_KEY: &str = "netpipe.service";

    /// The maximum number of entries in the label, and of services of one attachment.
    pub const MAX_ENTRIES: usize = 16;

    fn too_many_services_error() -> Error {
        Error::usage(format!("a container has at most {} services", Self::MAX_ENTRIES))
    }
}

impl FromStr for ParsedServiceLabel {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if text.split([',', '\n']).count() > Self::MAX_ENTRIES {
            return Err(Self::too_many_services_error());
        }

        let mut label = Self::default();
        for entry in text.trim().split([',', '\n']).map(str::trim) {
            if entry.contains(':') {
                label.announced.push(entry.parse()?);
                continue;
            }
            let name = entry.parse()?;
            if !label.services.contains(&name) {
                label.services.push(name);
            }
        }
        Ok(label)
    }
}

#[cfg(test)]
mod tests {
    use super::ParsedServiceLabel;

    #[test]
    fn a_label_names_services_and_announced_ports() {
        let label: ParsedServiceLabel = "shop:8080, API, admin:81,api".parse().unwrap();
        let announced = label.announced.iter().map(|entry| (entry.name.as_str(), entry.port));
        assert_eq!(Vec::from_iter(announced), [("shop", 8080), ("admin", 81)]);
        assert_eq!(label.services, ["api".parse().unwrap()]);

        // `|` separates the inputs, and the first input is the empty string.
        for text in "|shop:|:80|shop:0|a:70000|a/b:1|a:1,|a b|a.b|-a|80|host".split('|') {
            assert!(text.parse::<ParsedServiceLabel>().is_err(), "{text:?}");
        }
    }
}
