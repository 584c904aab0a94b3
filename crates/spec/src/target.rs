//! Parses the `TARGET` argument. Nothing is looked up here, so the target need not exist.
//!
//! A container may be named `host`, so commands that also accept the host itself parse a
//! `TargetArg`, which leaves the question open until the containers can be looked up:
//!
//! | Text | `TargetArg` | Meaning |
//! |---|---|---|
//! | `host` | `HostWord` | the container named `host` if it exists, or else this host |
//! | `/proc/self/ns/net` | `Exact(Target::Host)` | always this host; records use this form |
//! | `host@NAME` | `Exact(Target::Container(..))` | the host NAME, as a member of a network |

use std::borrow::Cow;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::{invalid_value_error, is_valid_name, parse_digits_only_number};
use netpipe_base::{Error, Result};

/// The directory in which iproute2 keeps named network namespaces (ip-netns(8)).
pub const NETNS_DIR: &str = "/run/netns";

/// The TARGET that means this host, unless a container is named `host`.
pub const HOST_KEYWORD: &str = "host";

/// The unambiguous TARGET for this host, which no container can have as a name. Records store the
/// host in this form too.
pub const HOST_NETNS_PATH: &str = "/proc/self/ns/net";

/// The highest process ID that the kernel can be configured for (`PID_MAX_LIMIT`).
const MAX_PID: u32 = 4_194_304;

/// The maximum length of a file name (`NAME_MAX`).
const MAX_FILE_NAME_BYTES: usize = 255;

/// The maximum length of a path: `PATH_MAX` minus the terminating NUL.
const MAX_PATH_BYTES: usize = 4095;

const MAX_CGROUP_PATH_BYTES: usize = 1024;
const MAX_CONTAINER_NAME_BYTES: usize = 255;
const MAX_HOST_NAME_BYTES: usize = 253;

/// A network namespace as the user names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Target {
    /// A container of the engine, by name, id or id prefix: `web` or `docker:web`.
    Container(String),
    /// The namespace of a process: `pid:4242`.
    Pid(u32),
    /// A named namespace: `netns:blue` is /run/netns/blue.
    Netns(String),
    /// The processes of a control group, such as an LXC container's: `cgroup:web`, or
    /// `cgroup:lxc/web` where several groups end in `web`.
    Cgroup(String),
    /// A namespace file: `/proc/4242/ns/net`.
    Path(PathBuf),
    /// This host, as a member of a tenant's network. `FromStr` never produces this variant, so no
    /// name or path from a container engine can select the host. Only a [`TargetArg`] or a record
    /// is parsed into it.
    Host,
}

impl FromStr for Target {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        // A path is recognised first, because it may contain a colon that would otherwise be taken
        // for a prefix.
        if text.starts_with('/') {
            return parse_path_target(text);
        }

        match text.split_once(':') {
            None => parse_container_target(text),
            Some(("docker", rest)) => parse_container_target(rest),
            Some(("pid", rest)) => parse_pid_target(rest),
            Some(("netns", rest)) => parse_named_netns_target(rest),
            Some(("cgroup", rest)) => parse_cgroup_target(rest),
            Some(("path", rest)) if rest.starts_with('/') => parse_path_target(rest),
            Some((kind, _)) => Err(invalid_value_error(
                kind,
                "a kind of target",
                "the kinds are `docker:`, `pid:`, `netns:`, `cgroup:` and a path that starts \
                 with /",
            )),
        }
    }
}

/// The TARGET of a command or topology entry that also accepts this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TargetArg {
    /// The bare word `host`: the container named `host` if it exists, and otherwise this host.
    HostWord,
    /// Any other argument, whose meaning does not depend on which containers exist.
    Exact(Target),
}

impl TargetArg {
    /// Converts the argument into a target, reading the bare word `host` as a container's name.
    pub fn into_target_with_host_as_container_name(self) -> Target {
        match self {
            Self::HostWord => Target::Container(HOST_KEYWORD.into()),
            Self::Exact(target) => target,
        }
    }
}

impl FromStr for TargetArg {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if text == HOST_KEYWORD {
            return Ok(Self::HostWord);
        }

        // `host@<NAME>` has no variant of its own, and travels as a container's name. That is safe,
        // because no real container can have a name with `@`.
        if is_host_at_name_syntax(text) {
            return Ok(Self::Exact(Target::Container(text.into())));
        }

        Target::from_stored_text(text).map(Self::Exact)
    }
}

/// Returns whether `text` is `host@NAME`. The command `netpipe denied`, which lists blocked
/// connections, uses this form for a host that has joined a network.
fn is_host_at_name_syntax(text: &str) -> bool {
    let Some(host_name) = text.strip_prefix("host@") else {
        return false;
    };
    let symbols = "._-";
    is_valid_name(host_name, MAX_HOST_NAME_BYTES, symbols, symbols)
}

impl Target {
    /// Returns the target's text for store keys and records. Unlike `Display`, this text
    /// distinguishes this host from a container named `host`.
    pub fn to_stored_text(&self) -> Cow<'_, str> {
        match self {
            Self::Host => HOST_NETNS_PATH.into(),
            Self::Container(name) => name.into(),
            other => other.to_string().into(),
        }
    }

    /// Parses the text that [`Target::to_stored_text`] produces.
    pub fn from_stored_text(text: &str) -> Result<Self> {
        Ok(match text.parse()? {
            Self::Path(path) if path == Path::new(HOST_NETNS_PATH) => Self::Host,
            other => other,
        })
    }

    /// Returns whether the target is identified by a process ID, which the kernel may later reuse
    /// for another process.
    pub fn is_pid_based(&self) -> bool {
        match self {
            Self::Container(_) | Self::Netns(_) | Self::Cgroup(_) | Self::Host => false,
            Self::Pid(_) => true,
            Self::Path(path) => is_in_proc_pid_dir(path),
        }
    }

    /// Returns the path of the target's namespace file. Returns `None` for this host, and for a
    /// container or a cgroup, whose process must be looked up first.
    pub fn netns_path(&self) -> Option<PathBuf> {
        match self {
            Self::Container(_) | Self::Cgroup(_) | Self::Host => None,
            Self::Pid(pid) => Some(format!("/proc/{pid}/ns/net").into()),
            Self::Netns(name) => Some(Path::new(NETNS_DIR).join(name)),
            Self::Path(path) => Some(path.clone()),
        }
    }
}

fn is_in_proc_pid_dir(path: &Path) -> bool {
    let Ok(under_proc) = path.strip_prefix("/proc") else {
        return false;
    };
    let Some(directory) = under_proc.iter().next().and_then(|name| name.to_str()) else {
        return false;
    };
    !directory.is_empty() && directory.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses a container name as Docker and Podman accept it. Container IDs are valid names too.
fn parse_container_target(text: &str) -> Result<Target> {
    let hint = "TARGET is a container's name or id, `pid:N`, `netns:NAME`, `cgroup:NAME`, or the \
                path of a namespace file";
    let first_symbols = "";
    let later_symbols = "_.-";
    if is_valid_name(text, MAX_CONTAINER_NAME_BYTES, first_symbols, later_symbols) {
        Ok(Target::Container(text.to_owned()))
    } else {
        Err(invalid_value_error(text, "a container name", hint))
    }
}

fn parse_pid_target(text: &str) -> Result<Target> {
    let pid = parse_digits_only_number(text).filter(|pid| (1..=MAX_PID).contains(pid));
    let hint = "write it as in `pid:4242`, from 1 to 4194304";
    pid.map(Target::Pid).ok_or_else(|| invalid_value_error(text, "a process id", hint))
}

/// Returns whether `name` is safe to use as a single path component below a trusted directory.
fn is_valid_file_name(name: &str) -> bool {
    (1..=MAX_FILE_NAME_BYTES).contains(&name.len())
        && !matches!(name, "." | "..")
        && name.chars().all(|c| c.is_ascii_graphic() && c != '/')
}

fn parse_named_netns_target(text: &str) -> Result<Target> {
    if is_valid_file_name(text) && !text.starts_with('-') {
        Ok(Target::Netns(text.to_owned()))
    } else {
        Err(invalid_value_error(
            text,
            "the name of a network namespace",
            "`netns list` shows those that exist",
        ))
    }
}

fn parse_cgroup_target(text: &str) -> Result<Target> {
    let hint = "write it as in `cgroup:web`, or with groups above it: `cgroup:lxc/web`";
    // Each part of the path must be a plain file name, which rules out `..` and a leading slash.
    if text.len() <= MAX_CGROUP_PATH_BYTES && text.split('/').all(is_valid_file_name) {
        Ok(Target::Cgroup(text.to_owned()))
    } else {
        Err(invalid_value_error(text, "the name of a control group", hint))
    }
}

/// Parses an absolute path. A file directly in `/run/netns` gives `Target::Netns`, and any other
/// path gives `Target::Path`.
fn parse_path_target(text: &str) -> Result<Target> {
    if text.contains(char::is_control) || text.len() > MAX_PATH_BYTES {
        let hint = "specify the path of a namespace file, such as /proc/4242/ns/net";
        return Err(invalid_value_error(text, "a usable path", hint));
    }

    // Both spellings of a named namespace, `/run/netns/<NAME>` and `netns:<NAME>`, must be the same
    // target.
    let under_netns_dir = Path::new(text).strip_prefix(NETNS_DIR).ok();
    match under_netns_dir.and_then(Path::to_str) {
        Some(name) if !name.is_empty() && !name.contains('/') => parse_named_netns_target(name),
        _ => Ok(Target::Path(text.into())),
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Container(name) => f.write_str(name),
            Self::Pid(pid) => write!(f, "pid:{pid}"),
            Self::Netns(name) => write!(f, "netns:{name}"),
            Self::Cgroup(name) => write!(f, "cgroup:{name}"),
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Host => f.write_str(HOST_KEYWORD),
        }
    }
}

impl serde::Serialize for Target {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&self.to_stored_text())
    }
}

impl<'de> serde::Deserialize<'de> for Target {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let text = String::deserialize(input)?;
        Self::from_stored_text(&text).map_err(serde::de::Error::custom)
    }
}
