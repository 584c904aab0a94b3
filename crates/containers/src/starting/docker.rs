//! Reads a starting container from Docker's files, because Docker keeps it locked and cannot be
//! asked. `config.v2.json` does not say where a label came from, so the image's labels are read
//! too.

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
use netpipe_spec::labels::{
    is_label_distrusted_if_set_by_image, is_netpipe_label, strip_image_labels,
};

const CONFIG_V2_FILE: &str = "config.v2.json";

/// The file in which netpipe caches the image's relevant labels. It is in the container's
/// directory, so Docker deletes it with the container.
const IMAGE_LABELS_CACHE_FILE: &str = "netpipe-image-labels.json";

pub(super) fn read_starting_container(
    state: &OciState,
    oci_config: &OciConfig,
    directory: &Path,
) -> Result<StartingContainer> {
    let config_file: ConfigV2File = read_json(&directory.join(CONFIG_V2_FILE))?;
    let containers_dir = directory.parent().unwrap_or(directory);
    let labels = read_labels_minus_image_labels(&config_file, containers_dir, &state.bundle)?;
    // Annotations can be trusted: they come only from `docker run --annotation`, never from the
    // image.
    let mut labels = EngineLabels::from_container_labels(labels, state.annotations.clone());
    inherit_labels_for_pre_start_container(&mut labels, directory, |service_dir| {
        read_labels_minus_image_labels(
            &read_json(&service_dir.join(CONFIG_V2_FILE))?,
            containers_dir,
            &state.bundle,
        )
    })?;

    // Record the `resolv.conf` that Docker has generated only if the container really mounts that
    // file. The user may have mounted another one in its place.
    let generated_resolv_conf = docker_resolv_conf_path(containers_dir, &state.id);
    Ok(StartingContainer {
        container: Container {
            hostname: config_file.config.hostname,
            labels,
            health: config_file
                .config
                .healthcheck
                .and_then(|healthcheck| healthcheck.initial_health()),
            networks: config_file.network_settings.interface_count(),
            is_on_default_bridge: config_file.network_settings.is_on_default_bridge_network(),
            dns: parse_dns_server_addresses(read_hostconfig_json(directory).dns),
            resolv_conf: (oci_config.resolv_conf_mount_source_path()
                == Some(generated_resolv_conf.as_path()))
            .then_some(generated_resolv_conf),
            ..Container::new(config_file.id, &config_file.name, state.pid.into())
        },
        devices: Vec::new(),
        is_new: !config_file.has_been_started_before,
        uses_docker_dns: config_file.network_settings.has_user_defined_network(),
        shares_network: oci_config.joins_existing_netns(),
        network_aliases: NetworkAliases {
            networks: config_file.network_settings.networks.unwrap_or_default(),
        },
        containers_dir: EngineContainersDir::Docker(containers_dir.to_owned()),
    })
}

/// Finds a container's directory. It is below Docker's data root, as are the container's root file
/// system and mounted files such as /etc/hostname.
pub(super) fn find_container_dir(id: &str, oci_config: &OciConfig) -> Option<PathBuf> {
    oci_config
        .mount_source_ancestors()
        .flat_map(|path| [path.join("containers").join(id), path.join(id)])
        .find(|directory| directory.join(CONFIG_V2_FILE).exists())
}

/// Finds a Docker container by name or full id in its config files. Returns `None` if there is no
/// such container, or it is being removed and has no config file any more.
pub(super) fn find_container_in_config_files(
    containers_dir: &Path,
    name: &str,
) -> Result<Option<Container>> {
    // A full id is the name of the container's directory. A container's name has to be searched for
    // in every config file.
    if is_full_container_id(name) {
        let file = containers_dir.join(name).join(CONFIG_V2_FILE);
        if !file.exists() {
            return Ok(None);
        }
        return read_container_from_config_v2(&file).map(Some);
    }

    Ok(fs::read_dir(containers_dir)
        .or_file_error("look into", containers_dir)?
        .flatten()
        .map(|entry| entry.path().join(CONFIG_V2_FILE))
        .filter_map(|file| read_container_from_config_v2(&file).ok())
        .find(|container| container.name == name))
}

/// Reads a container's id, name, PID and requested MAC from its `config.v2.json`. The labels are
/// left out.
fn read_container_from_config_v2(file: &Path) -> Result<Container> {
    let summary: ConfigV2Summary = read_json(file)?;
    let ContainerProcessState { running, pid } = summary.state;
    let pid = if running { pid } else { 0 };

    // Take the first valid MAC that the user has requested: for one of the networks, or else in the
    // container-wide field that Docker has deprecated.
    let mut macs = summary
        .network_settings
        .networks
        .into_iter()
        .flatten()
        .filter_map(|(_, network)| network.requested_mac)
        .chain(summary.config.mac_address);
    Ok(Container {
        requested_mac: macs.find_map(|text| text.parse().ok()),
        ..Container::new(summary.id, &summary.name, pid)
    })
}

/// Returns the container's labels, after `strip_image_labels` has dealt with those that its image
/// must not set. If the image cannot be read, fails for a container with a netpipe label, and
/// otherwise drops every label that an image must not set.
fn read_labels_minus_image_labels(
    config_file: &ConfigV2File,
    containers_dir: &Path,
    bundle: &Path,
) -> Result<BTreeMap<String, String>> {
    let mut labels = config_file.config.labels.clone().unwrap_or_default();
    if !labels.keys().any(|name| is_label_distrusted_if_set_by_image(name)) {
        return Ok(labels);
    }

    let has_netpipe_label = labels.keys().any(|name| is_netpipe_label(name));
    match read_and_cache_image_labels(config_file, containers_dir, bundle) {
        Ok(image_labels) => strip_image_labels(&mut labels, |name, value| {
            image_labels.get(name).is_some_and(|image_value| image_value == value)
        }),
        // The image cannot be read, so a netpipe label may be the user's or the image's. Fail,
        // because neither obeying nor dropping the label is safe.
        Err(error) if has_netpipe_label => {
            return Err(error
                .with_prefix("cannot distinguish the container's labels from those of its image")
                .with_hint(
                    "create the container again, or use `--annotation` instead of the labels",
                ));
        }
        // The image cannot be read, but no label is meant for netpipe. Dropping every distrusted
        // label is then enough.
        Err(_) => labels.retain(|name, _| !is_label_distrusted_if_set_by_image(name)),
    }
    Ok(labels)
}

/// The fields of `config.v2.json` that netpipe needs of a starting container. Unlike
/// `ConfigV2Summary`, it fails to parse if the labels are missing.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConfigV2File {
    /// The image id, as `sha256:HEX`.
    #[serde(default)]
    image: String,
    /// The image's manifest; present only with containerd's image store.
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

/// The fields of `config.v2.json` that can be parsed leniently, because no access list depends on
/// them.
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

/// The place where Docker before 25 stores the value of `--mac-address`.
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
    /// The container's labels. Docker always writes this field, so a file without it is rejected
    /// rather than read as "no labels".
    #[serde(deserialize_with = "Option::deserialize")]
    labels: Option<BTreeMap<String, String>>,
    healthcheck: Option<OnDiskHealthcheckConfig>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerHostConfig {
    dns: Option<Vec<String>>,
    volumes_from: Option<Vec<String>>,
    annotations: Option<BTreeMap<String, String>>,
}

/// Reads the container's `hostconfig.json`. A missing or invalid file counts as one without
/// options.
fn read_hostconfig_json(directory: &Path) -> DockerHostConfig {
    read_json(&directory.join("hostconfig.json")).unwrap_or_default()
}

/// Returns whether the container has a netpipe label, including labels from its image. A config
/// file of unknown format is searched as plain text.
pub(super) fn has_netpipe_label(directory: &Path) -> bool {
    let file = directory.join(CONFIG_V2_FILE);
    match read_json::<ConfigV2File>(&file) {
        Ok(parsed) => {
            let labels = parsed.config.labels.unwrap_or_default();
            labels.keys().any(|name| is_netpipe_label(name))
        }
        Err(_) => fs::read_to_string(file).is_ok_and(|text| text.contains("\"netpipe.")),
    }
}

/// If the container is a Compose `pre_start` hook, adds its service's access lists to `labels`.
/// `read_labels` reads the labels of the container in a given directory.
fn inherit_labels_for_pre_start_container(
    labels: &mut EngineLabels,
    directory: &Path,
    read_labels: impl FnOnce(&Path) -> Result<BTreeMap<String, String>>,
) -> Result<()> {
    let volumes_from = read_hostconfig_json(directory).volumes_from.unwrap_or_default();
    let Some(service_id) = labels.find_service_container_of_compose_hook(&volumes_from)? else {
        return Ok(());
    };

    let service_dir = directory.with_file_name(service_id);
    // Inherit the labels only if the service's container still exists. A container started with
    // `--volumes-from` may outlive the container that it names.
    if service_dir.exists() {
        let annotations = read_hostconfig_json(&service_dir).annotations.unwrap_or_default();
        labels.inherit_hook_service_labels(&EngineLabels::from_container_labels(
            read_labels(&service_dir)?,
            annotations,
        ));
    }
    Ok(())
}

/// Reads the labels of the containers that Docker before 28 may be connecting right now. Such a
/// container has a freshly written /etc/hosts (`setupResolutionFiles` in moby's libnetwork), and no
/// process yet.
pub fn read_labels_of_starting_containers(data_root: &Path) -> Vec<Result<EngineLabels>> {
    let entries = fs::read_dir(data_root.join("containers")).into_iter().flatten().flatten();

    entries
        .map(|entry| entry.path())
        .filter(|directory| may_docker_be_connecting_container(directory))
        .map(|directory| read_labels_including_inherited(&directory))
        .collect()
}

fn may_docker_be_connecting_container(directory: &Path) -> bool {
    const MAX_HOSTS_FILE_AGE: std::time::Duration = std::time::Duration::from_secs(5);

    let modified_at = |name| fs::metadata(directory.join(name)).ok()?.modified().ok();
    let Some(hosts_time) = modified_at("hosts") else {
        return false;
    };
    let is_fresh = hosts_time.elapsed().is_ok_and(|age| age < MAX_HOSTS_FILE_AGE);
    if !is_fresh {
        return false;
    }

    // Docker rewrites `config.v2.json` when a container has started or stopped. If that file is
    // newer than the hosts file, the start is therefore over.
    let is_config_older = modified_at(CONFIG_V2_FILE).is_some_and(|time| time <= hosts_time);
    if !is_config_older {
        return false;
    }

    let is_running = read_json::<ConfigV2Summary>(&directory.join(CONFIG_V2_FILE))
        .is_ok_and(|summary| summary.state.pid != 0);
    !is_running
}

/// Reads the labels of the container in `directory`, including labels inherited from its image.
fn read_labels_including_inherited(directory: &Path) -> Result<EngineLabels> {
    let read_labels = |directory: &Path| {
        let file: ConfigV2File = read_json(&directory.join(CONFIG_V2_FILE))?;
        Ok(file.config.labels.unwrap_or_default())
    };

    // The empty map stands for the container's annotations, which are not read here.
    let mut labels = EngineLabels::from_container_labels(read_labels(directory)?, BTreeMap::new());
    inherit_labels_for_pre_start_container(&mut labels, directory, read_labels)?;
    Ok(labels)
}

#[derive(Default, Deserialize)]
struct ImageMetadata {
    #[serde(default)]
    config: ImageConfig,
}

/// An image's configuration. The OCI image specification omits `Labels` if there are none.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ImageConfig {
    labels: Option<BTreeMap<String, String>>,
}

/// A reference to a blob by its digest, `sha256:HEX`, which also gives its file name.
#[derive(Deserialize)]
struct BlobDescriptor {
    digest: String,
}

#[derive(Deserialize)]
struct ImageManifest {
    config: BlobDescriptor,
}

/// Reads the image's relevant labels, which Docker adds to the container's labels. They are cached
/// at the container's first start, because the image may be deleted later. With containerd's store,
/// rebuilding an image deletes the old one.
fn read_and_cache_image_labels(
    config_file: &ConfigV2File,
    containers_dir: &Path,
    bundle: &Path,
) -> Result<BTreeMap<String, String>> {
    let cache_file = containers_dir.join(&config_file.id).join(IMAGE_LABELS_CACHE_FILE);
    if let Ok(labels) = read_json(&cache_file) {
        return Ok(labels);
    }

    let image: ImageMetadata = match &config_file.image_manifest {
        Some(manifest) => read_containerd_image_config(bundle, &manifest.digest)?,
        None => read_json(&find_docker_image_file(containers_dir, &config_file.image)?)?,
    };
    let mut labels = image.config.labels.unwrap_or_default();
    labels.retain(|name, _| is_label_distrusted_if_set_by_image(name));

    // Ignore write errors: a missing or partial cache file is rewritten at the next start.
    if let Ok(text) = serde_json::to_vec(&labels) {
        let _ = fs::write(cache_file, text);
    }
    Ok(labels)
}

/// Finds an image's metadata file in Docker's own image store, which has one directory per storage
/// driver.
fn find_docker_image_file(containers_dir: &Path, image: &str) -> Result<PathBuf> {
    let stores =
        fs::read_dir(containers_dir.with_file_name("image")).into_iter().flatten().flatten();
    let hex = digest_to_hex(image)?;

    stores
        .map(|store| store.path().join("imagedb/content/sha256").join(hex))
        .find(|file| file.exists())
        .ok_or_else(|| Error::not_found("its image no longer exists"))
}

const CONTAINERD_BLOBS_DIR: &str = "io.containerd.content.v1.content/blobs/sha256";

/// Reads an image's metadata from containerd's store, which is located by following the bundle's
/// `work` link.
fn read_containerd_image_config(bundle: &Path, manifest_digest: &str) -> Result<ImageMetadata> {
    let error_context = || "cannot find containerd's images".to_owned();
    let work_dir = fs::read_link(bundle.join("work")).or_fail_with(error_context)?;
    let is_containerd_root = |path: &&Path| path.join(CONTAINERD_BLOBS_DIR).is_dir();
    let root = work_dir
        .ancestors()
        .find(is_containerd_root)
        .ok_or_else(|| Error::not_found(error_context()))?;

    let blob_path =
        |digest: &str| Ok::<_, Error>(root.join(CONTAINERD_BLOBS_DIR).join(digest_to_hex(digest)?));
    let manifest: ImageManifest = read_json(&blob_path(manifest_digest)?)?;
    read_json(&blob_path(&manifest.config.digest)?)
}

/// Returns the hexadecimal part of `sha256:<HEX>`. Any other form is rejected, so the result is
/// safe to use as a file name.
fn digest_to_hex(digest: &str) -> Result<&str> {
    // A SHA-256 digest has the same form as a container id.
    let hex = digest.strip_prefix("sha256:").filter(|hex| is_full_container_id(hex));
    hex.ok_or_else(|| Error::failed("its image has an unknown name"))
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
            assert!(serde_json::from_str::<ConfigV2File>(&text).is_err(), "{field}");
            assert!(serde_json::from_str::<ConfigV2Summary>(&text).is_ok(), "{field}");
        }
    }
}
