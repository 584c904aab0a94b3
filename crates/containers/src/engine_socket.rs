//! Where the container engine listens, found as its own tools find it.

use std::env;
use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::engine_status;
use netpipe_base::{Error, Result};
use netpipe_spec::escape_and_truncate;
use netpipe_sys::mounts;

pub(super) const DOCKER_SOCKET: &str = "/var/run/docker.sock";
pub(super) const PODMAN_SOCKET: &str = "/run/podman/podman.sock";

/// Sockets tried when nothing names one.
const DEFAULT_SOCKETS: [&str; 2] = [DOCKER_SOCKET, PODMAN_SOCKET];

/// The socket that the user's settings of Docker name, if it is not a usual one.
pub fn find_custom_socket_in_docker_config() -> Option<PathBuf> {
    let found = find(None).ok()?;
    (!DEFAULT_SOCKETS
        .iter()
        .any(|usual| found == Path::new(usual)))
    .then_some(found)
}

/// Whether netpipe finds the engine at this URL without being told.
pub fn is_default_socket_url(url: &str) -> bool {
    DEFAULT_SOCKETS.contains(&url.trim_start_matches("unix://"))
}

/// The path of a socket as records have it. It is the host's, because a sidecar may mount the socket anywhere.
pub(super) fn socket_path_on_host(socket: &Path) -> PathBuf {
    let found = mounts::path_on_host(socket).or_else(|| socket.canonicalize().ok());
    found.unwrap_or_else(|| socket.into())
}

/// Whether two paths, each of this process or of a record, lead to one engine.
pub fn is_same_socket(one: impl AsRef<Path>, other: impl AsRef<Path>) -> bool {
    let one = one.as_ref();
    let other = other.as_ref();
    if one == other {
        return true;
    }
    if one.exists() && other.exists() {
        mounts::is_same_file(one, other)
    } else {
        socket_path_on_host(one) == socket_path_on_host(other)
    }
}

/// Whether this is Podman's usual socket.
pub fn is_default_podman_socket_path(socket: &Path) -> bool {
    socket == Path::new(PODMAN_SOCKET)
}

/// Whether Docker's variables name an engine.
pub fn is_set_in_environment() -> bool {
    let mut values = ["DOCKER_HOST", "DOCKER_CONTEXT"]
        .into_iter()
        .filter_map(env::var_os);
    values.any(|value| !value.is_empty())
}

/// The sockets to follow: the one that was named, or those that engines usually have.
pub fn sockets_to_watch(given: Option<&str>) -> Result<Vec<PathBuf>> {
    match given {
        Some(_) => find(given).map(|socket| vec![socket]),
        None => Ok(DEFAULT_SOCKETS.map(PathBuf::from).to_vec()),
    }
}

/// The engine's socket: `given` (`--engine`), else DOCKER_HOST, else the active
/// docker context's, else the first usual one that exists. A socket that Docker has left behind does not hide
/// Podman's.
pub fn find(given: Option<&str>) -> Result<PathBuf> {
    if let Some(url) = given {
        return url_to_socket_path(url);
    }
    if let Some(url) = env::var("DOCKER_HOST").ok().filter(|url| !url.is_empty()) {
        return url_to_socket_path(&url);
    }
    if let Some(url) = active_docker_context_url()? {
        return url_to_socket_path(&url);
    }
    let is_socket =
        |path: &str| fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
    if DEFAULT_SOCKETS.into_iter().all(is_socket)
        && engine_status::is_stale_socket(Path::new(DOCKER_SOCKET))
    {
        return Ok(PODMAN_SOCKET.into());
    }
    DEFAULT_SOCKETS
        .iter()
        .find(|path| is_socket(path))
        .map(PathBuf::from)
        .ok_or_else(|| {
            Error::unreachable(format!(
                "no container engine: there is no socket at {}",
                DEFAULT_SOCKETS.join(" or ")
            ))
            .with_hint("start Docker or Podman, or pass its socket with --engine unix:///PATH")
            .with_hint("a namespace needs no engine: use `pid:N`, `netns:NAME` or a path as TARGET")
        })
}

/// The path in `unix:///path`. Engines of other hosts are refused: the namespaces of
/// their containers cannot be reached from here.
fn url_to_socket_path(url: &str) -> Result<PathBuf> {
    let path = url.strip_prefix("unix://").unwrap_or(url);
    if path.starts_with('/') && path.len() <= 4095 && !path.contains('\0') {
        return Ok(path.into());
    }
    Err(Error::usage(format!(
        "engine `{}` is not a unix socket of this host",
        escape_and_truncate(url)
    ))
    .with_hint("netpipe enters namespaces, so it runs where the engine runs: unix:///PATH"))
}

/// A file of docker's in JSON.
fn read_json_file(path: &Path) -> Option<Value> {
    serde_json::from_str(&fs::read_to_string(path).ok()?).ok()
}

fn active_docker_context_url() -> Result<Option<String>> {
    // As Docker's own tools take it, an empty one is none (docker/cli, cli/config).
    let Some(config) = env::var_os("DOCKER_CONFIG")
        .filter(|directory| !directory.is_empty())
        .map(PathBuf::from)
        .or_else(|| Some(Path::new(&env::var_os("HOME")?).join(".docker")))
    else {
        return Ok(None);
    };
    let chosen = env::var("DOCKER_CONTEXT")
        .ok()
        .filter(|name| !name.is_empty())
        .or_else(|| {
            let config = read_json_file(&config.join("config.json"))?;
            config["currentContext"].as_str().map(ToOwned::to_owned)
        });
    match chosen.as_deref() {
        None | Some("default") => Ok(None),
        Some(name) => read_docker_context_url(&config, name)
            .map(Some)
            .ok_or_else(|| {
                Error::not_found(format!(
                    "docker context `{}` has no docker endpoint",
                    escape_and_truncate(name)
                ))
                .with_hint("see `docker context ls`, or give the socket with --engine")
            }),
    }
}

fn read_docker_context_url(config: &Path, name: &str) -> Option<String> {
    let entries = fs::read_dir(config.join("contexts/meta")).ok()?.flatten();
    let mut contexts = entries.filter_map(|entry| read_json_file(&entry.path().join("meta.json")));
    let context = contexts.find(|context| context["Name"] == name)?;
    let host = context["Endpoints"]["docker"]["Host"].as_str();
    host.map(ToOwned::to_owned)
}

#[cfg(test)]
mod tests {
    use super::{find, read_docker_context_url};

    #[test]
    fn only_unix_sockets_will_do() {
        assert_eq!(
            find(Some("unix:///x/y.sock")).unwrap().to_str(),
            Some("/x/y.sock")
        );
        for bad in ["tcp://10.0.0.1:2375", "ssh://host", "unix://", "x", ""] {
            assert!(find(Some(bad)).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn a_context_names_its_socket() {
        let dir = tempfile::tempdir().unwrap();
        let meta = dir.path().join("contexts/meta/0abc");
        std::fs::create_dir_all(&meta).unwrap();
        let text =
            r#"{"Name":"lab","Metadata":{},"Endpoints":{"docker":{"Host":"unix:///lab.sock"}}}"#;
        std::fs::write(meta.join("meta.json"), text).unwrap();
        assert_eq!(
            read_docker_context_url(dir.path(), "lab").as_deref(),
            Some("unix:///lab.sock")
        );
        assert_eq!(read_docker_context_url(dir.path(), "other"), None);
    }
}
