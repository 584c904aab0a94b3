//! A starting container's labels and `--dns`, from Podman's database.
//!
//! Podman passes neither on to a plugin, and cannot be asked, because it keeps the container locked until the
//! plugin has answered. Both of its databases hold each container's configuration as one JSON document.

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
    is_access_list_label, is_distrusted_from_image, is_marked_as_image_label, is_netpipe_label,
    remove_unsupported_and_warn, strip_image_labels,
};
use netpipe_sys::{procfile, syslog};

const SQLITE_FILE: &str = "db.sql";

/// The places of a database below Podman's storage. Before Podman 4.8, it was the last of these.
const DATABASE_FILES: [&str; 3] = [SQLITE_FILE, "libpod/db.sql", "libpod/bolt_state.db"];

/// The bytes that are read of a database, which hold several thousand containers.
const MAX_DATABASE_BYTES: u64 = 128 << 20;

const USE_NETWORK_OPTIONS_HINT: &str =
    "pass the lists as options instead: --network NETWORK:in=LIST,out=LIST";

/// The result of a search in Podman's databases.
#[derive(Default)]
struct ContainerSearch {
    own: Option<PodmanContainerConfig>,
    /// The containers that use its network, such as those of its pod.
    guests: Vec<PodmanContainerConfig>,
    /// Whether the container's database was there. With `static_dir`, the usual place may have an unused one.
    is_read: bool,
    /// Whether the container's id is in a database, in whatever format.
    is_mentioned: bool,
    /// Whether any container in it has access lists or services.
    has_labels: bool,
    /// The directories that may be Podman's storage.
    roots: Vec<PathBuf>,
}

fn find_parent_pid(pid: u32) -> Option<u32> {
    let stat = procfile::read(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}

/// The container for which Podman calls this process as a plugin; none if Podman is not the caller. A caller with
/// another name counts as Podman if Podman's database has the container.
pub fn find_container_if_podman_calls(id: &str, warn: &dyn Fn(&str)) -> Option<Result<Container>> {
    let parent = std::os::unix::process::parent_id();
    // netavark stands between Podman and its plugins.
    let callers = Vec::from_iter(std::iter::once(parent).chain(find_parent_pid(parent)));
    let is_podman = |pid: &u32| {
        let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        let name = program.file_name().and_then(|name| name.to_str());
        // Nix calls it `.podman-wrapped`.
        name.is_some_and(|name| name.contains("podman"))
    };
    if let Some(podman) = callers.iter().copied().find(is_podman) {
        return Some(read_container_labels_and_dns(
            find_storage_roots(podman),
            id,
            warn,
        ));
    }

    let mut roots = Vec::from_iter(callers.into_iter().flat_map(find_storage_roots));
    roots.dedup();
    let mut search = ContainerSearch {
        roots,
        ..ContainerSearch::default()
    };
    search.search_all_databases(id);
    (search.is_mentioned && is_full_container_id(id))
        .then(|| read_container_labels_and_dns(search.roots, id, warn))
}

/// The container of this id, in the first of these directories that has it. Its networks include the hook's links as one.
pub(super) fn read_container_labels_and_dns(
    roots: Vec<PathBuf>,
    id: &str,
    warn: &dyn Fn(&str),
) -> Result<Container> {
    let found = ContainerSearch::search_with_retries(roots, id);
    // Podman shows the output of a plugin or a hook only if it fails.
    let warn = |why: &str| {
        let name = found.own.as_ref().map_or(id, |own| &own.name);
        let text = format!("container {}: {why}", escape_and_truncate(name));
        syslog::send_warning(&text);
        warn(&text);
    };
    if !found.is_read {
        warn(&format!(
            "cannot find Podman's database, so labels such as {IN_LABEL} have no effect; {USE_NETWORK_OPTIONS_HINT}, or as annotations with a device"
        ));
    }
    let Some(own) = &found.own else {
        let error = Error::failed("cannot read the container's labels in Podman's database");
        return if found.has_labels {
            Err(error.with_hint(
                "try again; if this persists, netpipe does not know this version of Podman",
            ))
        } else {
            Ok(Container::placeholder_for_unreadable(id))
        };
    };
    let labels = found.effective_labels(own, &warn)?;
    found.reject_pod_member_access_lists(own, &labels)?;
    let has_hook = own.spec.annotations.contains_key(ATTACH_LABEL);
    let networks = own.count_networks() + usize::from(has_hook);

    let mut labels = EngineLabels::from_container_labels(labels, PodmanLabels::new());
    let unfiltered = EngineLabels::from_container_labels(
        own.labels.clone().unwrap_or_default(),
        PodmanLabels::new(),
    );
    if let Some(id) = unfiltered.find_hook_service_container(&own.list_volumes_from_containers())?
        && let Some(service) = ContainerSearch::search_with_retries(found.roots.clone(), id).own
    {
        let service = found.effective_labels(&service, &|_| ())?;
        labels.inherit_hook_service_labels(&EngineLabels::from_container_labels(
            service,
            PodmanLabels::new(),
        ));
    }
    Ok(Container {
        labels,
        hostname: own.spec.hostname.clone(),
        check: own
            .healthcheck
            .as_ref()
            .and_then(OnDiskHealthcheckConfig::initial_health),
        networks: networks.try_into().unwrap_or(u32::MAX),
        dns: own.dns_servers.clone(),
        has_volume: own
            .volumes
            .iter()
            .chain(&own.spec.mounts)
            .any(OciMount::is_writable_data_volume),
        ..Container::new(own.id.clone(), &own.name, 0)
    })
}

impl ContainerSearch {
    fn search_with_retries(roots: Vec<PathBuf>, id: &str) -> Self {
        let mut found = Self {
            roots,
            ..Self::default()
        };
        // A step of `podman build` has an id of another form, and is in no database.
        let is_of_build = !is_full_container_id(id);
        // Another Podman may be writing to the file.
        for pause in [0, 20, 200] {
            std::thread::sleep(Duration::from_millis(pause));
            found.search_all_databases(id);
            if found.own.is_some() || !found.has_labels || is_of_build {
                break;
            }
        }
        found.has_labels &= !is_of_build;
        found.is_read &= found.own.is_some() || is_of_build;
        found
    }

    fn search_all_databases(&mut self, id: &str) {
        let roots = self.roots.iter();
        let files = roots.flat_map(|root| DATABASE_FILES.map(|file| root.join(file)));
        for file in Vec::from_iter(files) {
            if self.own.is_none() {
                self.search_database_file(&file, id);
            }
        }
    }

    fn search_database_file(&mut self, file: &Path, id: &str) {
        let Ok(bytes) = file::read_first_bytes(file, MAX_DATABASE_BYTES) else {
            return;
        };
        self.is_read = true;
        // SQLite spreads a long row over several pages. The other database has each value in one piece.
        let rows = match sqlite::SqliteReader::new(&bytes).filter(|_| file.ends_with(SQLITE_FILE)) {
            Some(database) => database.rows().collect(),
            None => vec![bytes],
        };
        for row in &rows {
            let text = String::from_utf8_lossy(row);
            self.is_mentioned |= text.contains(id);
            self.has_labels |= [IN_LABEL, OUT_LABEL, SERVICE_LABEL]
                .iter()
                .any(|it| text.contains(it));
            for config in parse_own_and_netns_sharer_configs(&text, id) {
                if config.id == id {
                    self.own = Some(config);
                } else if config.network_of == id && file.ends_with(SQLITE_FILE) {
                    // The other database keeps removed containers in its free pages.
                    self.guests.push(config);
                }
            }
        }
    }

    fn reject_pod_member_access_lists(
        &self,
        own: &PodmanContainerConfig,
        labels: &PodmanLabels,
    ) -> Result<()> {
        let is_member = |guest: &&PodmanContainerConfig| own.is_infra && guest.pod == own.pod;
        for member in self.guests.iter().filter(is_member) {
            let wanted = self.effective_labels(member, &|_| ())?;
            let differs = |(name, list): &(&String, &String)| {
                is_access_list_label(name)
                    && !is_marked_as_image_label(name)
                    && labels.get(*name) != Some(*list)
            };
            if let Some((label, _)) = wanted.iter().find(differs) {
                let label = escape_and_truncate(label);
                let name = escape_and_truncate(&member.name);
                return Err(Error::usage(format!(
                    "the label `{label}` of `{name}` cannot be enforced, because the containers of a pod share one link"
                ))
                .with_hint("give the label to the pod: podman pod create --label"));
            }
        }
        Ok(())
    }

    /// The labels and annotations that take effect.
    fn effective_labels(
        &self,
        config: &PodmanContainerConfig,
        warn: &dyn Fn(&str),
    ) -> Result<PodmanLabels> {
        let mut labels = config.labels.clone().unwrap_or_default();
        let mut annotations = config.spec.annotations.clone();
        remove_unsupported_and_warn(&mut labels, AttachEntryPointKind::Podman, warn);
        annotations.retain(|name, _| is_netpipe_label(name));
        // The hook judges the other annotations.
        remove_unsupported_and_warn(&mut annotations, AttachEntryPointKind::Podman, &|_| ());
        let mut names = labels.keys().chain(annotations.keys());
        // A container of `--rootfs` has no image.
        if !config.image.is_empty() && names.clone().any(|name| is_distrusted_from_image(name)) {
            let files = match self.read_image_metadata(&config.image) {
                Err(error)
                    if !names.any(|it| {
                        is_access_list_label(it) || it == SERVICE_LABEL || it == DISCOVERY_LABEL
                    }) =>
                {
                    warn(&error.to_string());
                    return Ok(PodmanLabels::new());
                }
                files => files?,
            };
            for (given, at) in [
                (&mut labels, "/config/Labels"),
                (&mut annotations, "/annotations"),
            ] {
                strip_image_labels(given, |name, list| {
                    let mut own = files.iter().filter_map(|file| file.pointer(at)?.get(name));
                    own.any(|own| own.as_str() == Some(list))
                });
            }
        }
        labels.append(&mut annotations);
        Ok(labels)
    }

    /// The manifests and the configuration of an image.
    fn read_image_metadata(&self, image: &str) -> Result<Vec<Value>> {
        let entries = |directory: &Path| {
            let all = fs::read_dir(directory).into_iter().flatten().flatten();
            Vec::from_iter(all.map(|entry| entry.path()))
        };
        let stores = self.roots.iter().flat_map(|root| entries(root));
        let stores = stores.filter(|store| store.to_string_lossy().ends_with("-images"));
        let found = stores.map(|store| store.join(image)).find(|it| it.is_dir());
        let found = found.ok_or_else(|| {
            let why = "cannot distinguish the container's labels from those of its image, which is \
                       not in Podman's own store";
            Error::not_found(why).with_hint(USE_NETWORK_OPTIONS_HINT)
        })?;
        let read = |file: PathBuf| serde_json::from_slice(&fs::read(file).ok()?).ok();
        Ok(entries(&found).into_iter().filter_map(read).collect())
    }
}

/// Where a Podman may have its storage. Options and settings can put it anywhere.
fn find_storage_roots(podman: u32) -> Vec<PathBuf> {
    let open = fs::read_dir(format!("/proc/{podman}/fd"));
    let open = open.into_iter().flatten().flatten();
    let open = open.filter_map(|entry| fs::read_link(entry.path()).ok());
    let mut open = open.filter(|path| path.ends_with(SQLITE_FILE));
    let open = open.find_map(|path| Some(path.parent()?.to_owned()));
    let line = fs::read(format!("/proc/{podman}/cmdline")).unwrap_or_default();
    let line = String::from_utf8_lossy(&line).replace("\0--root=", "\0--root\0");
    let given = line.split('\0').skip_while(|word| *word != "--root").nth(1);
    let given = given.map(|path| Path::new(&format!("/proc/{podman}/cwd")).join(path));
    let settings = fs::read_to_string("/etc/containers/storage.conf").unwrap_or_default();
    let set = settings.lines().find_map(|line| {
        let (key, value) = line.split_once('=')?;
        value
            .split('"')
            .nth(1)
            .filter(|_| key.trim() == "graphroot")
    });
    let usual = set.filter(|path| !path.is_empty());
    let usual = PathBuf::from(usual.unwrap_or("/var/lib/containers/storage"));
    let mut roots = Vec::from_iter(open.into_iter().chain([given.unwrap_or(usual)]));
    roots.dedup();
    roots
}
