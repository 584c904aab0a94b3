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
use crate::created::is_id;
use crate::health::Check;
use crate::labels::EngineLabels;
use crate::starting::Mount;
use config::{Config, Labels, find_documents};
use netpipe_base::{Error, Result, file};
use netpipe_spec::labels::{
    ATTACH, DISCOVERY, EntryPoint, IN, OUT, SERVICE, depends_on_image, is_list, is_netpipes,
    is_set_aside, keep_supported, set_aside,
};
use netpipe_spec::shown;
use netpipe_sys::{procfile, syslog};

const SQLITE: &str = "db.sql";

/// The places of a database below Podman's storage. Before Podman 4.8, it was the last of these.
const FILES: [&str; 3] = [SQLITE, "libpod/db.sql", "libpod/bolt_state.db"];

/// The bytes that are read of a database, which hold several thousand containers.
const LONGEST: u64 = 128 << 20;

const INSTEAD: &str = "pass the lists as options instead: --network NETWORK:in=LIST,out=LIST";

/// The result of a search in Podman's databases.
#[derive(Default)]
struct Search {
    own: Option<Config>,
    /// The containers that use its network, such as those of its pod.
    guests: Vec<Config>,
    /// Whether the container's database was there. With `static_dir`, the usual place may have an unused one.
    is_read: bool,
    /// Whether the container's id is in a database, in whatever format.
    is_mentioned: bool,
    /// Whether any container in it has access lists or services.
    has_labels: bool,
    /// The directories that may be Podman's storage.
    roots: Vec<PathBuf>,
}

fn find_parent(pid: u32) -> Option<u32> {
    let stat = procfile::read(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}

/// The container for which Podman calls this process as a plugin; none if Podman is not the caller. A caller with
/// another name counts as Podman if Podman's database has the container.
pub fn find_callers_container(id: &str, warn: &dyn Fn(&str)) -> Option<Result<Container>> {
    let parent = std::os::unix::process::parent_id();
    // netavark stands between Podman and its plugins.
    let callers = Vec::from_iter(std::iter::once(parent).chain(find_parent(parent)));
    let is_podman = |pid: &u32| {
        let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        let name = program.file_name().and_then(|name| name.to_str());
        // Nix calls it `.podman-wrapped`.
        name.is_some_and(|name| name.contains("podman"))
    };
    if let Some(podman) = callers.iter().copied().find(is_podman) {
        return Some(find_container(roots_of(podman), id, warn));
    }

    let mut roots = Vec::from_iter(callers.into_iter().flat_map(roots_of));
    roots.dedup();
    let mut search = Search {
        roots,
        ..Search::default()
    };
    search.read_all(id);
    (search.is_mentioned && is_id(id)).then(|| find_container(search.roots, id, warn))
}

/// The container of this id, in the first of these directories that has it. Its networks include the hook's links as one.
pub(super) fn find_container(
    roots: Vec<PathBuf>,
    id: &str,
    warn: &dyn Fn(&str),
) -> Result<Container> {
    let found = Search::run(roots, id);
    // Podman shows the output of a plugin or a hook only if it fails.
    let warn = |why: &str| {
        let name = found.own.as_ref().map_or(id, |own| &own.name);
        let text = format!("container {}: {why}", shown(name));
        syslog::warn(&text);
        warn(&text);
    };
    if !found.is_read {
        warn(&format!(
            "cannot find Podman's database, so labels such as {IN} have no effect; {INSTEAD}, or as annotations with a device"
        ));
    }
    let Some(own) = &found.own else {
        let error = Error::failed("cannot read the container's labels in Podman's database");
        return if found.has_labels {
            Err(error
                .hint("try again; if this persists, netpipe does not know this version of Podman"))
        } else {
            Ok(Container::unreadable(id))
        };
    };
    let labels = found.labels_of(own, &warn)?;
    found.refuse_members_lists(own, &labels)?;
    let has_hook = own.spec.annotations.contains_key(ATTACH);
    let networks = own.count_networks() + usize::from(has_hook);

    let mut labels = EngineLabels::of_own(labels, Labels::new());
    let unfiltered = EngineLabels::of_own(own.labels.clone().unwrap_or_default(), Labels::new());
    if let Some(id) = unfiltered.find_hooked_container(&own.list_volume_sources())?
        && let Some(service) = Search::run(found.roots.clone(), id).own
    {
        let service = found.labels_of(&service, &|_| ())?;
        labels.inherit_from_service(&EngineLabels::of_own(service, Labels::new()));
    }
    Ok(Container {
        labels,
        hostname: own.spec.hostname.clone(),
        check: own.healthcheck.as_ref().and_then(Check::at_start),
        networks: networks.try_into().unwrap_or(u32::MAX),
        dns: own.dns_servers.clone(),
        has_volume: own
            .volumes
            .iter()
            .chain(&own.spec.mounts)
            .any(Mount::holds_data),
        ..Container::new(own.id.clone(), &own.name, 0)
    })
}

impl Search {
    fn run(roots: Vec<PathBuf>, id: &str) -> Self {
        let mut found = Self {
            roots,
            ..Self::default()
        };
        // A step of `podman build` has an id of another form, and is in no database.
        let is_of_build = !is_id(id);
        // Another Podman may be writing to the file.
        for pause in [0, 20, 200] {
            std::thread::sleep(Duration::from_millis(pause));
            found.read_all(id);
            if found.own.is_some() || !found.has_labels || is_of_build {
                break;
            }
        }
        found.has_labels &= !is_of_build;
        found.is_read &= found.own.is_some() || is_of_build;
        found
    }

    fn read_all(&mut self, id: &str) {
        let roots = self.roots.iter();
        let files = roots.flat_map(|root| FILES.map(|file| root.join(file)));
        for file in Vec::from_iter(files) {
            if self.own.is_none() {
                self.read(&file, id);
            }
        }
    }

    fn read(&mut self, file: &Path, id: &str) {
        let Ok(bytes) = file::read_start(file, LONGEST) else {
            return;
        };
        self.is_read = true;
        // SQLite spreads a long row over several pages. The other database has each value in one piece.
        let rows = match sqlite::Database::new(&bytes).filter(|_| file.ends_with(SQLITE)) {
            Some(database) => database.rows().collect(),
            None => vec![bytes],
        };
        for row in &rows {
            let text = String::from_utf8_lossy(row);
            self.is_mentioned |= text.contains(id);
            self.has_labels |= [IN, OUT, SERVICE].iter().any(|it| text.contains(it));
            for config in find_documents(&text, id) {
                if config.id == id {
                    self.own = Some(config);
                } else if config.network_of == id && file.ends_with(SQLITE) {
                    // The other database keeps removed containers in its free pages.
                    self.guests.push(config);
                }
            }
        }
    }

    fn refuse_members_lists(&self, own: &Config, labels: &Labels) -> Result<()> {
        let is_member = |guest: &&Config| own.is_infra && guest.pod == own.pod;
        for member in self.guests.iter().filter(is_member) {
            let wanted = self.labels_of(member, &|_| ())?;
            let differs = |(name, list): &(&String, &String)| {
                is_list(name) && !is_set_aside(name) && labels.get(*name) != Some(*list)
            };
            if let Some((label, _)) = wanted.iter().find(differs) {
                let (label, name) = (shown(label), shown(&member.name));
                return Err(Error::usage(format!(
                    "the label `{label}` of `{name}` cannot be enforced, because the containers of a pod share one link"
                ))
                .hint("give the label to the pod: podman pod create --label"));
            }
        }
        Ok(())
    }

    /// The labels and annotations that take effect.
    fn labels_of(&self, config: &Config, warn: &dyn Fn(&str)) -> Result<Labels> {
        let mut labels = config.labels.clone().unwrap_or_default();
        let mut annotations = config.spec.annotations.clone();
        keep_supported(&mut labels, EntryPoint::Podman, warn);
        annotations.retain(|name, _| is_netpipes(name));
        // The hook judges the other annotations.
        keep_supported(&mut annotations, EntryPoint::Podman, &|_| ());
        let mut names = labels.keys().chain(annotations.keys());
        // A container of `--rootfs` has no image.
        if !config.image.is_empty() && names.clone().any(|name| depends_on_image(name)) {
            let files = match self.files_of(&config.image) {
                Err(error) if !names.any(|it| is_list(it) || it == SERVICE || it == DISCOVERY) => {
                    warn(&error.to_string());
                    return Ok(Labels::new());
                }
                files => files?,
            };
            for (given, at) in [
                (&mut labels, "/config/Labels"),
                (&mut annotations, "/annotations"),
            ] {
                set_aside(given, |name, list| {
                    let mut own = files.iter().filter_map(|file| file.pointer(at)?.get(name));
                    own.any(|own| own.as_str() == Some(list))
                });
            }
        }
        labels.append(&mut annotations);
        Ok(labels)
    }

    /// The manifests and the configuration of an image.
    fn files_of(&self, image: &str) -> Result<Vec<Value>> {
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
            Error::not_found(why).hint(INSTEAD)
        })?;
        let read = |file: PathBuf| serde_json::from_slice(&fs::read(file).ok()?).ok();
        Ok(entries(&found).into_iter().filter_map(read).collect())
    }
}

/// Where a Podman may have its storage. Options and settings can put it anywhere.
fn roots_of(podman: u32) -> Vec<PathBuf> {
    let open = fs::read_dir(format!("/proc/{podman}/fd"));
    let open = open.into_iter().flatten().flatten();
    let open = open.filter_map(|entry| fs::read_link(entry.path()).ok());
    let mut open = open.filter(|path| path.ends_with(SQLITE));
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
