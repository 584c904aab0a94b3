//! Docker's description of its containers: a directory each, with `config.v2.json`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::naming::Naming;
use super::{Bundle, Siblings, Starting, State, dockers_resolv_conf, is_id, read_json};
use crate::connected::{NetworkSettings, dns_servers};
use crate::container::Container;
use crate::health::Check;
use crate::labels::EngineLabels;
use netpipe_base::{Context, Error, Result};
use netpipe_spec::labels::{depends_on_image, is_netpipes, set_aside};

const FILE: &str = "config.v2.json";

/// netpipe's copy of the image's labels that matter to it. It is in the container's directory, so Docker removes
/// it with the container.
const OF_IMAGE: &str = "netpipe-image-labels.json";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Described {
    /// `sha256:HEX`
    #[serde(default)]
    image: String,
    /// In containerd's store of images.
    #[serde(default)]
    image_manifest: Option<Digest>,
    #[serde(default)]
    has_been_started_before: bool,
    #[serde(rename = "ID")]
    id: String,
    name: String,
    config: Config,
    #[serde(default)]
    network_settings: NetworkSettings,
}

/// The part of the same file on which no access list depends.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Summary {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    #[serde(default)]
    state: Process,
    #[serde(default)]
    config: LegacyMac,
    #[serde(default)]
    network_settings: NetworkSettings,
}

/// Where Docker before 25 has the value of `--mac-address`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct LegacyMac {
    mac_address: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Process {
    running: bool,
    pid: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    hostname: Option<String>,
    /// Docker writes this field even if it is empty. A file without it is refused, and never read as "no labels".
    #[serde(deserialize_with = "Option::deserialize")]
    labels: Option<BTreeMap<String, String>>,
    healthcheck: Option<Check>,
}

/// The options of a container, in `hostconfig.json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Options {
    dns: Option<Vec<String>>,
    volumes_from: Option<Vec<String>>,
    annotations: Option<BTreeMap<String, String>>,
}

fn read_options(directory: &Path) -> Options {
    read_json(&directory.join("hostconfig.json")).unwrap_or_default()
}

/// The directory of a container. Docker has its root file system and the files that it mounts into
/// it, such as /etc/hostname, below the same data root.
pub(super) fn directory(id: &str, bundle: &Bundle) -> Option<PathBuf> {
    let above = bundle.directories();
    let mut all = above.flat_map(|path| [path.join("containers").join(id), path.join(id)]);
    all.find(|directory| directory.join(FILE).exists())
}

/// Whether a container has a label for netpipe, its own or its image's. A file of unknown format is searched as text.
pub(super) fn has_netpipe_label(directory: &Path) -> bool {
    let file = directory.join(FILE);
    match read_json::<Described>(&file) {
        Ok(described) => {
            let labels = described.config.labels.unwrap_or_default();
            labels.keys().any(|name| is_netpipes(name))
        }
        Err(_) => fs::read_to_string(file).is_ok_and(|text| text.contains("\"netpipe.")),
    }
}

/// Gives the container of a `pre_start` hook the labels of its service. `read_labels` returns those of a container
/// in a directory.
fn inherit_from_service(
    labels: &mut EngineLabels,
    directory: &Path,
    read_labels: impl FnOnce(&Path) -> Result<BTreeMap<String, String>>,
) -> Result<()> {
    let sources = read_options(directory).volumes_from.unwrap_or_default();
    let Some(id) = labels.find_hooked_container(&sources)? else {
        return Ok(());
    };
    let service = directory.with_file_name(id);
    // A container that was started with `--volumes-from` may outlive that container.
    if service.exists() {
        let annotations = read_options(&service).annotations.unwrap_or_default();
        labels.inherit_from_service(&EngineLabels::of_own(read_labels(&service)?, annotations));
    }
    Ok(())
}

/// The labels of the containers that a Docker before 28 may be connecting: it has just written their /etc/hosts
/// (`setupResolutionFiles` in moby's libnetwork), and they have no process yet.
pub fn about_to_start(data_root: &Path) -> Vec<Result<EngineLabels>> {
    const LATELY: std::time::Duration = std::time::Duration::from_secs(5);
    let all = fs::read_dir(data_root.join("containers"))
        .into_iter()
        .flatten()
        .flatten();
    let starting = all.filter_map(|entry| {
        let written = |name| fs::metadata(entry.path().join(name)).ok()?.modified().ok();
        // Docker writes its file again when the container has started, and when it has ended.
        let hosts = written("hosts").filter(|it| it.elapsed().is_ok_and(|age| age < LATELY))?;
        written(FILE).filter(|it| *it <= hosts)?;
        let is_running =
            read_json::<Summary>(&entry.path().join(FILE)).is_ok_and(|it| it.state.pid != 0);
        (!is_running).then(|| read_merged_labels(&entry.path()))
    });
    starting.collect()
}

/// The labels of the container in a directory, with those of its image.
fn read_merged_labels(directory: &Path) -> Result<EngineLabels> {
    let read_labels = |directory: &Path| {
        let described: Described = read_json(&directory.join(FILE))?;
        Ok(described.config.labels.unwrap_or_default())
    };
    let mut labels = EngineLabels::of_own(read_labels(directory)?, BTreeMap::new());
    inherit_from_service(&mut labels, directory, read_labels)?;
    Ok(labels)
}

/// An image, as far as it matters here.
#[derive(Default, Deserialize)]
struct Image {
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
struct Digest {
    digest: String,
}

/// The manifest of an image: where its settings are.
#[derive(Deserialize)]
struct Manifest {
    config: Digest,
}

/// The labels that an image brings, which Docker adds to those of its containers. They are copied at the
/// container's first start, because the image may be removed later: in containerd's store, a rebuild does that.
fn of_image(described: &Described, all: &Path, bundle: &Path) -> Result<BTreeMap<String, String>> {
    let copy = all.join(&described.id).join(OF_IMAGE);
    if let Ok(labels) = read_json(&copy) {
        return Ok(labels);
    }
    let image: Image = match &described.image_manifest {
        Some(manifest) => in_containerd(bundle, &manifest.digest)?,
        None => read_json(&in_docker(all, &described.image)?)?,
    };
    let mut labels = image.config.labels.unwrap_or_default();
    labels.retain(|name, _| depends_on_image(name));
    // A missing or partial copy is written again at the next start.
    if let Ok(text) = serde_json::to_vec(&labels) {
        let _ = fs::write(copy, text);
    }
    Ok(labels)
}

/// The file of an image in Docker's own store, one directory for each storage driver.
fn in_docker(all: &Path, image: &str) -> Result<PathBuf> {
    let stores = fs::read_dir(all.with_file_name("image"));
    let stores = stores.into_iter().flatten().flatten();
    let hex = hex(image)?;
    let mut files = stores.map(|store| store.path().join("imagedb/content/sha256").join(hex));
    let found = files.find(|file| file.exists());
    found.ok_or_else(|| Error::not_found("its image is not there any more"))
}

/// An image in containerd's store, whose directory is found by the bundle's link into it.
fn in_containerd(bundle: &Path, manifest: &str) -> Result<Image> {
    let cannot = || "cannot find containerd's images".to_owned();
    let work = fs::read_link(bundle.join("work")).or_failed(cannot)?;
    let is_own = |path: &&Path| path.join(CONTENT).is_dir();
    let root = work
        .ancestors()
        .find(is_own)
        .ok_or_else(|| Error::not_found(cannot()))?;
    let blob = |digest: &str| Ok::<_, Error>(root.join(CONTENT).join(hex(digest)?));
    let manifest: Manifest = read_json(&blob(manifest)?)?;
    read_json(&blob(&manifest.config.digest)?)
}

const CONTENT: &str = "io.containerd.content.v1.content/blobs/sha256";

fn hex(digest: &str) -> Result<&str> {
    let hex = digest.strip_prefix("sha256:").filter(|hex| is_id(hex));
    hex.ok_or_else(|| Error::failed("its image has an unknown name"))
}

/// A container's labels without those of its image.
fn separate_labels(
    described: &Described,
    all: &Path,
    bundle: &Path,
) -> Result<BTreeMap<String, String>> {
    let mut labels = described.config.labels.clone().unwrap_or_default();
    if labels.keys().any(|name| depends_on_image(name)) {
        match of_image(described, all, bundle) {
            Ok(of_image) => set_aside(&mut labels, |name, value| {
                of_image.get(name).is_some_and(|it| it == value)
            }),
            Err(_) if !labels.keys().any(|name| is_netpipes(name)) => {
                labels.retain(|name, _| !depends_on_image(name));
            }
            Err(error) => {
                return Err(error
                    .while_doing(
                        "cannot distinguish the container's labels from those of its image",
                    )
                    .hint(
                        "create the container again, or use `--annotation` instead of the labels",
                    ));
            }
        }
    }
    Ok(labels)
}

pub(super) fn starting(state: &State, bundle: &Bundle, directory: &Path) -> Result<Starting> {
    let described: Described = read_json(&directory.join(FILE))?;
    let all = directory.parent().unwrap_or(directory);
    let labels = separate_labels(&described, all, &state.bundle)?;
    // Annotations come from `docker run --annotation` alone; Docker takes none from images.
    let mut labels = EngineLabels::of_own(labels, state.annotations.clone());
    inherit_from_service(&mut labels, directory, |service| {
        separate_labels(&read_json(&service.join(FILE))?, all, &state.bundle)
    })?;

    let own = dockers_resolv_conf(all, &state.id);
    Ok(Starting {
        container: Container {
            hostname: described.config.hostname,
            labels,
            check: described.config.healthcheck.and_then(|it| it.at_start()),
            networks: described.network_settings.count(),
            dns: dns_servers(read_options(directory).dns),
            resolv_conf: (bundle.resolv_conf() == Some(own.as_path())).then_some(own),
            ..Container::new(described.id, &described.name, state.pid.into())
        },
        devices: Vec::new(),
        is_new: !described.has_been_started_before,
        gets_dockers_server: described.network_settings.has_users(),
        shares_network: bundle.joins_network(),
        naming: Naming {
            networks: described.network_settings.networks.unwrap_or_default(),
        },
        siblings: Siblings::Docker(all.to_owned()),
    })
}

/// The container of that name or id; none if Docker has none. Those that are being removed have no
/// description any more.
pub(super) fn find(all: &Path, name: &str) -> Result<Option<Container>> {
    if is_id(name) {
        let file = all.join(name).join(FILE);
        return file.exists().then(|| described(&file)).transpose();
    }
    let directories = fs::read_dir(all).or_cannot("look into", all)?.flatten();
    let files = directories.map(|entry| entry.path().join(FILE));
    let mut containers = files.filter_map(|file| described(&file).ok());
    Ok(containers.find(|container| container.name == name))
}

fn described(file: &Path) -> Result<Container> {
    let summary: Summary = read_json(file)?;
    let Process { running, pid } = summary.state;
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
    use super::{Described, Summary};

    const DOCUMENT: &str = r#"{"ID":"ab","Name":"/web","Config":{"Labels":null}}"#;

    #[test]
    fn a_file_without_the_field_for_labels_is_refused() {
        assert!(serde_json::from_str::<Described>(DOCUMENT).is_ok());
        for field in ["Config", "Labels"] {
            let text = DOCUMENT.replace(field, "Renamed");
            assert!(serde_json::from_str::<Described>(&text).is_err(), "{field}");
            assert!(serde_json::from_str::<Summary>(&text).is_ok(), "{field}");
        }
    }
}
