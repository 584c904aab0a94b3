//! Gives Podman a network for each network that has a link. Start at `sync_network_files`.
//!
//! Podman reads its networks from files at each command, so netpipe writes one beside the user's, and
//! recognises it by its ID. It names no subnet, because Podman would keep its own networks out of
//! that subnet, and netpipe chooses the addresses anyway.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::files::{remove_if_exists, write_atomically};
use netpipe_base::{Result, ResultExt as _, command};
use netpipe_context::Context;
use netpipe_spec::{HexBytes32, NetworkName, NetworkSpec};

const NETWORK_LABEL: &str = "netpipe.network";

/// The name of netpipe's netavark plugin, which is also the networks' driver name.
const DRIVER_NAME: &str = "netpipe";

const PODMAN_BINARY_PATHS: [&str; 3] = ["usr/bin/podman", "usr/local/bin/podman", "bin/podman"];

/// Podman's default directory for network files (containers.conf(5)).
const DEFAULT_NETWORK_CONFIG_DIR: &str = "/etc/containers/networks";

/// Podman's default plugin directories. netpipe puts its symbolic link into the first directory;
/// netpipe's manual tells users to use the second.
const DEFAULT_PLUGIN_DIRS: [&str; 4] = [
    "/usr/local/lib/netavark",
    "/usr/local/libexec/netavark",
    "/usr/libexec/netavark",
    "/usr/lib/netavark",
];

/// The names that `podman run --network` treats as network modes, so that no network can have them.
const RESERVED_NETWORK_NAMES: &str =
    "bridge container default host none ns pasta podman private slirp4netns";

/// The directories in which a host's Podman looks for networks and netavark plugins.
pub struct PodmanNetworkDirs {
    networks: PathBuf,
    plugins: Vec<PathBuf>,
    is_installed: bool,
    /// Whether the directories are under this host's own root, `/`. Under another root, the plugin
    /// needs the state directory to find the settings.
    is_host: bool,
}

/// Lists the containers.conf files of rootful Podman. Later ones override earlier ones
/// (containers-config(5) of Podman 6). Earlier Podman versions read only some of them.
fn list_containers_conf_files(root: &Path) -> Vec<PathBuf> {
    let config_dirs =
        ["usr/share", "etc", "root/.config"].map(|prefix| root.join(prefix).join("containers"));

    // Drop-in files are sorted by name, and each replaces a file of the same name in an earlier
    // directory.
    let mut drop_ins = BTreeMap::new();
    for config_dir in &config_dirs {
        for directory in ["containers.conf.d", "containers.rootful.conf.d"] {
            let entries = fs::read_dir(config_dir.join(directory)).into_iter().flatten().flatten();
            for entry in entries {
                drop_ins.insert(entry.file_name(), entry.path());
            }
        }
    }

    let is_conf = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "conf");
    let main_files = config_dirs.iter().map(|config_dir| config_dir.join("containers.conf"));
    main_files.chain(drop_ins.into_values().filter(is_conf)).collect()
}

/// Reads a JSON file. Returns `null` if the file is missing or invalid.
fn read_json_file(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap_or_default()).unwrap_or_default()
}

/// A network without a tenant or NAT gets another ID, so that a release which would remove its file
/// takes it for the user's, and its containers keep starting.
fn derive_network_id(name: &str, is_managed: bool) -> String {
    let kind = if is_managed { "" } else { ".unmanaged" };
    HexBytes32::sha256(format!("{NETWORK_LABEL}{kind}={name}").as_bytes()).to_string()
}

/// Returns whether netpipe generated a network's file, judged by its ID. Anyone can give a network
/// netpipe's label, but Podman's own IDs are random.
fn is_network_generated_by_netpipe(network: &Value) -> bool {
    let name = network["name"].as_str();
    let has_id =
        |is_managed| name.is_some_and(|name| network["id"] == derive_network_id(name, is_managed));
    has_id(true) || has_id(false)
}

/// Returns whether Podman accepts a network name (`NameRegex` in libnetwork/types).
fn is_valid_network_name(name: &NetworkName) -> bool {
    let name = name.as_str();
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    name.starts_with(is_alphanumeric)
        && name.chars().all(|c| is_alphanumeric(c) || "_-.".contains(c))
        && RESERVED_NETWORK_NAMES.split(' ').all(|reserved| reserved != name)
}

impl PodmanNetworkDirs {
    /// Lists the directories that would be created when netpipe writes its first Podman network
    /// file.
    pub(super) fn missing_directories(&self) -> Vec<PathBuf> {
        let directories = self.plugins.iter().take(1).chain([&self.networks]);
        directories
            .flat_map(|directory| {
                super::files::list_missing_parent_dirs(&directory.join(DRIVER_NAME))
            })
            .collect()
    }

    /// Finds the directories under `root`: the defaults, unless Podman's containers.conf files
    /// override them.
    pub fn detect_under_root(root: &Path) -> Self {
        let under_root = |path: &str| root.join(path.trim_start_matches('/'));
        let mut podman = Self {
            networks: under_root(DEFAULT_NETWORK_CONFIG_DIR),
            plugins: DEFAULT_PLUGIN_DIRS.map(under_root).into(),
            is_installed: PODMAN_BINARY_PATHS.iter().any(|path| under_root(path).exists()),
            is_host: root == Path::new("/"),
        };

        for path in list_containers_conf_files(root) {
            let text = fs::read_to_string(path).unwrap_or_default();
            let file: toml_edit::DocumentMut = text.parse().unwrap_or_default();
            let network_setting = |key: &str| file.get("network")?.get(key);
            let networks_dir =
                network_setting("network_config_dir").and_then(toml_edit::Item::as_str);
            if let Some(path) = networks_dir.filter(|path| !path.is_empty()) {
                podman.networks = under_root(path);
            }
            if let Some(plugin_dirs) =
                network_setting("netavark_plugin_dirs").and_then(toml_edit::Item::as_array)
            {
                podman.plugins = plugin_dirs
                    .iter()
                    .filter_map(toml_edit::Value::as_str)
                    .map(under_root)
                    .collect();
            }
        }
        podman
    }

    fn network_file_path(&self, name: &NetworkName) -> PathBuf {
        self.networks.join(format!("{name}.json"))
    }

    /// Reads the files of the networks whose driver is netpipe, by path.
    pub(super) fn read_netpipe_networks(&self) -> BTreeMap<PathBuf, Value> {
        self.read_networks(DRIVER_NAME)
    }

    /// Lists the bridges of Podman's own networks.
    pub fn list_bridges(&self) -> Vec<String> {
        // Skip networks in `unmanaged` mode, because their bridge belongs to the user.
        self.read_networks("bridge")
            .into_values()
            .filter(|network| network["options"]["mode"] != "unmanaged")
            .filter_map(|network| Some(network["network_interface"].as_str()?.to_owned()))
            .collect()
    }

    /// Lists the bridges that netpipe's plugin creates for Podman's networks, with the host as
    /// their gateway.
    pub fn list_bridges_created_by_netpipe(&self) -> Vec<String> {
        self.read_netpipe_networks()
            .into_values()
            .filter(|network| network["ipam_options"]["bridge_addresses"].is_string())
            .filter_map(|network| Some(network["options"]["bridge"].as_str()?.to_owned()))
            .collect()
    }

    fn read_networks(&self, driver: &str) -> BTreeMap<PathBuf, Value> {
        let mut networks = BTreeMap::new();
        for entry in fs::read_dir(&self.networks).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let network = read_json_file(&path);
            if network["driver"] == driver {
                networks.insert(path, network);
            }
        }
        networks
    }

    /// Returns the path and contents of the Podman network file for each netpipe network that
    /// Podman should see. A file is listed even if another network's file is at its path. Empty if
    /// Podman is not installed.
    pub fn desired_network_files(&self, ctx: &Context) -> Result<BTreeMap<PathBuf, Value>> {
        if !self.is_installed {
            return Ok(BTreeMap::new());
        }

        let mut files = BTreeMap::new();
        for (name, record) in ctx.registry()?.network_records()? {
            if record.should_mirror_to_docker_and_podman() && is_valid_network_name(&name) {
                let network = self.build_network_json(ctx, &name, &record.spec);
                files.insert(self.network_file_path(&name), network);
            }
        }
        Ok(files)
    }

    fn build_network_json(&self, ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Value {
        let mut options = json!({ "network": name });
        if !self.is_host {
            options["state-dir"] = ctx.state_dir.display().to_string().into();
        }
        json!({
            "name": name,
            "id": derive_network_id(name.as_str(), spec.is_managed()),
            "driver": DRIVER_NAME,
            "ipv6_enabled": spec.subnets.iter().any(ipnetwork::IpNetwork::is_ipv6),
            "internal": spec.internal,
            "dns_enabled": false,
            "labels": { NETWORK_LABEL: name },
            "options": options,
            "ipam_options": { "driver": DRIVER_NAME },
        })
    }

    /// Lists the network files to write, each with its contents, and the files to remove, with
    /// `None`.
    pub(super) fn plan_network_file_changes(
        &self,
        ctx: &Context,
    ) -> Result<Vec<(PathBuf, Option<Value>)>> {
        let mut generated = self.read_netpipe_networks();
        generated.retain(|_, network| is_network_generated_by_netpipe(network));

        let mut changes = Vec::new();
        for (path, desired) in self.desired_network_files(ctx)? {
            let needs_write = match generated.remove(&path) {
                Some(current) => current != desired,
                // An existing file that netpipe did not generate belongs to someone else, and is
                // not overwritten.
                None => !path.exists(),
            };
            if needs_write {
                changes.push((path, Some(desired)));
            }
        }

        // The generated files that are left over belong to networks that Podman should no longer
        // see.
        changes.extend(generated.into_keys().map(|path| (path, None)));
        Ok(changes)
    }

    /// Returns the path of the symbolic link through which netavark finds netpipe's plugin.
    pub(super) fn plugin_symlink_path(&self) -> Option<PathBuf> {
        Some(self.plugins.first()?.join(DRIVER_NAME))
    }

    /// Updates Podman's network files. `program` is the path of netpipe, for the plugin's symbolic
    /// link.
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

    /// Links `program` into Podman's first plugin directory, unless one of those directories
    /// already has the plugin.
    fn ensure_plugin_symlink(&self, program: &Path) -> Result<()> {
        let is_installed =
            self.plugins.iter().any(|directory| directory.join(DRIVER_NAME).exists());
        if is_installed {
            return Ok(());
        }
        let Some(link) = self.plugin_symlink_path() else {
            return Ok(());
        };
        super::files::replace_symlink(&link, program).or_file_error("create", &link)
    }

    /// Warns if the netpipe network `name` cannot be made available as a Podman network, and says
    /// why.
    pub fn warn_if_network_unavailable_in_podman(&self, ctx: &Context, name: &NetworkName) {
        if !self.is_installed {
            return;
        }

        let file = self.network_file_path(name);
        let reason = if !is_valid_network_name(name) {
            "Podman does not accept that name for a network"
        } else if file.exists() && !is_network_generated_by_netpipe(&read_json_file(&file)) {
            "Podman has a different network with that name, which was not changed"
        } else {
            return;
        };
        ctx.warn(format!(
            "network `{name}`: {reason}; give it a second name there: {}",
            command!("podman network create -d netpipe -o", format!("network={name}"), "NAME")
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::{PodmanNetworkDirs, fs};

    #[test]
    fn each_further_file_of_settings_wins() {
        let root = tempfile::tempdir().unwrap();
        for (index, file) in [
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
            fs::write(path, format!("[network]\nnetwork_config_dir = '/{index}'")).unwrap();
            let networks_dir = PodmanNetworkDirs::detect_under_root(root.path()).networks;
            assert_eq!(networks_dir, root.path().join(index.to_string()), "{file}");
        }
    }
}
