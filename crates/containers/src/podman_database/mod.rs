//! Reads a starting container's labels and `--dns` values from Podman's database, because Podman
//! passes neither to a network plugin, and keeps the container locked until that has responded.
//!
//! If the container is not found, but the database mentions an access list or service label, the
//! start fails, so that the container does not run unprotected.

mod config;
mod sqlite;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::container::Container;
use crate::health::OnDiskHealthcheckConfig;
use crate::labels::EngineLabels;
use crate::runc_init::is_full_container_id;
use crate::starting::OciMount;
use config::{PodmanContainerConfig, PodmanLabels, parse_own_and_netns_sharer_configs};
use netpipe_base::{Error, Result, file};
use netpipe_spec::escape_and_truncate;
use netpipe_spec::labels::{
    ATTACH_LABEL, AttachEntryPointKind, DISCOVERY_LABEL, IN_LABEL, OUT_LABEL, SERVICE_LABEL,
    is_access_list_label, is_label_distrusted_if_set_by_image, is_marked_as_image_label,
    is_netpipe_label, remove_unsupported_labels_with_warning, strip_image_labels,
};
use netpipe_sys::{procfile, syslog};

const SQLITE_FILE: &str = "db.sql";

/// The possible database paths below Podman's storage directory. Podman before 4.8 used the last
/// path, a BoltDB file.
const DATABASE_FILES: [&str; 3] = [SQLITE_FILE, "libpod/db.sql", "libpod/bolt_state.db"];

/// The maximum number of bytes read from a database, which is enough for several thousand
/// containers.
const MAX_DATABASE_BYTES: u64 = 128 << 20;

const USE_NETWORK_OPTIONS_HINT: &str =
    "pass the lists as options instead: --network NETWORK:in=LIST,out=LIST";

#[derive(Default)]
struct ContainerSearch {
    config: Option<PodmanContainerConfig>,
    /// The containers that share the searched container's network namespace, such as the members of
    /// its pod.
    netns_sharers: Vec<PodmanContainerConfig>,
    has_read_a_file: bool,
    /// Whether the container's id appears in any database, even in an unknown format.
    is_mentioned: bool,
    /// Whether the name of an access list or service label appears anywhere in the databases.
    has_labels: bool,
    /// Whether the container is a `podman build` step, which has an id of a different form, has no
    /// labels, and is not in any database.
    is_build_step: bool,
    /// The candidate Podman storage directories.
    roots: Vec<PathBuf>,
}

fn ignore_warning(_message: &str) {}

/// Returns the container for which Podman has invoked this process as a plugin, or `None` if the
/// caller is not Podman. A caller with a different executable name counts as Podman if `id` appears
/// in Podman's database.
pub fn find_container_if_podman_calls(id: &str, warn: &dyn Fn(&str)) -> Option<Result<Container>> {
    let parent = std::os::unix::process::parent_id();
    // Check the grandparent too, because Podman runs its plugins through netavark.
    let callers = Vec::from_iter(std::iter::once(parent).chain(find_parent_pid(parent)));
    let roots = match callers.iter().copied().find(|pid| is_podman_executable(*pid)) {
        Some(podman) => find_storage_roots(podman),
        // No caller is named like Podman, but the executable may have been renamed. Let the
        // database decide.
        None => find_storage_roots_having_container(id, &callers)?,
    };
    Some(read_container_labels_and_dns(roots, id, warn))
}

fn is_podman_executable(pid: u32) -> bool {
    let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let name = program.file_name().and_then(|name| name.to_str());
    // Match a substring, because Nix names the executable `.podman-wrapped`.
    name.is_some_and(|name| name.contains("podman"))
}

/// Returns the storage directories that `callers` would have if they were Podman, provided that a
/// database there has the container `id`.
fn find_storage_roots_having_container(id: &str, callers: &[u32]) -> Option<Vec<PathBuf>> {
    if !is_full_container_id(id) {
        return None;
    }
    let mut roots = Vec::from_iter(callers.iter().copied().flat_map(find_storage_roots));
    roots.dedup();
    let mut search = ContainerSearch { roots, ..ContainerSearch::default() };
    search.search_all_databases(id);
    search.is_mentioned.then_some(search.roots)
}

/// Reads the container with this id from the first Podman storage directory in `roots` that has it.
/// If it is not found, returns a placeholder, or fails if that might lose an access list.
pub(super) fn read_container_labels_and_dns(
    roots: Vec<PathBuf>,
    id: &str,
    warn: &dyn Fn(&str),
) -> Result<Container> {
    let search = ContainerSearch::search_with_retries(roots, id);
    // Also warn in syslog, because Podman shows a plugin's or hook's output only if it fails.
    let warn_about_container = |message: &str| {
        let name = search.config.as_ref().map_or(id, |config| &config.name);
        let text = format!("container {}: {message}", escape_and_truncate(name));
        syslog::send_warning(&text);
        warn(&text);
    };

    if !search.has_found_database() {
        warn_about_container(&format!(
            "cannot find Podman's database, so labels such as {IN_LABEL} have no effect; \
             {USE_NETWORK_OPTIONS_HINT}, or as annotations with a device"
        ));
    }

    let Some(config) = &search.config else {
        if search.may_have_unread_netpipe_labels() {
            let error = Error::failed("cannot read the container's labels in Podman's database");
            return Err(error.with_hint(
                "try again; if this persists, netpipe does not know this version of Podman",
            ));
        }
        return Ok(Container::placeholder_for_unreadable(id));
    };

    let labels = search.resolve_own_and_inherited_labels(config, &warn_about_container)?;
    let mut container = config_to_container(config, labels);
    if container.has_volume {
        container.described_in = find_containers_dir(&search.roots, id);
    }
    Ok(container)
}

/// Finds the directory `DRIVER-containers` that has the container `id`.
fn find_containers_dir(roots: &[PathBuf], id: &str) -> Option<PathBuf> {
    let entries = roots.iter().flat_map(fs::read_dir).flatten().flatten();
    entries.map(|entry| entry.path()).find(|directory| directory.join(id).join("userdata").is_dir())
}

fn config_to_container(config: &PodmanContainerConfig, labels: EngineLabels) -> Container {
    // The links that netpipe's OCI hook adds count as one network.
    let has_oci_hook = config.spec.annotations.contains_key(ATTACH_LABEL);
    let networks = config.count_networks() + usize::from(has_oci_hook);

    Container {
        labels,
        hostname: config.spec.hostname.clone(),
        health: config.healthcheck.as_ref().and_then(OnDiskHealthcheckConfig::initial_health),
        networks: networks.try_into().unwrap_or(u32::MAX),
        is_on_default_bridge: config.has_default_network(),
        dns: config.dns_servers.clone(),
        has_volume: config
            .volumes
            .iter()
            .chain(&config.spec.mounts)
            .any(OciMount::is_writable_data_volume),
        // The PID is 0 because the stored configuration has none.
        ..Container::new(config.id.clone(), &config.name, 0)
    }
}

impl ContainerSearch {
    fn search_with_retries(roots: Vec<PathBuf>, id: &str) -> Self {
        let mut search =
            Self { roots, is_build_step: !is_full_container_id(id), ..Self::default() };

        // Retry, because another Podman process may be writing to the database.
        for delay_ms in [0, 20, 200] {
            std::thread::sleep(Duration::from_millis(delay_ms));
            search.search_all_databases(id);
            if search.config.is_some() || !search.may_have_unread_netpipe_labels() {
                break;
            }
        }
        search
    }

    /// Returns whether a database that Podman really uses was read. A file that lacks the container
    /// proves nothing: with `static_dir` set, the default location may hold an unused database.
    fn has_found_database(&self) -> bool {
        self.has_read_a_file && (self.config.is_some() || self.is_build_step)
    }

    /// Returns whether the container might have an access list or service label, although its
    /// configuration was not found.
    fn may_have_unread_netpipe_labels(&self) -> bool {
        self.has_labels && !self.is_build_step
    }

    /// Returns the labels that apply to the container: its own, and those that it inherits if it is
    /// a Compose hook.
    fn resolve_own_and_inherited_labels(
        &self,
        config: &PodmanContainerConfig,
        warn: &dyn Fn(&str),
    ) -> Result<EngineLabels> {
        let own_labels = self.read_labels_not_set_by_image(config, warn)?;
        self.reject_pod_member_access_lists(config, &own_labels)?;

        // `own_labels` already include the annotations, so the second argument is empty.
        let mut labels = EngineLabels::from_container_labels(own_labels, PodmanLabels::new());
        if let Some(service_labels) = self.read_labels_of_compose_hook_service(config)? {
            labels.inherit_hook_service_labels(&service_labels);
        }
        Ok(labels)
    }

    /// If the container is a Compose `pre_start` hook, returns the labels of its service's container.
    fn read_labels_of_compose_hook_service(
        &self,
        config: &PodmanContainerConfig,
    ) -> Result<Option<EngineLabels>> {
        // Recognise a hook by its labels as Podman has stored them, with the image's still
        // included.
        let labels_with_image = EngineLabels::from_container_labels(
            config.labels.clone().unwrap_or_default(),
            PodmanLabels::new(),
        );
        let volumes_from = config.list_volumes_from_containers();
        let Some(service_id) =
            labels_with_image.find_service_container_of_compose_hook(&volumes_from)?
        else {
            return Ok(None);
        };
        let Some(service_config) = Self::search_with_retries(self.roots.clone(), service_id).config
        else {
            return Ok(None);
        };

        let labels = self.read_labels_not_set_by_image(&service_config, &ignore_warning)?;
        Ok(Some(EngineLabels::from_container_labels(labels, PodmanLabels::new())))
    }

    fn search_all_databases(&mut self, id: &str) {
        let files: Vec<_> =
            self.roots.iter().flat_map(|root| DATABASE_FILES.map(|file| root.join(file))).collect();
        for file in files {
            if self.config.is_none() {
                self.search_database_file(&file, id);
            }
        }
    }

    /// Searches one file for the container and for those that share its network namespace, and
    /// records the findings in `self`. A missing or unreadable file is skipped.
    fn search_database_file(&mut self, file: &Path, id: &str) {
        let Ok(bytes) = file::read_first_bytes(file, MAX_DATABASE_BYTES) else {
            return;
        };
        self.has_read_a_file = true;

        // SQLite splits a long row across pages, so rows must be reassembled. BoltDB stores each
        // value contiguously, so the whole file counts as one row.
        let is_sqlite = file.ends_with(SQLITE_FILE);
        let rows = match sqlite::SqliteReader::new(&bytes) {
            Some(database) if is_sqlite => database.rows().collect(),
            _ => vec![bytes],
        };

        for row in &rows {
            let text = String::from_utf8_lossy(row);
            self.record_id_and_label_text_matches(&text, id);
            for config in parse_own_and_netns_sharer_configs(&text, id) {
                if config.id == id {
                    self.config = Some(config);
                } else if config.netns_container == id && is_sqlite {
                    // Record a container that shares the network namespace, but only if it was
                    // found in SQLite. BoltDB keeps removed containers in its free pages.
                    self.netns_sharers.push(config);
                }
            }
        }
    }

    /// Searches a row as plain text, which works even if its format is unknown.
    fn record_id_and_label_text_matches(&mut self, text: &str, id: &str) {
        self.is_mentioned |= text.contains(id);
        self.has_labels |=
            [IN_LABEL, OUT_LABEL, SERVICE_LABEL].iter().any(|label| text.contains(label));
    }

    /// Fails if `config` is a pod's infra container, which holds the pod's network namespace, and a
    /// member of the pod has an access list that differs from `pod_labels`.
    fn reject_pod_member_access_lists(
        &self,
        config: &PodmanContainerConfig,
        pod_labels: &PodmanLabels,
    ) -> Result<()> {
        let is_member =
            |sharer: &&PodmanContainerConfig| config.is_infra && sharer.pod == config.pod;
        for member in self.netns_sharers.iter().filter(is_member) {
            let member_labels = self.read_labels_not_set_by_image(member, &ignore_warning)?;
            // An access list conflicts if the user gave it to the member, rather than the member's
            // image, and the pod does not have the same list.
            let is_conflicting_list = |(name, list): &(&String, &String)| {
                is_access_list_label(name)
                    && !is_marked_as_image_label(name)
                    && pod_labels.get(*name) != Some(*list)
            };
            if let Some((label, _)) = member_labels.iter().find(is_conflicting_list) {
                let label = escape_and_truncate(label);
                let name = escape_and_truncate(&member.name);
                return Err(Error::usage(format!(
                    "the label `{label}` of `{name}` cannot be enforced, because the containers \
                     of a pod share one link"
                ))
                .with_hint("give the label to the pod: podman pod create --label"));
            }
        }
        Ok(())
    }

    /// Returns the container's labels and annotations, without those that its image has set but
    /// may not set. Unlike `resolve_own_and_inherited_labels`, ignores pods and Compose hooks.
    ///
    /// If the image is needed but cannot be read, warns and returns no labels. Fails instead if a
    /// label is essential, such as an access list.
    fn read_labels_not_set_by_image(
        &self,
        config: &PodmanContainerConfig,
        warn: &dyn Fn(&str),
    ) -> Result<PodmanLabels> {
        let mut labels = config.labels.clone().unwrap_or_default();
        let mut annotations = config.spec.annotations.clone();
        remove_unsupported_labels_with_warning(&mut labels, AttachEntryPointKind::Podman, warn);
        annotations.retain(|name, _| is_netpipe_label(name));
        // Do not warn about unsupported annotations, because the OCI hook validates them.
        remove_unsupported_labels_with_warning(
            &mut annotations,
            AttachEntryPointKind::Podman,
            &ignore_warning,
        );

        let names = || labels.keys().chain(annotations.keys());
        let has_distrusted_label = names().any(|name| is_label_distrusted_if_set_by_image(name));
        let has_essential_label = names().any(|name| is_access_service_or_discovery_label(name));
        // A `--rootfs` container has no image.
        let must_check_image = has_distrusted_label && !config.image.is_empty();

        if must_check_image {
            let image_files = match self.read_image_metadata(&config.image) {
                Ok(files) => files,
                // Without the image, no label can be trusted. Fail if the container must not start
                // without one of its labels, and otherwise drop them all.
                Err(error) if has_essential_label => return Err(error),
                Err(error) => {
                    warn(&error.to_string());
                    return Ok(PodmanLabels::new());
                }
            };
            strip_labels_or_annotations_of_image(&mut labels, &image_files, "/config/Labels");
            strip_labels_or_annotations_of_image(&mut annotations, &image_files, "/annotations");
        }

        labels.append(&mut annotations);
        Ok(labels)
    }

    /// Reads the JSON files of an image: its manifests and its configuration.
    fn read_image_metadata(&self, image: &str) -> Result<Vec<Value>> {
        let list_directory = |directory: &Path| {
            let children = fs::read_dir(directory).into_iter().flatten().flatten();
            Vec::from_iter(children.map(|entry| entry.path()))
        };

        // An image's directory is `<ROOT>/<DRIVER>-images/<IMAGE_ID>`, where the storage driver is
        // for example `overlay`.
        let image_dir = self
            .roots
            .iter()
            .flat_map(|root| list_directory(root))
            .filter(|store| store.to_string_lossy().ends_with("-images"))
            .map(|store| store.join(image))
            .find(|path| path.is_dir());
        let Some(image_dir) = image_dir else {
            let message = "cannot distinguish the container's labels from those of its image, \
                           which is not in Podman's own store";
            return Err(Error::not_found(message).with_hint(USE_NETWORK_OPTIONS_HINT));
        };

        let read_json = |file: PathBuf| serde_json::from_slice(&fs::read(file).ok()?).ok();
        Ok(list_directory(&image_dir).into_iter().filter_map(read_json).collect())
    }
}

/// Returns whether a container must not start without this label taking effect.
fn is_access_service_or_discovery_label(name: &str) -> bool {
    is_access_list_label(name) || name == SERVICE_LABEL || name == DISCOVERY_LABEL
}

/// Applies `strip_image_labels` to the labels or annotations in `entries`. An entry counts as the
/// image's if one of `image_files` has the same name and value in the object at `json_pointer`.
fn strip_labels_or_annotations_of_image(
    entries: &mut PodmanLabels,
    image_files: &[Value],
    json_pointer: &str,
) {
    strip_image_labels(entries, |name, label_value| {
        let mut image_values =
            image_files.iter().filter_map(|file| file.pointer(json_pointer)?.get(name));
        image_values.any(|value| value.as_str() == Some(label_value))
    });
}

fn find_parent_pid(pid: u32) -> Option<u32> {
    let stat = procfile::read(format!("/proc/{pid}/stat")).ok()?;
    let (_, after_command) = stat.rsplit_once(") ")?;
    // The command name is followed by the state, and then by the parent's PID (proc_pid_stat(5)).
    after_command.split(' ').nth(1)?.parse().ok()
}

/// Returns the candidate storage directories of the Podman process with this PID. Its options and
/// configuration can put the storage anywhere.
fn find_storage_roots(podman: u32) -> Vec<PathBuf> {
    let mut roots = Vec::from_iter(find_open_database_dir(podman));
    roots.push(read_storage_root_from_cmdline(podman).unwrap_or_else(read_default_storage_root));
    roots.dedup();
    roots
}

fn find_open_database_dir(podman: u32) -> Option<PathBuf> {
    fs::read_dir(format!("/proc/{podman}/fd"))
        .ok()?
        .flatten()
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .filter(|path| path.ends_with(SQLITE_FILE))
        .find_map(|path| Some(path.parent()?.to_owned()))
}

fn read_storage_root_from_cmdline(podman: u32) -> Option<PathBuf> {
    let cmdline = fs::read(format!("/proc/{podman}/cmdline")).ok()?;
    // The arguments are separated by NUL bytes. Rewrite `--root=<DIR>` as `--root <DIR>`, so that
    // one search handles both forms.
    let cmdline = String::from_utf8_lossy(&cmdline).replace("\0--root=", "\0--root\0");
    let path = cmdline.split('\0').skip_while(|word| *word != "--root").nth(1)?;
    // A relative path starts at Podman's working directory. `join` leaves an absolute path as it
    // is.
    Some(Path::new(&format!("/proc/{podman}/cwd")).join(path))
}

/// Returns the `graphroot` of storage.conf, or Podman's default if none is set.
fn read_default_storage_root() -> PathBuf {
    let settings = fs::read_to_string("/etc/containers/storage.conf").unwrap_or_default();
    let graphroot = settings
        .lines()
        .filter_map(|line| line.split_once('='))
        .filter(|(key, _)| key.trim() == "graphroot")
        .find_map(|(_, value)| value.split('"').nth(1))
        .filter(|path| !path.is_empty());
    PathBuf::from(graphroot.unwrap_or("/var/lib/containers/storage"))
}
