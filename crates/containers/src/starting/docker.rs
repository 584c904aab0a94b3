//! Docker's description of its containers: a directory each, with `config.v2.json`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::network_aliases::NetworkAliases;
use super::{
    EngineContainersDir, OciConfig, OciState, StartingContainer, docker_resolv_conf_path,
    is_full_container_id, read_json,
};
use crate::container::Container;
use crate::health::OnDiskHealthcheckConfig;
use crate::labels::EngineLabels;
use crate::network_settings::{ContainerNetworkSettings, parse_dns_server_addresses};
use netpipe_base::{Error, Result, ResultExt};
use netpipe_spec::labels::{is_distrusted_from_image, is_netpipe_label, strip_image_labels};

const CONFIG_V2_FILE: &str = "config.v2.json";

/// netpipe's copy of the image's labels that matter to it. It is in the container's directory, so Docker removes
/// it with the container.
const IMAGE_LABELS_CACHE_FILE: &str = "netpipe-image-labels.json";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConfigV2File {
    /// `sha256:HEX`
    #[serde(default)]
    image: String,
    /// In containerd's store of images.
    #[serde(default)]
    image_manifest: Option<BlobDescriptor>,
    #[serde(default)]
    has_been_started_before: bool,
    #[serde(rename = "ID")]
    id: String,
    name: String,
    config: DockerContainerConfig,
    #[serde(default)]
    network_settings: ContainerNetworkSettings,
}

/// The part of the same file on which no access list depends.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConfigV2Summary {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    #[serde(default)]
    state: ContainerProcessState,
    #[serde(default)]
    config: LegacyMacConfig,
    #[serde(default)]
    network_settings: ContainerNetworkSettings,
}

/// Where Docker before 25 has the value of `--mac-address`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct LegacyMacConfig {
    mac_address: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ContainerProcessState {
    running: bool,
    pid: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerContainerConfig {
    hostname: Option<String>,
    /// Docker writes this field even if it is empty. A file without it is refused, and never read as "no labels".
    #[serde(deserialize_with = "Option::deserialize")]
    labels: Option<BTreeMap<String, String>>,
    healthcheck: Option<OnDiskHealthcheckConfig>,
}

/// The options of a container, in `hostconfig.json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerHostConfig {
    dns: Option<Vec<String>>,
    volumes_from: Option<Vec<String>>,
    annotations: Option<BTreeMap<String, String>>,
}

fn read_hostconfig_json(directory: &Path) -> DockerHostConfig {
    read_json(&directory.join("hostconfig.json")).unwrap_or_default()
}

/// The directory of a container. Docker has its root file system and the files that it mounts into
/// it, such as /etc/hostname, below the same data root.
pub(super) fn find_container_dir(id: &str, bundle: &OciConfig) -> Option<PathBuf> {
    let above = bundle.mount_source_ancestors();
    let mut all = above.flat_map(|path| [path.join("containers").join(id), path.join(id)]);
    all.find(|directory| directory.join(CONFIG_V2_FILE).exists())
}

/// Whether a container has a label for netpipe, its own or its image's. A file of unknown format is searched as text.
pub(super) fn has_netpipe_label(directory: &Path) -> bool {
    let file = directory.join(CONFIG_V2_FILE);
    match read_json::<ConfigV2File>(&file) {
        Ok(described) => {
            let labels = described.config.labels.unwrap_or_default();
            labels.keys().any(|name| is_netpipe_label(name))
        }
        Err(_) => fs::read_to_string(file).is_ok_and(|text| text.contains("\"netpipe.")),
    }
}

/// Gives the container of a `pre_start` hook the labels of its service. `read_labels` returns those of a container
/// in a directory.
fn inherit_labels_for_pre_start_container(
    labels: &mut EngineLabels,
    directory: &Path,
    read_labels: impl FnOnce(&Path) -> Result<BTreeMap<String, String>>,
) -> Result<()> {
    let sources = read_hostconfig_json(directory)
        .volumes_from
        .unwrap_or_default();
    let Some(id) = labels.find_hook_service_container(&sources)? else {
        return Ok(());
    };
    let service = directory.with_file_name(id);
    // A container that was started with `--volumes-from` may outlive that container.
    if service.exists() {
        let annotations = read_hostconfig_json(&service)
            .annotations
            .unwrap_or_default();
        labels.inherit_hook_service_labels(&EngineLabels::from_container_labels(
            read_labels(&service)?,
            annotations,
        ));
    }
    Ok(())
}

/// The labels of the containers that a Docker before 28 may be connecting: it has just written their /etc/hosts
/// (`setupResolutionFiles` in moby's libnetwork), and they have no process yet.
pub fn read_labels_of_starting_containers(data_root: &Path) -> Vec<Result<EngineLabels>> {
    const MAX_HOSTS_FILE_AGE: std::time::Duration = std::time::Duration::from_secs(5);
    let all = fs::read_dir(data_root.join("containers"))
        .into_iter()
        .flatten()
        .flatten();
    let starting = all.filter_map(|entry| {
        let written = |name| fs::metadata(entry.path().join(name)).ok()?.modified().ok();
        // Docker writes its file again when the container has started, and when it has ended.
        let hosts =
            written("hosts").filter(|it| it.elapsed().is_ok_and(|age| age < MAX_HOSTS_FILE_AGE))?;
        written(CONFIG_V2_FILE).filter(|it| *it <= hosts)?;
        let is_running = read_json::<ConfigV2Summary>(&entry.path().join(CONFIG_V2_FILE))
            .is_ok_and(|it| it.state.pid != 0);
        (!is_running).then(|| read_labels_including_image(&entry.path()))
    });
    starting.collect()
}

/// The labels of the container in a directory, with those of its image.
fn read_labels_including_image(directory: &Path) -> Result<EngineLabels> {
    let read_labels = |directory: &Path| {
        let described: ConfigV2File = read_json(&directory.join(CONFIG_V2_FILE))?;
        Ok(described.config.labels.unwrap_or_default())
    };
    let mut labels = EngineLabels::from_container_labels(read_labels(directory)?, BTreeMap::new());
    inherit_labels_for_pre_start_container(&mut labels, directory, read_labels)?;
    Ok(labels)
}

/// An image, as far as it matters here.
#[derive(Default, Deserialize)]
struct ImageMetadata {
    #[serde(default)]
    config: ImageConfig,
}

/// The OCI image specification leaves empty labels out.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ImageConfig {
    labels: Option<BTreeMap<String, String>>,
}

/// `sha256:HEX`, the name of a file.
#[derive(Deserialize)]
struct BlobDescriptor {
    digest: String,
}

/// The manifest of an image: where its settings are.
#[derive(Deserialize)]
struct ImageManifest {
    config: BlobDescriptor,
}

/// The labels that an image brings, which Docker adds to those of its containers. They are copied at the
/// container's first start, because the image may be removed later: in containerd's store, a rebuild does that.
fn read_and_cache_image_labels(
    described: &ConfigV2File,
    all: &Path,
    bundle: &Path,
) -> Result<BTreeMap<String, String>> {
    let copy = all.join(&described.id).join(IMAGE_LABELS_CACHE_FILE);
    if let Ok(labels) = read_json(&copy) {
        return Ok(labels);
    }
    let image: ImageMetadata = match &described.image_manifest {
        Some(manifest) => read_containerd_image_config(bundle, &manifest.digest)?,
        None => read_json(&find_docker_image_file(all, &described.image)?)?,
    };
    let mut labels = image.config.labels.unwrap_or_default();
    labels.retain(|name, _| is_distrusted_from_image(name));
    // A missing or partial copy is written again at the next start.
    if let Ok(text) = serde_json::to_vec(&labels) {
        let _ = fs::write(copy, text);
    }
    Ok(labels)
}

/// The file of an image in Docker's own store, one directory for each storage driver.
fn find_docker_image_file(all: &Path, image: &str) -> Result<PathBuf> {
    let stores = fs::read_dir(all.with_file_name("image"));
    let stores = stores.into_iter().flatten().flatten();
    let hex = digest_to_hex(image)?;
    let mut files = stores.map(|store| store.path().join("imagedb/content/sha256").join(hex));
    let found = files.find(|file| file.exists());
    found.ok_or_else(|| Error::not_found("its image is not there any more"))
}

/// An image in containerd's store, whose directory is found by the bundle's link into it.
fn read_containerd_image_config(bundle: &Path, manifest: &str) -> Result<ImageMetadata> {
    let cannot = || "cannot find containerd's images".to_owned();
    let work = fs::read_link(bundle.join("work")).or_fail_with(cannot)?;
    let is_own = |path: &&Path| path.join(CONTAINERD_BLOBS_DIR).is_dir();
    let root = work
        .ancestors()
        .find(is_own)
        .ok_or_else(|| Error::not_found(cannot()))?;
    let blob =
        |digest: &str| Ok::<_, Error>(root.join(CONTAINERD_BLOBS_DIR).join(digest_to_hex(digest)?));
    let manifest: ImageManifest = read_json(&blob(manifest)?)?;
    read_json(&blob(&manifest.config.digest)?)
}

const CONTAINERD_BLOBS_DIR: &str = "io.containerd.content.v1.content/blobs/sha256";

fn digest_to_hex(digest: &str) -> Result<&str> {
    let hex = digest
        .strip_prefix("sha256:")
        .filter(|hex| is_full_container_id(hex));
    hex.ok_or_else(|| Error::failed("its image has an unknown name"))
}

/// A container's labels without those of its image.
fn cache_and_strip_image_labels(
    described: &ConfigV2File,
    all: &Path,
    bundle: &Path,
) -> Result<BTreeMap<String, String>> {
    let mut labels = described.config.labels.clone().unwrap_or_default();
    if labels.keys().any(|name| is_distrusted_from_image(name)) {
        match read_and_cache_image_labels(described, all, bundle) {
            Ok(of_image) => strip_image_labels(&mut labels, |name, value| {
                of_image.get(name).is_some_and(|it| it == value)
            }),
            Err(_) if !labels.keys().any(|name| is_netpipe_label(name)) => {
                labels.retain(|name, _| !is_distrusted_from_image(name));
            }
            Err(error) => {
                return Err(error
                    .with_prefix(
                        "cannot distinguish the container's labels from those of its image",
                    )
                    .with_hint(
                        "create the container again, or use `--annotation` instead of the labels",
                    ));
            }
        }
    }
    Ok(labels)
}

pub(super) fn read_starting_container(
    state: &OciState,
    bundle: &OciConfig,
    directory: &Path,
) -> Result<StartingContainer> {
    let described: ConfigV2File = read_json(&directory.join(CONFIG_V2_FILE))?;
    let all = directory.parent().unwrap_or(directory);
    let labels = cache_and_strip_image_labels(&described, all, &state.bundle)?;
    // Annotations come from `docker run --annotation` alone; Docker takes none from images.
    let mut labels = EngineLabels::from_container_labels(labels, state.annotations.clone());
    inherit_labels_for_pre_start_container(&mut labels, directory, |service| {
        cache_and_strip_image_labels(
            &read_json(&service.join(CONFIG_V2_FILE))?,
            all,
            &state.bundle,
        )
    })?;

    let own = docker_resolv_conf_path(all, &state.id);
    Ok(StartingContainer {
        container: Container {
            hostname: described.config.hostname,
            labels,
            check: described
                .config
                .healthcheck
                .and_then(|it| it.initial_health()),
            networks: described.network_settings.interface_count(),
            dns: parse_dns_server_addresses(read_hostconfig_json(directory).dns),
            resolv_conf: (bundle.resolv_conf_source() == Some(own.as_path())).then_some(own),
            ..Container::new(described.id, &described.name, state.pid.into())
        },
        devices: Vec::new(),
        is_new: !described.has_been_started_before,
        gets_dockers_server: described.network_settings.has_user_defined_network(),
        shares_network: bundle.joins_existing_netns(),
        naming: NetworkAliases {
            networks: described.network_settings.networks.unwrap_or_default(),
        },
        siblings: EngineContainersDir::Docker(all.to_owned()),
    })
}

/// The container of that name or id; none if Docker has none. Those that are being removed have no
/// description any more.
pub(super) fn find_container_in_config_files(all: &Path, name: &str) -> Result<Option<Container>> {
    if is_full_container_id(name) {
        let file = all.join(name).join(CONFIG_V2_FILE);
        return file
            .exists()
            .then(|| read_container_from_config_v2(&file))
            .transpose();
    }
    let directories = fs::read_dir(all).or_file_error("look into", all)?.flatten();
    let files = directories.map(|entry| entry.path().join(CONFIG_V2_FILE));
    let mut containers = files.filter_map(|file| read_container_from_config_v2(&file).ok());
    Ok(containers.find(|container| container.name == name))
}

fn read_container_from_config_v2(file: &Path) -> Result<Container> {
    let summary: ConfigV2Summary = read_json(file)?;
    let ContainerProcessState { running, pid } = summary.state;
    let pid = if running { pid } else { 0 };

    let networks = summary.network_settings.networks.into_iter().flatten();
    let macs = networks.filter_map(|(_, network)| network.requested_mac);
    let mut macs = macs.chain(summary.config.mac_address);
    Ok(Container {
        requested_mac: macs.find_map(|text| text.parse().ok()),
        ..Container::new(summary.id, &summary.name, pid)
    })
}

#[cfg(test)]
mod tests {
    use super::{ConfigV2File, ConfigV2Summary};

    const SAMPLE_CONFIG_JSON: &str = r#"{"ID":"ab","Name":"/web","Config":{"Labels":null}}"#;

    #[test]
    fn a_file_without_the_field_for_labels_is_refused() {
        assert!(serde_json::from_str::<ConfigV2File>(SAMPLE_CONFIG_JSON).is_ok());
        for field in ["Config", "Labels"] {
            let text = SAMPLE_CONFIG_JSON.replace(field, "Renamed");
            assert!(
                serde_json::from_str::<ConfigV2File>(&text).is_err(),
                "{field}"
            );
            assert!(
                serde_json::from_str::<ConfigV2Summary>(&text).is_ok(),
                "{field}"
            );
        }
    }
}
