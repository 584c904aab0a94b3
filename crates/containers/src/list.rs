//! Lists an engine's containers and images, and decides which of a container's labels take effect.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;

use bollard::models::{ImageSummary, PortSummary};
use bollard::query_parameters::InspectImageOptions;
use serde::{Deserialize, Serialize};

use crate::api::ContainerListEntry;
use crate::container::{Container, strip_leading_slash};
use crate::engine::EngineClient;
use crate::labels::EngineLabels;
use crate::network_settings::{ContainerEndpoint, parse_endpoints_and_addresses};
use crate::volumes::has_data_volume;
use netpipe_base::{ErrorKind, Result, lock_ignoring_poison};
use netpipe_spec::labels::{COMPOSE_SERVICE_LABEL, is_label_distrusted_if_set_by_image};
use netpipe_sys::signal::Interrupt;

/// The labels of up to [`MAX_CACHED_IMAGES`] images, by image id. Entries never go stale, because
/// images are immutable.
static IMAGE_LABEL_CACHE: Mutex<BTreeMap<String, BTreeMap<String, String>>> =
    Mutex::new(BTreeMap::new());
const MAX_CACHED_IMAGES: usize = 256;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ListedContainer {
    pub id: String,
    pub name: String,
    pub image: String,
    pub image_id: String,
    pub command: String,
    /// The creation time, in seconds since the Unix epoch.
    pub created: i64,
    /// The container's state, such as `running`.
    pub state: String,
    /// The human-readable status, such as `Up 3 seconds`.
    #[serde(skip)]
    pub status: String,
    /// The port mappings, such as `0.0.0.0:8080->80/tcp`.
    pub ports: Vec<String>,
    pub labels: EngineLabels,
    /// The network mode, such as `host` or `container:ID`.
    pub network_mode: String,
    /// The container's endpoints in the engine's networks. `addresses` has their IP addresses.
    pub endpoints: Vec<ContainerEndpoint>,
    pub addresses: Vec<IpAddr>,
    /// Whether the container has a writable mount that probably holds data.
    #[serde(default)]
    pub has_volume: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ListedImage {
    pub id: String,
    /// The image's tags. Empty for an untagged image, such as one whose tag a newer image has taken
    /// over.
    pub names: Vec<String>,
    pub size: u64,
}

/// Returns the sorted names of the containers of each project's Compose service `service`.
pub fn select_names_of_service<'c>(
    containers: &'c [ListedContainer],
    service: &str,
) -> Vec<&'c str> {
    let mut names: Vec<_> = containers
        .iter()
        .filter(|container| {
            container.labels.get(COMPOSE_SERVICE_LABEL).is_some_and(|label| label == service)
        })
        .map(|container| container.name.as_str())
        .collect();
    names.sort_unstable();
    names
}

fn format_port_mapping(port: PortSummary) -> String {
    let protocol = port.typ.map_or_default(|name| name.to_string());
    let container_port = format!("{}/{protocol}", port.private_port);
    let ip = port.ip.unwrap_or_default();
    match port.public_port.unwrap_or_default() {
        0 => container_port,
        host_port if ip.contains(':') => format!("[{ip}]:{host_port}->{container_port}"),
        host_port => format!("{ip}:{host_port}->{container_port}"),
    }
}

impl ListedContainer {
    /// Converts one entry of the engine's list. Returns `None` if the entry has no id or no name.
    pub(super) fn from_list_entry(entry: ContainerListEntry) -> Option<Self> {
        let summary = entry.summary;
        let host_config = summary.host_config.unwrap_or_default();
        let (endpoints, addresses) = parse_endpoints_and_addresses(
            summary.network_settings.and_then(|settings| settings.networks),
        );
        // Docker adds an extra name such as `/app/db` for each `--link` to the container.
        let names = summary.names?.into_iter().map(|name| strip_leading_slash(&name));

        Some(Self {
            id: summary.id?,
            // Take the first name without a slash, or else the first name.
            name: names.min_by_key(|name| name.contains('/'))?,
            image: summary.image.unwrap_or_default(),
            image_id: summary.image_id.clone().unwrap_or_default(),
            command: summary.command.unwrap_or_default(),
            created: summary.created.unwrap_or_default(),
            state: entry.state,
            status: summary.status.unwrap_or_default(),
            ports: summary.ports.into_iter().flatten().map(format_port_mapping).collect(),
            labels: EngineLabels::from_api(
                summary.labels,
                host_config.annotations,
                summary.image_id,
            ),
            network_mode: host_config.network_mode.unwrap_or_default(),
            endpoints,
            addresses,
            has_volume: has_data_volume(summary.mounts.as_deref()),
        })
    }
}

impl ListedImage {
    fn from_summary(mut summary: ImageSummary) -> Self {
        // An engine may list an untagged image under this placeholder, which is no real name.
        summary.repo_tags.retain(|name| name != "<none>:<none>");
        Self {
            id: summary.id,
            names: summary.repo_tags,
            size: u64::try_from(summary.size).unwrap_or_default(),
        }
    }
}

impl EngineClient {
    /// Lists the containers that match `filters`, running or not. The engine answers this even
    /// while it is starting a container.
    pub fn list_containers(
        &mut self,
        filters: &[(&str, &[&str])],
        interrupt: &Interrupt,
    ) -> Result<Vec<ListedContainer>> {
        let entries =
            self.run_request("", interrupt, async |api| api.list_all_containers(filters).await)?;
        Ok(entries.into_iter().filter_map(ListedContainer::from_list_entry).collect())
    }

    pub fn list_images(&mut self, interrupt: &Interrupt) -> Result<Vec<ListedImage>> {
        let summaries = self.run_request("", interrupt, async |api| api.list_images().await)?;
        Ok(summaries.into_iter().map(ListedImage::from_summary).collect())
    }

    /// Reduces `labels` to the labels that take effect. The image's netpipe labels are removed,
    /// except its valid access lists, which can only restrict access. If the image no longer
    /// exists, all labels are kept.
    pub fn remove_image_labels(
        &mut self,
        labels: &mut EngineLabels,
        interrupt: &Interrupt,
    ) -> Result<()> {
        if let Some(id) = labels.image_id_if_labels_need_verifying() {
            let image_labels = self.image_labels(id, interrupt)?;
            labels.strip_labels_inherited_from_image(&image_labels.unwrap_or_default());
        }
        Ok(())
    }

    /// Returns the labels that take effect for a container. Labels inherited from its image are
    /// removed. The container of a Compose `pre_start` hook also gets the access lists of its
    /// service.
    pub fn read_effective_labels(
        &mut self,
        container: &Container,
        interrupt: &Interrupt,
    ) -> Result<EngineLabels> {
        let mut labels = container.labels.clone();
        self.remove_image_labels(&mut labels, interrupt)?;

        if let Some(id) = labels.find_service_container_of_compose_hook(&container.volumes_from)? {
            let mut service = match self.find_container(id, interrupt) {
                // The container named by `--volumes-from` may have been removed since. There are
                // then no labels to inherit.
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(labels),
                result => result?.labels,
            };
            self.remove_image_labels(&mut service, interrupt)?;
            labels.inherit_hook_service_labels(&service);
        }
        Ok(labels)
    }

    /// Returns the image's labels that are relevant to netpipe, or `None` if the image no longer
    /// exists.
    pub(super) fn image_labels(
        &mut self,
        id: &str,
        interrupt: &Interrupt,
    ) -> Result<Option<BTreeMap<String, String>>> {
        // The id becomes part of a URL, so accept only the characters of an image id.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == ':';
        if !id.chars().all(is_plain) {
            return Ok(None);
        }

        if let Some(cached) = lock_ignoring_poison(&IMAGE_LABEL_CACHE).get(id) {
            return Ok(Some(cached.clone()));
        }

        let image = self.run_request("", interrupt, async |api| {
            let options = None::<InspectImageOptions>;
            api.request_json_object_with_timeout(async |client| {
                client.inspect_image(id, options).await
            })
            .await
        });
        let labels = match image {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            image => image?.config.and_then(|config| config.labels),
        };
        let labels = labels
            .into_iter()
            .flatten()
            .filter(|(name, _)| is_label_distrusted_if_set_by_image(name));

        let mut cache = lock_ignoring_poison(&IMAGE_LABEL_CACHE);
        if cache.len() >= MAX_CACHED_IMAGES {
            cache.pop_first();
        }
        Ok(Some(cache.entry(id.into()).or_insert(labels.collect()).clone()))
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
        let container =
            ListedContainer::from_list_entry(super::ContainerListEntry { summary, state }).unwrap();

        assert_eq!(container.name, "web");
        let ports = ["443/tcp", "0.0.0.0:8080->80/tcp", "[::]:8080->80/tcp"];
        assert_eq!(container.ports, ports);
    }
}
