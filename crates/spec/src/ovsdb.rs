//! Two settings for Open vSwitch: where its database server listens, and which datapath a bridge
//! uses.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::{invalid_value_error, keyword_enum, serde_as_text};
use netpipe_base::{Error, Result};

/// The default TCP port of OVSDB (IANA; ovs-vsctl(8)).
const DEFAULT_PORT: u16 = 6640;

/// The maximum length of a Unix socket path: `sun_path` in unix(7), minus the NUL.
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// The address of an OVSDB server on this host, which Open vSwitch calls a remote. The syntax is
/// that of `ovs-vsctl --db`: `unix:/PATH` or `tcp:127.0.0.1[:PORT]`. Servers on other hosts are not
/// allowed, because they would name links that do not exist here.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum OvsdbRemote {
    Unix(PathBuf),
    Tcp(SocketAddr),
}

impl FromStr for OvsdbRemote {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid = |reason: &str| {
            let hint = "write unix:/PATH, such as unix:/var/run/openvswitch/db.sock";
            invalid_value_error(
                text,
                format_args!("the address of an OVSDB server: {reason}"),
                hint,
            )
        };

        match text.strip_prefix("tcp:") {
            Some(address) => parse_loopback_tcp_remote(address).map_err(invalid),
            None => parse_unix_remote(text).map_err(invalid),
        }
    }
}

fn parse_unix_remote(text: &str) -> Result<OvsdbRemote, &'static str> {
    let path = match text.split_once(':') {
        None => text,
        // A bare path may itself contain a colon.
        Some(_) if text.starts_with('/') => text,
        Some(("unix", path)) => path.trim_prefix("//"),
        Some(("ssl", _)) => return Err("netpipe does not support TLS for OVSDB"),
        Some(("punix" | "ptcp" | "pssl", _)) => {
            return Err("it is a listening address, not one to connect to");
        }
        Some(_) => return Err("unknown connection method"),
    };

    if !path.starts_with('/') {
        return Err("the path is not absolute");
    }
    if path.contains(char::is_control) {
        return Err("the path has a control character");
    }
    if path.len() > MAX_SOCKET_PATH_BYTES {
        return Err("the path is longer than 107 bytes");
    }

    // Normalise the path: with two leading slashes, it would be printed like the host part of a URL.
    Ok(OvsdbRemote::Unix(Path::new(path).components().collect()))
}

fn parse_loopback_tcp_remote(text: &str) -> Result<OvsdbRemote, &'static str> {
    let unbracketed = text.trim_start_matches('[').trim_end_matches(']');
    let address = if let Ok(address) = text.parse::<SocketAddr>() {
        address
    } else if let Ok(ip) = unbracketed.parse::<IpAddr>() {
        SocketAddr::new(ip, DEFAULT_PORT)
    } else {
        return Err("`tcp:` needs an IP address, and may have a port");
    };

    if !address.ip().is_loopback() {
        return Err("it is not a loopback address");
    }
    if address.port() == 0 {
        return Err("the port must not be 0");
    }
    Ok(OvsdbRemote::Tcp(address))
}

impl fmt::Display for OvsdbRemote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
            Self::Tcp(address) => write!(f, "tcp:{address}"),
        }
    }
}

serde_as_text!(OvsdbRemote);

keyword_enum! {
    /// The datapath type of an Open vSwitch bridge (`datapath_type` in ovs-vswitchd.conf.db(5)).
    OvsDatapath, "a type of datapath",
    "write `system` for the kernel's, or `netdev` for the daemon's own",
    {
        /// The kernel datapath, provided by the `openvswitch` module.
        System = "system",
        /// The userspace datapath, which runs in the ovs-vswitchd daemon.
        Netdev = "netdev",
    }
}
