//! What an engine tells of all its containers and images at once.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::connected::NetworkSettings;
use super::docker::Engine;
use crate::error::{Kind, Result};
use crate::sys::signal::Interrupt;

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

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerLine {
    id: String,
    names: Option<Vec<String>>,
    #[serde(default)]
    image: String,
    #[serde(default, rename = "ImageID")]
    image_id: String,
    #[serde(default)]
    command: String,
    #[serde(default)]
    created: i64,
    #[serde(default)]
    state: String,
    ports: Option<Vec<Port>>,
    labels: Option<BTreeMap<String, String>>,
    #[serde(default)]
    network_settings: Option<NetworkSettings>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Port {
    #[serde(default, rename = "IP")]
    ip: String,
    private_port: u16,
    #[serde(default)]
    public_port: u16,
    #[serde(default, rename = "Type")]
    protocol: String,
}

impl Port {
    fn text(&self) -> String {
        let Self {
            ip,
            private_port,
            public_port,
            protocol,
        } = self;
        match (*public_port, ip.contains(':')) {
            (0, _) => format!("{private_port}/{protocol}"),
            (port, true) => format!("[{ip}]:{port}->{private_port}/{protocol}"),
            (port, false) => format!("{ip}:{port}->{private_port}/{protocol}"),
        }
    }
}

impl ContainerLine {
    fn shown(self) -> Option<Shown> {
        let networks = self.network_settings.unwrap_or_default().names();
        let names = self.names.unwrap_or_default();
        Some(Shown {
            name: names.first()?.trim_start_matches('/').to_owned(),
            id: self.id,
            image: self.image,
            image_id: self.image_id,
            command: self.command,
            created: self.created,
            state: self.state,
            ports: self.ports.iter().flatten().map(Port::text).collect(),
            labels: self.labels.unwrap_or_default(),
            networks,
        })
    }
}

/// An image that is asked for alone.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageAnswer {
    #[serde(default)]
    config: ImageConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageConfig {
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageLine {
    id: String,
    repo_tags: Option<Vec<String>>,
    #[serde(default)]
    size: i64,
}

impl ImageLine {
    fn image(self) -> Image {
        let mut names = self.repo_tags.unwrap_or_default();
        names.retain(|name| name != "<none>:<none>");
        Image {
            id: self.id,
            names,
            size: u64::try_from(self.size).unwrap_or_default(),
        }
    }
}

impl Engine {
    /// All containers with what people want to see of them.
    pub fn shown(&mut self, interrupt: &Interrupt) -> Result<Vec<Shown>> {
        let lines: Vec<ContainerLine> = self.get("/containers/json?all=true", "", interrupt)?;
        Ok(lines.into_iter().filter_map(ContainerLine::shown).collect())
    }

    pub fn images(&mut self, interrupt: &Interrupt) -> Result<Vec<Image>> {
        let lines: Vec<ImageLine> = self.get("/images/json", "", interrupt)?;
        Ok(lines.into_iter().map(ImageLine::image).collect())
    }

    /// The labels that an image brings; none if it is gone.
    pub fn image_labels(
        &mut self,
        id: &str,
        interrupt: &Interrupt,
    ) -> Result<BTreeMap<String, String>> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == ':';
        if !id.chars().all(is_plain) {
            return Ok(BTreeMap::new());
        }
        let path = format!("/images/{id}/json");
        match self.get::<ImageAnswer>(&path, "", interrupt) {
            Err(error) if error.kind() == Kind::NotFound => Ok(BTreeMap::new()),
            image => Ok(image?.config.labels.unwrap_or_default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ContainerLine;

    #[test]
    fn a_container_is_read_with_its_ports() {
        let text = r#"{"Id":"4f","Names":["/web"],"State":"running","Command":"httpd","Ports":[
            {"PrivatePort":443,"Type":"tcp"},
            {"IP":"0.0.0.0","PrivatePort":80,"PublicPort":8080,"Type":"tcp"},
            {"IP":"::","PrivatePort":80,"PublicPort":8080,"Type":"tcp"}]}"#;
        let line: ContainerLine = serde_json::from_str(text).unwrap();
        let shown = line.shown().unwrap();
        assert_eq!(shown.name, "web");
        let ports = ["443/tcp", "0.0.0.0:8080->80/tcp", "[::]:8080->80/tcp"];
        assert_eq!(shown.ports, ports);
    }
}
