//! The labels `netpipe.service` and `netpipe.publish`.

use std::collections::BTreeMap;

use crate::{Publish, ServiceLabel, ServiceName};
use netpipe_base::{Error, Result};

/// The services and the published ports that a container's labels ask for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServicesAndPorts {
    pub services: Vec<ServiceName>,
    pub ports: Vec<Publish>,
}

impl ServicesAndPorts {
    pub const PUBLISH: &str = "netpipe.publish";

    /// `docker compose run` sets this label to `True`, beside all labels of the Compose service.
    pub const ONE_OFF: &str = "com.docker.compose.oneoff";

    pub fn is_label(name: &str) -> bool {
        name == ServiceLabel::NAME || name == Self::PUBLISH
    }

    /// Whether a label is meant to make its container a backend. The form `NAME:PORT` is not.
    pub fn names_service(name: &str, value: &str) -> bool {
        let is_name = |entry: &str| !entry.contains(':') && !entry.trim().is_empty();
        name == ServiceLabel::NAME && value.split(',').any(is_name)
    }

    /// Whether one of these labels is meant to make its container a backend.
    pub fn is_backend(all: &BTreeMap<String, String>) -> bool {
        let label = all.get_key_value(ServiceLabel::NAME);
        label.is_some_and(|(name, value)| Self::names_service(name, value))
    }

    /// A container of `docker compose run` is no backend, and does not get the ports of its service.
    pub fn of_labels(all: &BTreeMap<String, String>) -> Result<Self> {
        let in_label = |label: &str, error: Error| error.while_doing(&format!("label {label}"));
        let label = all.get(ServiceLabel::NAME).map(|text| text.parse());
        let label: Option<ServiceLabel> = label
            .transpose()
            .map_err(|error| in_label(ServiceLabel::NAME, error))?;
        let services = label.unwrap_or_default().services;
        if !services.is_empty() && all.get(Self::ONE_OFF).is_some_and(|it| it == "True") {
            return Ok(Self::default());
        }
        let text = all.get(Self::PUBLISH).map_or("", String::as_str);
        let words = text.split(',').flat_map(str::split_whitespace);
        let ports: Result<Vec<Publish>> = words.map(str::parse).collect();
        let ports = ports.and_then(|all| Publish::check_all(&all).map(|()| all));
        let ports = ports.map_err(|error| in_label(Self::PUBLISH, error))?;
        Ok(Self { services, ports })
    }

    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.ports.is_empty()
    }

    /// Adds a label's ports to those that the engine publishes, which take precedence. A port on every host is
    /// never left out, so a clash with it is refused later.
    pub fn add_ports(all: &mut Vec<Publish>, labelled: &[Publish]) {
        for port in labelled {
            let is_free = all.iter().all(|other| other.clash(port).is_none());
            if is_free || port.fabric && !all.contains(port) {
                all.push(*port);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::{Publish, ServicesAndPorts};

    fn labels(text: &str) -> BTreeMap<String, String> {
        let all = text.split('|').filter_map(|label| label.split_once('='));
        all.map(|(key, value)| (key.into(), value.into())).collect()
    }

    #[test]
    fn only_a_name_without_a_port_makes_a_backend() {
        for (value, is_backend) in [
            ("api", true),
            ("a:80, b", true),
            ("a:80", false),
            ("", false),
        ] {
            let all = labels(&format!("netpipe.service={value}"));
            assert_eq!(ServicesAndPorts::is_backend(&all), is_backend, "{value}");
        }
    }

    #[test]
    fn a_one_off_container_offers_nothing() {
        let text = "netpipe.service=api|netpipe.publish=fabric:443:8000, 53:53/udp|com.docker.compose.oneoff=";
        let offer = ServicesAndPorts::of_labels(&labels(&format!("{text}False"))).unwrap();
        assert_eq!((offer.services.len(), offer.ports.len()), (1, 2));
        let one_off = ServicesAndPorts::of_labels(&labels(&format!("{text}True")));
        assert!(one_off.unwrap().is_empty());
    }

    #[test]
    fn the_engines_ports_take_precedence_over_plain_ones() {
        let ports = |text: &str| -> Vec<Publish> {
            text.split(' ').map(|one| one.parse().unwrap()).collect()
        };
        let mut all = ports("80:80 443:443");
        ServicesAndPorts::add_ports(&mut all, &ports("80:81 82:82 fabric:443:8000"));
        assert_eq!(all, ports("80:80 443:443 82:82 fabric:443:8000"));
    }
}
