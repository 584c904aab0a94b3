//! An engine's lists of containers and images.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;

use bollard::models::{ImageSummary, PortSummary};
use serde::{Deserialize, Serialize};

use crate::api::ContainerListEntry;
use crate::container::{Container, strip_leading_slash};
use crate::engine::EngineClient;
use crate::labels::EngineLabels;
use crate::network_settings::{ContainerEndpoint, parse_endpoints_and_addresses};
use netpipe_base::{ErrorKind, Result, lock_ignoring_poison};
use netpipe_spec::labels::is_distrusted_from_image;
use netpipe_sys::signal::Interrupt;

/// The labels of up to [`MAX_CACHED_IMAGES`] images, by their ids. An image never changes.
static IMAGE_LABEL_CACHE: Mutex<BTreeMap<String, BTreeMap<String, String>>> =
    Mutex::new(BTreeMap::new());
const MAX_CACHED_IMAGES: usize = 256;

/// A container in an engine's list.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ListedContainer {
    pub id: String,
    pub name: String,
    pub image: String,
    pub image_id: String,
    pub command: String,
    /// Seconds since 1970.
    pub created: i64,
    /// Such as `running`.
    pub state: String,
    /// Such as `Up 3 seconds`.
    #[serde(skip)]
    pub status: String,
    /// Such as `0.0.0.0:8080->80/tcp`.
    pub ports: Vec<String>,
    pub labels: EngineLabels,
    /// Such as `host` or `container:ID`.
    pub network_mode: String,
    /// Its links in the engine's networks, and their addresses.
    pub endpoints: Vec<ContainerEndpoint>,
    pub addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ListedImage {
    pub id: String,
    /// None for one that has lost its name to a newer one.
    pub names: Vec<String>,
    pub size: u64,
}

fn format_port_mapping(port: PortSummary) -> String {
    let protocol = port.typ.map(|name| name.to_string()).unwrap_or_default();
    let inner = format!("{}/{protocol}", port.private_port);
    let ip = port.ip.unwrap_or_default();
    match port.public_port.unwrap_or_default() {
        0 => inner,
        outer if ip.contains(':') => format!("[{ip}]:{outer}->{inner}"),
        outer => format!("{ip}:{outer}->{inner}"),
    }
}

impl ListedContainer {
    pub(super) fn from_list_entry(row: ContainerListEntry) -> Option<Self> {
        let found = row.summary;
        let options = found.host_config.unwrap_or_default();
        let (endpoints, addresses) =
            parse_endpoints_and_addresses(found.network_settings.and_then(|all| all.networks));
        // Docker adds `/app/db` for each `--link` to a container.
        let names = found
            .names?
            .into_iter()
            .map(|name| strip_leading_slash(&name));
        Some(Self {
            id: found.id?,
            name: names.min_by_key(|name| name.contains('/'))?,
            image: found.image.unwrap_or_default(),
            image_id: found.image_id.clone().unwrap_or_default(),
            command: found.command.unwrap_or_default(),
            created: found.created.unwrap_or_default(),
            state: row.state,
            status: found.status.unwrap_or_default(),
            ports: found
                .ports
                .into_iter()
                .flatten()
                .map(format_port_mapping)
                .collect(),
            labels: EngineLabels::from_api(found.labels, options.annotations, found.image_id),
            network_mode: options.network_mode.unwrap_or_default(),
            endpoints,
            addresses,
        })
    }
}

impl ListedImage {
    fn from_summary(mut found: ImageSummary) -> Self {
        found.repo_tags.retain(|name| name != "<none>:<none>");
        Self {
            id: found.id,
            names: found.repo_tags,
            size: u64::try_from(found.size).unwrap_or_default(),
        }
    }
}

impl EngineClient {
    /// The containers that pass these filters, running or not. This is answered also while the engine starts one.
    pub fn list_containers(
        &mut self,
        only: &[(&str, &[&str])],
        stop: &Interrupt,
    ) -> Result<Vec<ListedContainer>> {
        let all = self.run_request("", stop, async |api| api.list_all_containers(only).await)?;
        Ok(all
            .into_iter()
            .filter_map(ListedContainer::from_list_entry)
            .collect())
    }

    pub fn list_images(&mut self, interrupt: &Interrupt) -> Result<Vec<ListedImage>> {
        let all = self.run_request("", interrupt, async |api| api.list_images().await)?;
        Ok(all.into_iter().map(ListedImage::from_summary).collect())
    }

    /// Leaves the labels that take effect. An image's lists only narrow, and its other labels are removed.
    pub fn remove_image_labels(
        &mut self,
        labels: &mut EngineLabels,
        stop: &Interrupt,
    ) -> Result<()> {
        if let Some(id) = labels.image_needing_label_check() {
            let of_image = self.image_labels(id, stop)?;
            labels.separate_image_labels(&of_image.unwrap_or_default());
        }
        Ok(())
    }

    /// The labels that take effect for a container: without its image's, and for a `pre_start` hook with its service's.
    pub fn read_effective_labels(
        &mut self,
        container: &Container,
        stop: &Interrupt,
    ) -> Result<EngineLabels> {
        let mut labels = container.labels.clone();
        self.remove_image_labels(&mut labels, stop)?;
        if let Some(id) = labels.find_hook_service_container(&container.volumes_from)? {
            let mut service = match self.find_container(id, stop) {
                // A container that was started with `--volumes-from` may outlive that container.
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(labels),
                found => found?.labels,
            };
            self.remove_image_labels(&mut service, stop)?;
            labels.inherit_hook_service_labels(&service);
        }
        Ok(labels)
    }

    /// The labels of an image that matter to netpipe; none if the image is gone.
    pub(super) fn image_labels(
        &mut self,
        id: &str,
        interrupt: &Interrupt,
    ) -> Result<Option<BTreeMap<String, String>>> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == ':';
        if !id.chars().all(is_plain) {
            return Ok(None);
        }
        if let Some(known) = lock_ignoring_poison(&IMAGE_LABEL_CACHE).get(id) {
            return Ok(Some(known.clone()));
        }
        let image = self.run_request("", interrupt, async |api| {
            api.request_object(async |client| client.inspect_image(id).await)
                .await
        });
        let labels = match image {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            image => image?.config.and_then(|config| config.labels),
        };
        let labels = labels
            .into_iter()
            .flatten()
            .filter(|(name, _)| is_distrusted_from_image(name));
        let mut known = lock_ignoring_poison(&IMAGE_LABEL_CACHE);
        if known.len() >= MAX_CACHED_IMAGES {
            known.pop_first();
        }
        Ok(Some(
            known.entry(id.into()).or_insert(labels.collect()).clone(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::ListedContainer;

    #[test]
    fn a_container_is_read_with_its_ports() {
        let text = r#"{"Id":"4f","Names":["/app/web","/web"],"State":"running","Command":"httpd","Ports":[
            {"PrivatePort":443,"Type":"tcp"},
            {"IP":"0.0.0.0","PrivatePort":80,"PublicPort":8080,"Type":"tcp"},
            {"IP":"::","PrivatePort":80,"PublicPort":8080,"Type":"tcp"}]}"#;
        let summary = serde_json::from_str(text).unwrap();
        let state = "running".into();
        let shown =
            ListedContainer::from_list_entry(super::ContainerListEntry { summary, state }).unwrap();
        assert_eq!(shown.name, "web");
        let ports = ["443/tcp", "0.0.0.0:8080->80/tcp", "[::]:8080->80/tcp"];
        assert_eq!(shown.ports, ports);
    }
}
