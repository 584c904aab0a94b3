//! Podman's description of its containers: lists that all of them are in, and a directory each.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::network_aliases::NetworkAliases;
use super::{
    EngineContainersDir, OciConfig, OciHook, OciState, StartingContainer, network_in_hook_args,
    read_json,
};
use crate::container::Container;
use crate::labels::EngineLabels;
use crate::podman_database;
use netpipe_base::{Error, Result};
use netpipe_spec::escape_and_truncate;
use netpipe_spec::labels::{is_netpipe_label, strip_image_labels};

/// The lists: of containers that stay, and of those that go with the boot.
const CONTAINER_LIST_FILES: [&str; 2] = ["containers.json", "volatile-containers.json"];

#[derive(Deserialize)]
struct ContainerStorageEntry {
    id: String,
    #[serde(default)]
    names: Vec<String>,
    #[serde(default)]
    image: String,
}

/// An image, as far as it matters here.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ImageManifest {
    annotations: BTreeMap<String, String>,
}

pub(super) fn read_starting_container(
    state: &OciState,
    bundle: &OciConfig,
) -> Result<StartingContainer> {
    // DIRECTORY/overlay-containers/ID/userdata
    let storage = state.bundle.ancestors().nth(2);
    let storage = storage.unwrap_or(&state.bundle).to_owned();
    let Some(listed) = find_container_storage_entry(&storage, &state.id)? else {
        let id = escape_and_truncate(&state.id);
        return Err(
            Error::not_found(format!("no engine describes the container `{id}`"))
                .with_hint("netpipe's hook works with Docker and Podman"),
        );
    };
    let mut labels = state.annotations.clone();
    let asks = labels.keys().any(|name| is_netpipe_label(name));
    if !asks
        && bundle
            .hooks
            .create_runtime
            .iter()
            .any(is_hook_of_label_cdi_device)
    {
        return Err(Error::usage(format!(
            "`{}` has netpipe's device `label`, but no annotation says what to connect",
            escape_and_truncate(container_name(&listed))
        ))
        .with_hint(
            "Podman keeps its labels to itself: write `--annotation netpipe.attach=…` instead of \
             `--label netpipe.attach=…`",
        ));
    }
    // A container of `--rootfs` has no image.
    if asks && !listed.image.is_empty() {
        // The builder of an image does not decide which links its containers get on this host.
        let of_image = read_image_annotations(&storage, bundle, &listed.image)?;
        strip_image_labels(&mut labels, |name, value| {
            of_image.get(name).is_some_and(|it| it == value)
        });
    }
    // Podman gives a hook no labels, and a list or a service among them must not be lost.
    let roots = storage
        .parent()
        .into_iter()
        .chain(bundle.root.path.ancestors().nth(3));
    let mut roots = Vec::from_iter(roots.map(Path::to_owned));
    roots.dedup();
    let found = podman_database::read_container_labels_and_dns(roots, &listed.id, &|_| ())?;
    Ok(StartingContainer {
        container: Container {
            labels: EngineLabels::from_container_labels(BTreeMap::clone(&found.labels), labels),
            resolv_conf: find_resolv_conf(&listed.id, bundle),
            labels_unknown: found.labels_unknown,
            check: found.check,
            hostname: bundle.hostname.clone(),
            networks: count_interfaces_excluding(state.pid, &[]),
            ..Container::new(listed.id.clone(), container_name(&listed), state.pid.into())
        },
        devices: Vec::new(),
        is_new: false,
        gets_dockers_server: false,
        shares_network: false,
        naming: NetworkAliases::default(),
        siblings: EngineContainersDir::Podman(storage),
    })
}

/// Whether a hook is that of the device for containers that say what they want. The one that
/// `netpipe-runc` adds has the same words, and an environment.
fn is_hook_of_label_cdi_device(hook: &OciHook) -> bool {
    let own = hook.args.first().is_some_and(|name| name == "netpipe");
    own && hook.env.is_empty() && network_in_hook_args(hook).is_none()
}

/// How many interfaces a process has beside its loopback and the `known` ones: those of Podman's networks are
/// there before the hooks run.
pub(super) fn count_interfaces_excluding(pid: u32, known: &[&str]) -> u32 {
    let text = netpipe_sys::procfile::read(format!("/proc/{pid}/net/dev")).unwrap_or_default();
    let names = text
        .lines()
        .filter_map(|line| Some(line.split_once(':')?.0.trim()));
    let others = names.filter(|name| *name != "lo" && !known.contains(name));
    u32::try_from(others.count()).unwrap_or(u32::MAX)
}

/// The annotations that an image brings, which Podman adds to those of its containers. With
/// `--transient-store`, the images are beside the root file systems, and not beside the lists.
fn read_image_annotations(
    storage: &Path,
    bundle: &OciConfig,
    image: &str,
) -> Result<BTreeMap<String, String>> {
    let directory = storage.file_name().and_then(|name| name.to_str());
    let images = directory.map(|name| name.replace("-containers", "-images"));
    let file = Path::new(&images.unwrap_or_default())
        .join(image)
        .join("manifest");
    let stores = storage
        .parent()
        .into_iter()
        .chain(bundle.mount_source_ancestors());
    let found = stores
        .map(|store| store.join(&file))
        .find(|file| file.exists());
    let found = found.ok_or_else(|| {
        Error::not_found("its image is not in Podman's own store, so the image's annotations are not known")
            .with_hint("pull the image into that store, or pass `--device netpipe/net=NETWORK` without annotations")
    })?;
    Ok(read_json::<ImageManifest>(&found)?.annotations)
}

/// The resolv.conf of a container, if it is the one that Podman has made for it.
pub(super) fn find_resolv_conf(id: &str, bundle: &OciConfig) -> Option<PathBuf> {
    let own = Path::new(id).join("userdata/resolv.conf");
    let mounted = bundle
        .resolv_conf_source()
        .filter(|path| path.ends_with(own));
    mounted.map(Path::to_owned)
}

/// One that has never run has none yet.
pub(super) fn read_oci_config(storage: &Path, id: &str) -> Result<OciConfig> {
    read_json(&storage.join(id).join("userdata/config.json"))
}

pub(super) fn is_storage_dir(directory: &Path) -> bool {
    CONTAINER_LIST_FILES
        .iter()
        .any(|list| directory.join(list).exists())
}

/// The container of that name or id; none if Podman has none.
pub(super) fn find_container_in_storage(storage: &Path, wanted: &str) -> Result<Option<Container>> {
    let Some(found) = find_container_storage_entry(storage, wanted)? else {
        return Ok(None);
    };
    let pid = read_oci_config(storage, &found.id)
        .map_or(0, |bundle| read_container_pid(&found.id, &bundle));
    Ok(Some(Container::new(
        found.id.clone(),
        container_name(&found),
        pid,
    )))
}

fn find_container_storage_entry(
    storage: &Path,
    wanted: &str,
) -> Result<Option<ContainerStorageEntry>> {
    for list in CONTAINER_LIST_FILES {
        let path = storage.join(list);
        if !path.exists() {
            continue;
        }
        let all: Vec<ContainerStorageEntry> = read_json(&path)?;
        let is_it = |one: &ContainerStorageEntry| {
            one.id == wanted || one.names.iter().any(|own| own == wanted)
        };
        if let Some(one) = all.into_iter().find(is_it) {
            return Ok(Some(one));
        }
    }
    Ok(None)
}

fn container_name(listed: &ContainerStorageEntry) -> &str {
    listed.names.first().unwrap_or(&listed.id)
}

/// The process of a container, if it runs: its id is beside the files that Podman mounts into the
/// container, such as /etc/hostname.
fn read_container_pid(id: &str, bundle: &OciConfig) -> i64 {
    let mut sources = bundle.mounts.iter().map(|mount| mount.source.as_path());
    let own = Path::new(id).join("userdata/hostname");
    let hostname = sources.find(|path| path.ends_with(&own));
    let file = hostname.map(|path| path.with_file_name("pidfile"));
    let text = file.and_then(|file| fs::read_to_string(file).ok());
    text.and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}
