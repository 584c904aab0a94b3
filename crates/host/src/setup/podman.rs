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

use super::files::{remove, replace};
use netpipe_base::{Context as _, Result};
use netpipe_context::Context;
use netpipe_spec::{NetworkName, NetworkSpec};

/// The label of the networks that are kept here.
const LABEL: &str = "netpipe.network";

/// The name of the plugin, and so of the driver.
const DRIVER: &str = "netpipe";

const PROGRAMS: [&str; 3] = ["usr/bin/podman", "usr/local/bin/podman", "bin/podman"];

/// Podman's defaults (containers.conf(5)). netpipe puts its link into the first directory for plugins,
/// and the manual has people use the second.
const NETWORKS: &str = "/etc/containers/networks";
const PLUGINS: [&str; 4] = [
    "/usr/local/lib/netavark",
    "/usr/local/libexec/netavark",
    "/usr/libexec/netavark",
    "/usr/lib/netavark",
];

/// The words that `podman run --network` does not take for a file's network.
const RESERVED: &str = "bridge container default host none ns pasta podman private slirp4netns";

/// The directories of a host's Podman.
pub struct Podman {
    networks: PathBuf,
    plugins: Vec<PathBuf>,
    is_installed: bool,
    /// Below another root, only the state directory leads the plugin to the settings.
    is_host: bool,
}

/// The files of root's settings, the last of which counts (containers-config(5) of Podman 6). Earlier versions
/// read a part of these.
fn settings(root: &Path) -> Vec<PathBuf> {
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

fn json_in(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap_or_default()).unwrap_or_default()
}

fn id_of(name: &str) -> String {
    format!("{:x}", Sha256::digest(format!("{LABEL}={name}")))
}

/// Anybody can give a network the label, but Podman chooses the ids of its own at random.
fn is_kept(network: &Value) -> bool {
    let name = network["name"].as_str();
    name.is_some_and(|name| network["id"] == id_of(name))
}

/// Whether Podman takes a name (`NameRegex` in libnetwork/types).
fn is_name(name: &NetworkName) -> bool {
    let (name, is_plain) = (name.as_str(), |c: char| c.is_ascii_alphanumeric());
    name.starts_with(is_plain)
        && name.chars().all(|c| is_plain(c) || "_-.".contains(c))
        && RESERVED.split(' ').all(|word| word != name)
}

impl Podman {
    /// The directories that netpipe's first network would create.
    pub(super) fn missing_directories(&self) -> Vec<PathBuf> {
        let all = self.plugins.iter().take(1).chain([&self.networks]);
        all.flat_map(|directory| super::files::missing_above(&directory.join(DRIVER)))
            .collect()
    }

    pub fn below(root: &Path) -> Self {
        let below = |path: &str| root.join(path.trim_start_matches('/'));
        let mut podman = Self {
            networks: below(NETWORKS),
            plugins: PLUGINS.map(below).into(),
            is_installed: PROGRAMS.iter().any(|path| below(path).exists()),
            is_host: root == Path::new("/"),
        };
        for path in settings(root) {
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

    fn file(&self, name: &NetworkName) -> PathBuf {
        self.networks.join(format!("{name}.json"))
    }

    /// The files of the networks that have netpipe as their driver, with their contents.
    pub(super) fn driven(&self) -> BTreeMap<PathBuf, Value> {
        self.read_networks(DRIVER)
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
        let read = files.map(|path| (json_in(&path), path));
        read.filter(|(network, _)| network["driver"] == driver)
            .map(|(network, path)| (path, network))
            .collect()
    }

    /// The files that the served networks need, whoever has them now.
    pub fn wanted(&self, ctx: &Context) -> Result<BTreeMap<PathBuf, Value>> {
        if !self.is_installed {
            return Ok(BTreeMap::new());
        }
        let all = ctx.registry()?.network_records()?.into_iter();
        let served = all.filter(|(name, record)| record.is_for_all_engines() && is_name(name));
        Ok(served
            .map(|(name, record)| (self.file(&name), self.network(ctx, &name, &record.spec)))
            .collect())
    }

    fn network(&self, ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Value {
        let mut options = json!({ "network": name });
        if !self.is_host {
            options["state-dir"] = ctx.state_dir.display().to_string().into();
        }
        json!({
            "name": name,
            "id": id_of(name.as_str()),
            "driver": DRIVER,
            "ipv6_enabled": spec.subnets.iter().any(ipnetwork::IpNetwork::is_ipv6),
            "internal": spec.internal,
            "dns_enabled": false,
            "labels": { LABEL: name },
            "options": options,
            "ipam_options": { "driver": DRIVER },
        })
    }

    /// The files to write, each with its contents, and those to remove.
    pub(super) fn changes(&self, ctx: &Context) -> Result<Vec<(PathBuf, Option<Value>)>> {
        let mut kept = self.driven();
        kept.retain(|_, network| is_kept(network));
        let mut changes = Vec::new();
        for (path, wanted) in self.wanted(ctx)? {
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
    pub(super) fn plugin(&self) -> Option<PathBuf> {
        Some(self.plugins.first()?.join(DRIVER))
    }

    /// Brings the files up to date. `program` is netpipe's.
    pub(super) fn renew(&self, ctx: &Context, program: &Path) -> Result<()> {
        for (path, network) in self.changes(ctx)? {
            let Some(network) = network else {
                remove(&path)?;
                continue;
            };
            self.link_plugin(program)?;
            replace(&path, format!("{network:#}\n"))?;
        }
        Ok(())
    }

    fn link_plugin(&self, program: &Path) -> Result<()> {
        let is_there = self.plugins.iter().any(|it| it.join(DRIVER).exists());
        let Some(link) = self.plugin().filter(|_| !is_there) else {
            return Ok(());
        };
        super::files::link(&link, program).or_cannot("create", &link)
    }

    /// Says why Podman has no network for a served one.
    pub fn warn_if_none(&self, ctx: &Context, name: &NetworkName) {
        let file = self.file(name);
        let why = if !self.is_installed {
            return;
        } else if !is_name(name) {
            "Podman does not take that name for a network"
        } else if file.exists() && !is_kept(&json_in(&file)) {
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
    use super::{Podman, fs};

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
            let found = Podman::below(root.path()).networks;
            assert_eq!(found, root.path().join(nth.to_string()), "{file}");
        }
    }
}
