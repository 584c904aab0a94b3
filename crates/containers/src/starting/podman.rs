//! Reads a starting container from Podman's files, for netpipe's OCI hook.
//!
//! Below Podman's storage *root*, the files are laid out like this, where `overlay` is the storage
//! driver:
//!
//! ```text
//! overlay-containers/                  the directory called `storage` here
//! overlay-containers/containers.json   the list of containers
//! overlay-containers/ID/userdata/      a container's OCI bundle
//! overlay-images/IMAGE/manifest        an image's manifest
//! overlay/LAYER/merged/                a container's root file system
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::network_aliases::NetworkAliases;
use super::{
    EngineContainersDir, OciConfig, OciHook, OciState, StartingContainer,
    parse_network_name_from_oci_hook, read_json,
};
use crate::container::Container;
use crate::labels::EngineLabels;
use crate::podman_database;
use netpipe_base::{Error, Result};
use netpipe_spec::escape_and_truncate;
use netpipe_spec::labels::{is_netpipe_label, strip_image_labels};

/// Podman's container lists: one for persistent containers, and one for containers that do not
/// survive a reboot.
const CONTAINER_LIST_FILES: [&str; 2] = ["containers.json", "volatile-containers.json"];

#[derive(Deserialize)]
struct ContainerStorageEntry {
    id: String,
    #[serde(default)]
    names: Vec<String>,
    /// The id of the container's image; empty for a container started with `--rootfs`.
    #[serde(default)]
    image: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ImageManifest {
    annotations: BTreeMap<String, String>,
}

/// Reads the container that `state` describes. Its name comes from Podman's container list, and its
/// labels from Podman's database.
pub(super) fn read_starting_container(
    state: &OciState,
    oci_config: &OciConfig,
) -> Result<StartingContainer> {
    // The bundle is `<STORAGE>/<ID>/userdata`, so the storage directory is two levels up.
    let storage = state.bundle.ancestors().nth(2);
    let storage = storage.unwrap_or(&state.bundle).to_owned();
    let entry = require_container_in_storage_list(&storage, &state.id)?;

    reject_label_device_without_annotations(state, oci_config, &entry)?;
    let annotations = read_annotations_not_set_by_image(state, oci_config, &entry, &storage)?;

    // Podman passes no labels to a hook, so read them from its database. Otherwise access lists and
    // services would be lost.
    let roots = list_candidate_storage_roots(&storage, oci_config);
    let ignore_warning = |_: &str| ();
    let from_database =
        podman_database::read_container_labels_and_dns(roots, &entry.id, &ignore_warning)?;

    Ok(StartingContainer {
        container: Container {
            labels: EngineLabels::from_container_labels(
                BTreeMap::clone(&from_database.labels),
                annotations,
            ),
            resolv_conf: find_resolv_conf(&entry.id, oci_config),
            labels_unknown: from_database.labels_unknown,
            health: from_database.health,
            is_on_default_bridge: from_database.is_on_default_bridge,
            hostname: oci_config.hostname.clone(),
            networks: count_interfaces_excluding(state.pid, &[]),
            ..Container::new(entry.id.clone(), container_name(&entry), state.pid.into())
        },
        // The caller fills in `devices`. netpipe determines the four fields after it only for
        // Docker.
        devices: Vec::new(),
        is_new: false,
        uses_docker_dns: false,
        shares_network: false,
        network_aliases: NetworkAliases::default(),
        containers_dir: EngineContainersDir::Podman(storage),
    })
}

/// Finds the container in Podman's lists, or fails. The error speaks of both engines, because
/// Docker's files have been searched before.
fn require_container_in_storage_list(storage: &Path, id: &str) -> Result<ContainerStorageEntry> {
    find_container_storage_entry(storage, id)?.ok_or_else(|| {
        let id = escape_and_truncate(id);
        Error::not_found(format!("no engine has a configuration for container `{id}`"))
            .with_hint("netpipe's hook works with Docker and Podman")
    })
}

fn has_netpipe_annotations(state: &OciState) -> bool {
    state.annotations.keys().any(|name| is_netpipe_label(name))
}

/// Fails if the container has the CDI device that is named `label`, but no netpipe annotation that
/// says what to connect.
fn reject_label_device_without_annotations(
    state: &OciState,
    oci_config: &OciConfig,
    entry: &ContainerStorageEntry,
) -> Result<()> {
    let has_label_device = oci_config.hooks.create_runtime.iter().any(is_hook_of_label_cdi_device);
    if !has_label_device || has_netpipe_annotations(state) {
        return Ok(());
    }

    Err(Error::usage(format!(
        "`{}` has netpipe's device `label`, but no annotation says what to connect",
        escape_and_truncate(container_name(entry))
    ))
    .with_hint(
        "Podman does not pass labels to hooks: use `--annotation netpipe.attach=…` instead \
         of `--label netpipe.attach=…`",
    ))
}

/// Returns the container's annotations without its image's: an image's author must not decide which
/// links its containers get on this host.
fn read_annotations_not_set_by_image(
    state: &OciState,
    oci_config: &OciConfig,
    entry: &ContainerStorageEntry,
    storage: &Path,
) -> Result<BTreeMap<String, String>> {
    let mut annotations = state.annotations.clone();
    // A container started with `--rootfs` has no image.
    if has_netpipe_annotations(state) && !entry.image.is_empty() {
        let image_annotations = read_image_annotations(storage, oci_config, &entry.image)?;
        strip_image_labels(&mut annotations, |name, value| {
            image_annotations.get(name).is_some_and(|image_value| image_value == value)
        });
    }
    Ok(annotations)
}

/// Returns the storage roots that may have Podman's database: the root above `storage`, and the one
/// above the container's root file system. They differ with `--transient-store`.
fn list_candidate_storage_roots(storage: &Path, oci_config: &OciConfig) -> Vec<PathBuf> {
    let above_storage = storage.parent();
    // The root file system is `<ROOT>/overlay/<LAYER>/merged`, three levels below the root.
    let above_rootfs = oci_config.root.path.ancestors().nth(3);
    let mut roots =
        Vec::from_iter([above_storage, above_rootfs].into_iter().flatten().map(Path::to_owned));
    roots.dedup();
    roots
}

/// Returns whether `hook` comes from netpipe's CDI device named `label`, which is for containers
/// that specify their links in labels instead of naming a network.
fn is_hook_of_label_cdi_device(hook: &OciHook) -> bool {
    let is_netpipe = hook.args.first().is_some_and(|name| name == "netpipe");
    let names_network = parse_network_name_from_oci_hook(hook).is_some();
    // The hook that `netpipe-runc` adds has the same arguments, but also sets an environment.
    let is_from_netpipe_runc = !hook.env.is_empty();
    is_netpipe && !names_network && !is_from_netpipe_runc
}

/// Counts a process's network interfaces, except the loopback and the `excluded` names. Podman
/// creates its networks' interfaces before it runs hooks.
pub(super) fn count_interfaces_excluding(pid: u32, excluded: &[&str]) -> u32 {
    let text = netpipe_sys::procfile::read(format!("/proc/{pid}/net/dev")).unwrap_or_default();
    // In `/proc/<PID>/net/dev`, each interface has a line `<NAME>: <COUNTERS>`. The header lines
    // have no colon.
    let count = text
        .lines()
        .filter_map(|line| Some(line.split_once(':')?.0.trim()))
        .filter(|name| *name != "lo" && !excluded.contains(name))
        .count();
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Reads an image's annotations, which Podman adds to its containers' annotations. With
/// `--transient-store`, images are stored next to the root file systems rather than next to the
/// container lists.
fn read_image_annotations(
    storage: &Path,
    oci_config: &OciConfig,
    image: &str,
) -> Result<BTreeMap<String, String>> {
    // Derive the manifest's path below a root, such as `overlay-images/<IMAGE>/manifest`, from the
    // name `overlay-containers`.
    let storage_name = storage.file_name().and_then(|name| name.to_str());
    let images_dir_name = storage_name.map(|name| name.replace("-containers", "-images"));
    let manifest_below_root =
        Path::new(&images_dir_name.unwrap_or_default()).join(image).join("manifest");

    let roots = storage.parent().into_iter().chain(oci_config.mount_source_ancestors());
    let manifest_path =
        roots.map(|root| root.join(&manifest_below_root)).find(|path| path.exists());
    let manifest_path = manifest_path.ok_or_else(|| {
        Error::not_found(
            "its image is not in Podman's own store, so the image's annotations are not known",
        )
        .with_hint(
            "pull the image into that store, or pass `--device netpipe/net=NETWORK` without \
                 annotations",
        )
    })?;

    Ok(read_json::<ImageManifest>(&manifest_path)?.annotations)
}

/// Returns the container's resolv.conf, if it is the file that Podman generated.
pub(super) fn find_resolv_conf(id: &str, oci_config: &OciConfig) -> Option<PathBuf> {
    let generated_path = Path::new(id).join("userdata/resolv.conf");
    let mounted =
        oci_config.resolv_conf_mount_source_path().filter(|path| path.ends_with(generated_path));
    mounted.map(Path::to_owned)
}

/// Reads a container's OCI configuration. The file does not exist until the container has run once.
pub(super) fn read_oci_config(storage: &Path, id: &str) -> Result<OciConfig> {
    read_json(&storage.join(id).join("userdata/config.json"))
}

/// Returns whether `directory` is Podman's directory of containers rather than Docker's.
pub(super) fn is_storage_dir(directory: &Path) -> bool {
    CONTAINER_LIST_FILES.iter().any(|list| directory.join(list).exists())
}

/// Finds a Podman container by name or id. Returns `None` if there is no such container.
pub(super) fn find_container_in_storage(
    storage: &Path,
    name_or_id: &str,
) -> Result<Option<Container>> {
    let Some(entry) = find_container_storage_entry(storage, name_or_id)? else {
        return Ok(None);
    };
    // A container that has never run has no OCI configuration, and so no PID.
    let oci_config = read_oci_config(storage, &entry.id).ok();
    let pid = oci_config.and_then(|oci_config| read_container_pid(&entry.id, &oci_config));
    let no_process = 0;
    Ok(Some(Container::new(entry.id.clone(), container_name(&entry), pid.unwrap_or(no_process))))
}

fn find_container_storage_entry(
    storage: &Path,
    name_or_id: &str,
) -> Result<Option<ContainerStorageEntry>> {
    for list in CONTAINER_LIST_FILES {
        let path = storage.join(list);
        if !path.exists() {
            continue;
        }

        let entries: Vec<ContainerStorageEntry> = read_json(&path)?;
        let is_match = |entry: &ContainerStorageEntry| {
            entry.id == name_or_id || entry.names.iter().any(|name| name == name_or_id)
        };
        if let Some(entry) = entries.into_iter().find(is_match) {
            return Ok(Some(entry));
        }
    }
    Ok(None)
}

fn container_name(entry: &ContainerStorageEntry) -> &str {
    entry.names.first().unwrap_or(&entry.id)
}

/// Reads a container's PID from the file next to those that Podman mounts into the container, such
/// as /etc/hostname.
fn read_container_pid(id: &str, oci_config: &OciConfig) -> Option<i64> {
    let mut sources = oci_config.mounts.iter().map(|mount| mount.source.as_path());
    let hostname_suffix = Path::new(id).join("userdata/hostname");
    let hostname_file = sources.find(|path| path.ends_with(&hostname_suffix))?;
    let text = fs::read_to_string(hostname_file.with_file_name("pidfile")).ok()?;
    text.trim().parse().ok()
}
