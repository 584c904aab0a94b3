//! Decides from a container's mounts and labels whether it has data of its own.

use std::path::Path;

use bollard::models::MountPoint;

use crate::{Container, EngineClient, EngineLabels, ListedContainer};
use netpipe_base::Result;
use netpipe_spec::stateful::{
    StatefulContainer, compose_service_unless_one_off_container, declares_replicas,
};
use netpipe_sys::signal::Interrupt;

/// The directories for sockets and logs.
const NON_DATA_DIRS: [&str; 6] = ["/run", "/var/run", "/var/log", "/dev", "/proc", "/sys"];

/// The directories for settings and scratch files. Some programs keep their data below them, as in
/// `/etc/pihole` and `/tmp/kafka-logs`.
const MIXED_DIRS: [&str; 2] = ["/etc", "/tmp"];

/// The directories of settings, certificates and sockets that many containers mount.
const SETTINGS_DIRS: [&str; 7] = [
    "/etc/caddy",
    "/etc/letsencrypt",
    "/etc/nginx",
    "/etc/pki",
    "/etc/ssl",
    "/etc/traefik",
    "/tmp/.X11-unix",
];

const DATA_EXTENSIONS: [&str; 5] = ["db", "sqlite", "sqlite3", "rdb", "aof"];

const SETTINGS_EXTENSIONS: [&str; 18] = [
    "cfg", "cnf", "conf", "crt", "d", "env", "ini", "js", "json", "key", "pem", "py", "sh", "sock",
    "sql", "toml", "yaml", "yml",
];

/// Returns whether a bind mount is a file of settings, or a directory of them such as `conf.d`.
fn is_mount_named_like_config(source: &Path, destination: &Path) -> bool {
    let Some(extension) = destination.extension().map(|text| text.to_string_lossy()) else {
        return false;
    };
    let is_version = extension.starts_with(|c: char| c.is_ascii_digit());
    if is_version || DATA_EXTENSIONS.contains(&&*extension) {
        return false;
    }

    match source.metadata() {
        Ok(metadata) => !metadata.is_dir() || extension == "d",
        // The source may be hidden from this process, or not created yet.
        Err(_) => SETTINGS_EXTENSIONS.contains(&&*extension),
    }
}

/// Returns whether a writable mount probably holds data, rather than settings or a socket.
pub(super) fn mount_likely_holds_data(source: &Path, destination: &Path) -> bool {
    if NON_DATA_DIRS.iter().any(|dir| destination.starts_with(dir)) {
        return false;
    }

    // Both engines keep a volume in `NAME/_data`, and Podman's database gives it no source.
    let is_engine_volume = source.ends_with("_data") || source.is_empty();
    let is_below = |dirs: &[&str]| dirs.iter().any(|dir| destination.starts_with(dir));
    if is_engine_volume {
        return destination != Path::new("/tmp");
    }
    if is_mount_named_like_config(source, destination) || is_below(&SETTINGS_DIRS) {
        return false;
    }
    let is_mixed_dir = MIXED_DIRS.iter().any(|dir| destination == Path::new(dir));
    !is_below(&MIXED_DIRS) || (source.is_dir() && !is_mixed_dir)
}

pub(super) fn has_data_volume(mounts: Option<&[MountPoint]>) -> bool {
    mounts.into_iter().flatten().any(|mount| {
        let source = mount.source.as_deref().unwrap_or_default();
        let is_named = mount.name.as_ref().is_some_and(|name| !name.is_empty());
        let destination = mount.destination.as_deref().unwrap_or_default();
        mount.rw == Some(true)
            && (is_named || !source.is_empty())
            && mount_likely_holds_data(source.as_ref(), destination.as_ref())
    })
}

impl Container {
    /// Describes the container if it is stateful. Its labels must not include its image's.
    pub fn describe_container_if_stateful(&self) -> Option<Box<StatefulContainer>> {
        let is_stateful = self.has_volume && !declares_replicas(&self.labels);
        is_stateful.then(|| {
            Box::new(StatefulContainer {
                id: self.id.clone(),
                name: self.name.clone(),
                compose: compose_service_unless_one_off_container(&self.labels),
                engine: None,
                described_in: self.described_in.clone(),
            })
        })
    }
}

impl ListedContainer {
    pub fn to_container(&self) -> Container {
        Container {
            labels: self.labels.clone(),
            has_volume: self.has_volume,
            ..Container::new(self.id.clone(), &self.name, 0)
        }
    }
}

impl EngineClient {
    /// Describes one of this engine's containers if it is stateful. An image cannot declare its
    /// containers replicas.
    pub fn find_stateful(
        &mut self,
        container: &Container,
        interrupt: &Interrupt,
    ) -> Result<Option<Box<StatefulContainer>>> {
        if !container.has_volume {
            return Ok(None);
        }

        let mut labels = EngineLabels::clone(&container.labels);
        if declares_replicas(&labels) {
            self.remove_image_labels(&mut labels, interrupt)?;
        }
        let mut stateful = container.with_labels(labels).describe_container_if_stateful();
        if let Some(stateful) = &mut stateful {
            stateful.engine = Some(self.socket_path_on_host());
        }
        Ok(stateful)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn settings_and_sockets_are_no_data() {
        let volume = "/var/lib/docker/volumes/data/_data";
        let directory = tempfile::tempdir().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let [directory, file] = [directory.path(), file.path()].map(|path| path.to_str().unwrap());
        for (source, destination, holds_data) in [
            (directory, "/var/www/example.com", true),
            (directory, "/srv/next.js", true),
            ("/hidden/site", "/var/www/example.com", true),
            (directory, "/docker-entrypoint-initdb.d", false),
            (file, "/app/log4j.properties", false),
            (file, "/app/app.sqlite", true),
            ("/srv/db", "/var/lib/postgresql/data", true),
            ("/srv/db", "/var/lib/postgresql/9.6", true),
            ("/srv/db", "/runtime", true),
            ("/srv/app.sqlite", "/app/app.sqlite", true),
            (volume, "/etc/pihole", true),
            (volume, "/home/git/repo.git", true),
            ("", "/etc/pihole", true),
            (directory, "/etc/pihole", true),
            (directory, "/etc/dnsmasq.d", false),
            (directory, "/etc/ssl/certs", false),
            (file, "/etc/localtime", false),
            (volume, "/tmp/kafka-logs", true),
            (volume, "/tmp", false),
            (directory, "/tmp", false),
            (volume, "/run/postgresql", false),
            ("/srv/Caddyfile", "/etc/caddy/Caddyfile", false),
            ("/var/lib/docker/containers/4f/hosts", "/etc/hosts", false),
            ("/run/docker.sock", "/var/run/docker.sock", false),
            ("/srv/config.yaml", "/app/config.yaml", false),
        ] {
            let verdict = super::mount_likely_holds_data(source.as_ref(), destination.as_ref());
            assert_eq!(verdict, holds_data, "{source} at {destination}");
        }
    }
}
