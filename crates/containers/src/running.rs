//! An engine's lists of containers and images.

use std::collections::BTreeMap;

use bollard::models::{ImageSummary, PortSummary};
use serde::{Deserialize, Serialize};

use crate::api::ContainerRow;
use crate::connected::has_link;
use crate::docker::{Engine, own_name};
use netpipe_base::{Kind, Result};
use netpipe_sys::signal::Interrupt;

/// A container in an engine's list, with what people want to see of it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Shown {
    pub id: String,
    pub name: String,
    pub image: String,
    pub image_id: String,
    pub command: String,
    /// Seconds since 1970.
    pub created: i64,
    /// Such as `running`.
    pub state: String,
    /// Such as `0.0.0.0:8080->80/tcp`.
    pub ports: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// The engine's own networks.
    pub networks: Vec<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Image {
    pub id: String,
    /// None for one that has lost its name to a newer one.
    pub names: Vec<String>,
    pub size: u64,
}

fn port_text(port: PortSummary) -> String {
    let protocol = port.typ.map(|name| name.to_string()).unwrap_or_default();
    let inner = format!("{}/{protocol}", port.private_port);
    let ip = port.ip.unwrap_or_default();
    match port.public_port.unwrap_or_default() {
        0 => inner,
        outer if ip.contains(':') => format!("[{ip}]:{outer}->{inner}"),
        outer => format!("{ip}:{outer}->{inner}"),
    }
}

impl Shown {
    fn of(row: ContainerRow) -> Option<Self> {
        let found = row.summary;
        let networks = found.network_settings.and_then(|all| all.networks);
        let mut networks: Vec<_> = networks.unwrap_or_default().into_keys().collect();
        networks.retain(|name| has_link(name));
        networks.sort();
        Some(Self {
            id: found.id?,
            name: own_name(&found.names?)?,
            image: found.image.unwrap_or_default(),
            image_id: found.image_id.unwrap_or_default(),
            command: found.command.unwrap_or_default(),
            created: found.created.unwrap_or_default(),
            state: row.state,
            ports: found.ports.into_iter().flatten().map(port_text).collect(),
            labels: found.labels.into_iter().flatten().collect(),
            networks,
        })
    }
}

impl Image {
    fn of(mut found: ImageSummary) -> Self {
        found.repo_tags.retain(|name| name != "<none>:<none>");
        Self {
            id: found.id,
            names: found.repo_tags,
            size: u64::try_from(found.size).unwrap_or_default(),
        }
    }
}

impl Engine {
    /// All containers with what people want to see of them.
    pub fn shown(&mut self, interrupt: &Interrupt) -> Result<Vec<Shown>> {
        self.shown_with(&[], interrupt)
    }

    /// Those that pass these filters.
    pub fn shown_with(&mut self, only: &[(&str, &[&str])], stop: &Interrupt) -> Result<Vec<Shown>> {
        let all = self.ask("", stop, async |api| api.containers(only).await)?;
        Ok(all.into_iter().filter_map(Shown::of).collect())
    }

    pub fn images(&mut self, interrupt: &Interrupt) -> Result<Vec<Image>> {
        let all = self.ask("", interrupt, async |api| api.images().await)?;
        Ok(all.into_iter().map(Image::of).collect())
    }

    /// The labels that an image brings; none if it is gone.
    pub fn image_labels(
        &mut self,
        id: &str,
        interrupt: &Interrupt,
    ) -> Result<Option<BTreeMap<String, String>>> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == ':';
        if !id.chars().all(is_plain) {
            return Ok(None);
        }
        let image = self.ask("", interrupt, async |api| {
            api.get(async |client| client.inspect_image(id).await).await
        });
        let labels = match image {
            Err(error) if error.kind() == Kind::NotFound => return Ok(None),
            image => image?.config.and_then(|config| config.labels),
        };
        Ok(Some(labels.into_iter().flatten().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::Shown;

    #[test]
    fn a_container_is_read_with_its_ports() {
        let text = r#"{"Id":"4f","Names":["/app/web","/web"],"State":"running","Command":"httpd","Ports":[
            {"PrivatePort":443,"Type":"tcp"},
            {"IP":"0.0.0.0","PrivatePort":80,"PublicPort":8080,"Type":"tcp"},
            {"IP":"::","PrivatePort":80,"PublicPort":8080,"Type":"tcp"}]}"#;
        let (summary, state) = (serde_json::from_str(text).unwrap(), "running".into());
        let shown = Shown::of(super::ContainerRow { summary, state }).unwrap();
        assert_eq!(shown.name, "web");
        let ports = ["443/tcp", "0.0.0.0:8080->80/tcp", "[::]:8080->80/tcp"];
        assert_eq!(shown.ports, ports);
    }
}
