//! A network of Podman's for each served one, under the same name.
//!
//! Podman has no daemon to ask, and reads its networks from files at each command
//! (containers/common, libnetwork/netavark/network.go). These files name no subnet: Podman would keep
//! its own networks out of it, and netpipe chooses the addresses anyway.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::files::{remove_if_exists, write_atomically};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_spec::{NetworkName, NetworkSpec};

/// The label of the networks that are kept here.
const NETWORK_LABEL: &str = "netpipe.network";

/// The name of the plugin, and so of the driver.
const DRIVER_NAME: &str = "netpipe";

const PODMAN_BINARY_PATHS: [&str; 3] = ["usr/bin/podman", "usr/local/bin/podman", "bin/podman"];

/// Podman's defaults (containers.conf(5)). netpipe puts its link into the first directory for plugins,
/// and the manual has people use the second.
const DEFAULT_NETWORK_CONFIG_DIR: &str = "/etc/containers/networks";
const DEFAULT_PLUGIN_DIRS: [&str; 4] = [
    "/usr/local/lib/netavark",
    "/usr/local/libexec/netavark",
    "/usr/libexec/netavark",
    "/usr/lib/netavark",
];

/// The words that `podman run --network` does not take for a file's network.
const RESERVED_NETWORK_NAMES: &str =
    "bridge container default host none ns pasta podman private slirp4netns";

/// The directories of a host's Podman.
pub struct PodmanNetworkDirs {
    networks: PathBuf,
    plugins: Vec<PathBuf>,
    is_installed: bool,
    /// Below another root, only the state directory leads the plugin to the settings.
    is_host: bool,
}

/// The files of root's settings, the last of which counts (containers-config(5) of Podman 6). Earlier versions
/// read a part of these.
fn list_containers_conf_files(root: &Path) -> Vec<PathBuf> {
    let places = ["usr/share", "etc", "root/.config"].map(|it| root.join(it).join("containers"));
    // Drop-in files are sorted by name, and one replaces that of the same name in an earlier directory.
    let mut drop_ins = BTreeMap::new();
    for place in &places {
        for directory in ["containers.conf.d", "containers.rootful.conf.d"] {
            let files = fs::read_dir(place.join(directory)).into_iter().flatten();
            drop_ins.extend(files.flatten().map(|one| (one.file_name(), one.path())));
        }
    }
    let is_conf = |path: &PathBuf| path.extension().is_some_and(|end| end == "conf");
    let main = places.iter().map(|place| place.join("containers.conf"));
    main.chain(drop_ins.into_values().filter(is_conf)).collect()
}

fn read_json_file(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap_or_default()).unwrap_or_default()
}

fn derive_network_id(name: &str) -> String {
    format!("{:x}", Sha256::digest(format!("{NETWORK_LABEL}={name}")))
}

/// Anybody can give a network the label, but Podman chooses the ids of its own at random.
fn is_network_generated_by_netpipe(network: &Value) -> bool {
    let name = network["name"].as_str();
    name.is_some_and(|name| network["id"] == derive_network_id(name))
}

/// Whether Podman takes a name (`NameRegex` in libnetwork/types).
fn is_valid_network_name(name: &NetworkName) -> bool {
    let name = name.as_str();
    let is_plain = |c: char| c.is_ascii_alphanumeric();
    name.starts_with(is_plain)
        && name.chars().all(|c| is_plain(c) || "_-.".contains(c))
        && RESERVED_NETWORK_NAMES.split(' ').all(|word| word != name)
}

impl PodmanNetworkDirs {
    /// The directories that netpipe's first network would create.
    pub(super) fn missing_directories(&self) -> Vec<PathBuf> {
        let all = self.plugins.iter().take(1).chain([&self.networks]);
        all.flat_map(|directory| {
            super::files::list_missing_parent_dirs(&directory.join(DRIVER_NAME))
        })
        .collect()
    }

    pub fn detect_under_root(root: &Path) -> Self {
        let below = |path: &str| root.join(path.trim_start_matches('/'));
        let mut podman = Self {
            networks: below(DEFAULT_NETWORK_CONFIG_DIR),
            plugins: DEFAULT_PLUGIN_DIRS.map(below).into(),
            is_installed: PODMAN_BINARY_PATHS.iter().any(|path| below(path).exists()),
            is_host: root == Path::new("/"),
        };
        for path in list_containers_conf_files(root) {
            let text = fs::read_to_string(path).unwrap_or_default();
            let file: toml_edit::DocumentMut = text.parse().unwrap_or_default();
            let get = |key: &str| file.get("network")?.get(key);
            let networks = get("network_config_dir").and_then(toml_edit::Item::as_str);
            if let Some(path) = networks.filter(|path| !path.is_empty()) {
                podman.networks = below(path);
            }
            if let Some(all) = get("netavark_plugin_dirs").and_then(toml_edit::Item::as_array) {
                let all = all.iter().filter_map(toml_edit::Value::as_str);
                podman.plugins = all.map(below).collect();
            }
        }
        podman
    }

    fn network_file_path(&self, name: &NetworkName) -> PathBuf {
        self.networks.join(format!("{name}.json"))
    }

    /// The files of the networks that have netpipe as their driver, with their contents.
    pub(super) fn read_netpipe_networks(&self) -> BTreeMap<PathBuf, Value> {
        self.read_networks(DRIVER_NAME)
    }

    /// The bridges of Podman's own networks.
    pub fn list_bridges(&self) -> Vec<String> {
        let networks = self.read_networks("bridge").into_values();
        // The bridge of such a network is the user's own.
        let managed = networks.filter(|it| it["options"]["mode"] != "unmanaged");
        managed
            .filter_map(|it| Some(it["network_interface"].as_str()?.to_owned()))
            .collect()
    }

    fn read_networks(&self, driver: &str) -> BTreeMap<PathBuf, Value> {
        let files = fs::read_dir(&self.networks).into_iter().flatten().flatten();
        let files = files.map(|file| file.path());
        let files = files.filter(|path| path.extension().is_some_and(|end| end == "json"));
        let read = files.map(|path| (read_json_file(&path), path));
        read.filter(|(network, _)| network["driver"] == driver)
            .map(|(network, path)| (path, network))
            .collect()
    }

    /// The files that the served networks need, whoever has them now.
    pub fn desired_network_files(&self, ctx: &Context) -> Result<BTreeMap<PathBuf, Value>> {
        if !self.is_installed {
            return Ok(BTreeMap::new());
        }
        let all = ctx.registry()?.network_records()?.into_iter();
        let served = all.filter(|(name, record)| {
            record.is_mirrored_to_engines() && is_valid_network_name(name)
        });
        Ok(served
            .map(|(name, record)| {
                (
                    self.network_file_path(&name),
                    self.build_network_json(ctx, &name, &record.spec),
                )
            })
            .collect())
    }

    fn build_network_json(&self, ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Value {
        let mut options = json!({ "network": name });
        if !self.is_host {
            options["state-dir"] = ctx.state_dir.display().to_string().into();
        }
        json!({
            "name": name,
            "id": derive_network_id(name.as_str()),
            "driver": DRIVER_NAME,
            "ipv6_enabled": spec.subnets.iter().any(ipnetwork::IpNetwork::is_ipv6),
            "internal": spec.internal,
            "dns_enabled": false,
            "labels": { NETWORK_LABEL: name },
            "options": options,
            "ipam_options": { "driver": DRIVER_NAME },
        })
    }

    /// The files to write, each with its contents, and those to remove.
    pub(super) fn plan_network_file_changes(
        &self,
        ctx: &Context,
    ) -> Result<Vec<(PathBuf, Option<Value>)>> {
        let mut kept = self.read_netpipe_networks();
        kept.retain(|_, network| is_network_generated_by_netpipe(network));
        let mut changes = Vec::new();
        for (path, wanted) in self.desired_network_files(ctx)? {
            let differs = match kept.remove(&path) {
                Some(now) => now != wanted,
                // Any other file of that name is someone else's.
                None => !path.exists(),
            };
            changes.extend(differs.then_some((path, Some(wanted))));
        }
        changes.extend(kept.into_keys().map(|path| (path, None)));
        Ok(changes)
    }

    /// Where netpipe makes the link by which netavark finds it.
    pub(super) fn plugin_symlink_path(&self) -> Option<PathBuf> {
        Some(self.plugins.first()?.join(DRIVER_NAME))
    }

    /// Brings the files up to date. `program` is netpipe's.
    pub(super) fn sync_network_files(&self, ctx: &Context, program: &Path) -> Result<()> {
        for (path, network) in self.plan_network_file_changes(ctx)? {
            let Some(network) = network else {
                remove_if_exists(&path)?;
                continue;
            };
            self.ensure_plugin_symlink(program)?;
            write_atomically(&path, format!("{network:#}\n"))?;
        }
        Ok(())
    }

    fn ensure_plugin_symlink(&self, program: &Path) -> Result<()> {
        let is_there = self.plugins.iter().any(|it| it.join(DRIVER_NAME).exists());
        let Some(link) = self.plugin_symlink_path().filter(|_| !is_there) else {
            return Ok(());
        };
        super::files::replace_symlink(&link, program).or_file_error("create", &link)
    }

    /// Says why Podman has no network for a served one.
    pub fn warn_if_not_mirrored(&self, ctx: &Context, name: &NetworkName) {
        let file = self.network_file_path(name);
        let why = if !self.is_installed {
            return;
        } else if !is_valid_network_name(name) {
            "Podman does not take that name for a network"
        } else if file.exists() && !is_network_generated_by_netpipe(&read_json_file(&file)) {
            "Podman has another network of that name, which stays as it is"
        } else {
            return;
        };
        ctx.warn(format!(
            "network `{name}`: {why}; give it a second name there: podman network create -d netpipe \
             -o network={name} NAME"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::{PodmanNetworkDirs, fs};

    #[test]
    fn each_further_file_of_settings_wins() {
        let root = tempfile::tempdir().unwrap();
        for (nth, file) in [
            "usr/share/containers/containers.conf",
            "etc/containers/containers.conf",
            "etc/containers/containers.conf.d/10.conf",
            "etc/containers/containers.rootful.conf.d/10.conf",
            "usr/share/containers/containers.rootful.conf.d/20.conf",
            "etc/containers/containers.conf.d/20.conf",
            "root/.config/containers/containers.conf.d/30.conf",
        ]
        .into_iter()
        .enumerate()
        {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("[network]\nnetwork_config_dir = '/{nth}'")).unwrap();
            let found = PodmanNetworkDirs::detect_under_root(root.path()).networks;
            assert_eq!(found, root.path().join(nth.to_string()), "{file}");
        }
    }
}
