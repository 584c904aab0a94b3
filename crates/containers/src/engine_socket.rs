//! Finds the container engine's socket as the engine's own tools do, so that netpipe sees the
//! containers of `docker ps`. Records name an engine by its socket, which can have several paths.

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

const DEFAULT_SOCKETS: [&str; 2] = [DOCKER_SOCKET, PODMAN_SOCKET];

/// Returns the socket that the user's Docker settings select, unless it is one of the default
/// sockets.
pub fn find_custom_socket_in_docker_config() -> Option<PathBuf> {
    let socket = find(None).ok()?;
    let is_default = DEFAULT_SOCKETS.iter().any(|default| socket == Path::new(default));
    (!is_default).then_some(socket)
}

/// Returns whether `url` names a default socket, which netpipe finds without configuration.
pub fn is_default_socket_url(url: &str) -> bool {
    DEFAULT_SOCKETS.contains(&url.trim_start_matches("unix://"))
}

/// Returns a socket's path on the host, which is the path that netpipe saves in its records. A
/// netpipe that runs in a container may have the socket mounted at any path.
pub(super) fn socket_path_on_host(socket: &Path) -> PathBuf {
    mounts::path_on_host(socket)
        .or_else(|| socket.canonicalize().ok())
        .unwrap_or_else(|| socket.into())
}

/// Returns whether two paths refer to the same engine socket. Each may be a path in this process,
/// or a path from a record.
pub fn is_same_socket(a: impl AsRef<Path>, b: impl AsRef<Path>) -> bool {
    let a = a.as_ref();
    let b = b.as_ref();
    if a == b {
        return true;
    }
    // A socket may be missing because its engine is stopped, or because the path is the host's and
    // netpipe runs in a container. The two paths are then compared as the host would see them.
    if a.exists() && b.exists() {
        mounts::is_same_file(a, b)
    } else {
        socket_path_on_host(a) == socket_path_on_host(b)
    }
}

pub fn is_default_podman_socket_path(socket: &Path) -> bool {
    socket == Path::new(PODMAN_SOCKET)
}

pub fn is_docker_host_or_context_env_set() -> bool {
    ["DOCKER_HOST", "DOCKER_CONTEXT"]
        .into_iter()
        .filter_map(env::var_os)
        .any(|value| !value.is_empty())
}

/// Returns the sockets whose events to watch: the socket at `explicit_url` if given, and otherwise
/// all default sockets.
pub fn sockets_to_watch(explicit_url: Option<&str>) -> Result<Vec<PathBuf>> {
    match explicit_url {
        Some(_) => find(explicit_url).map(|socket| vec![socket]),
        None => Ok(DEFAULT_SOCKETS.map(PathBuf::from).to_vec()),
    }
}

/// Finds the engine's socket. The order of precedence is `explicit_url` (`--engine`),
/// `DOCKER_HOST`, the active Docker context, and then the first default socket that exists. A stale
/// Docker socket does not take precedence over Podman's.
pub fn find(explicit_url: Option<&str>) -> Result<PathBuf> {
    if let Some(url) = explicit_url {
        return url_to_socket_path(url);
    }
    if let Some(url) = env::var("DOCKER_HOST").ok().filter(|url| !url.is_empty()) {
        return url_to_socket_path(&url);
    }
    if let Some(url) = active_docker_context_url()? {
        return url_to_socket_path(&url);
    }
    first_default_socket()
}

fn first_default_socket() -> Result<PathBuf> {
    let is_socket =
        |path: &str| fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
    // Both sockets exist, but nobody listens on Docker's, as when a stopped or removed Docker has
    // left the file behind.
    if DEFAULT_SOCKETS.into_iter().all(is_socket)
        && engine_status::is_stale_socket(Path::new(DOCKER_SOCKET))
    {
        return Ok(PODMAN_SOCKET.into());
    }

    DEFAULT_SOCKETS.iter().find(|path| is_socket(path)).map(PathBuf::from).ok_or_else(|| {
        Error::unreachable(format!(
            "no container engine: there is no socket at {}",
            DEFAULT_SOCKETS.join(" or ")
        ))
        .with_hint("start Docker or Podman, or pass its socket with --engine unix:///PATH")
        .with_hint("a namespace needs no engine: use `pid:N`, `netns:NAME` or a path as TARGET")
    })
}

/// Extracts the path from `unix:///path`. Remote engines are rejected, because netpipe cannot enter
/// their containers' namespaces.
fn url_to_socket_path(url: &str) -> Result<PathBuf> {
    /// `PATH_MAX` without the trailing NUL.
    const MAX_PATH_BYTES: usize = 4095;

    let path = url.trim_prefix("unix://");
    if path.starts_with('/') && path.len() <= MAX_PATH_BYTES && !path.contains('\0') {
        return Ok(path.into());
    }
    Err(Error::usage(format!(
        "engine `{}` is not a unix socket of this host",
        escape_and_truncate(url)
    ))
    .with_hint("netpipe enters namespaces, so it must run on the engine's host: unix:///PATH"))
}

fn read_json_file(path: &Path) -> Option<Value> {
    serde_json::from_str(&fs::read_to_string(path).ok()?).ok()
}

fn docker_config_dir() -> Option<PathBuf> {
    // Treat an empty `DOCKER_CONFIG` as unset, as Docker's own tools do (docker/cli, cli/config).
    if let Some(directory) = env::var_os("DOCKER_CONFIG").filter(|directory| !directory.is_empty())
    {
        return Some(directory.into());
    }
    Some(Path::new(&env::var_os("HOME")?).join(".docker"))
}

fn active_docker_context_name(config_dir: &Path) -> Option<String> {
    if let Some(name) = env::var("DOCKER_CONTEXT").ok().filter(|name| !name.is_empty()) {
        return Some(name);
    }
    let config = read_json_file(&config_dir.join("config.json"))?;
    config["currentContext"].as_str().map(ToOwned::to_owned)
}

/// Returns the URL of the active Docker context, or `None` if that is the default context.
fn active_docker_context_url() -> Result<Option<String>> {
    let Some(config_dir) = docker_config_dir() else {
        return Ok(None);
    };
    let Some(name) = active_docker_context_name(&config_dir).filter(|name| name != "default")
    else {
        return Ok(None);
    };

    match read_docker_context_url(&config_dir, &name) {
        Some(url) => Ok(Some(url)),
        None => Err(Error::not_found(format!(
            "docker context `{}` has no docker endpoint",
            escape_and_truncate(&name)
        ))
        .with_hint("see `docker context ls`, or pass the socket with --engine")),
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
        assert_eq!(find(Some("unix:///x/y.sock")).unwrap().to_str(), Some("/x/y.sock"));
        for invalid_url in ["tcp://10.0.0.1:2375", "ssh://host", "unix://", "x", ""] {
            assert!(find(Some(invalid_url)).is_err(), "{invalid_url:?} was accepted");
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

        assert_eq!(read_docker_context_url(dir.path(), "lab").as_deref(), Some("unix:///lab.sock"));
        assert_eq!(read_docker_context_url(dir.path(), "other"), None);
    }
}
