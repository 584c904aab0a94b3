//! Open vSwitch: the address of its database, and its types of datapath.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::{invalid_value_error, keyword_enum, serde_as_text};
use netpipe_base::{Error, Result};

/// The port of OVSDB (IANA; ovs-vsctl(8)).
const DEFAULT_PORT: u16 = 6640;

/// The longest path of a socket: `sun_path` in unix(7), less the NUL.
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// The address of an OVSDB server of this host, as ovs-vsctl's `--db` takes it:
/// `unix:/PATH`, or `tcp:127.0.0.1[:PORT]`. A server of another host would name links that
/// are not here.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum OvsdbRemote {
    /// A unix socket.
    Unix(PathBuf),
    /// A port of the loopback interface.
    Tcp(SocketAddr),
}

impl FromStr for OvsdbRemote {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let bad = |why: &str| {
            let hint = "write unix:/PATH, such as unix:/var/run/openvswitch/db.sock";
            invalid_value_error(
                text,
                format_args!("the address of an OVSDB server: {why}"),
                hint,
            )
        };
        if let Some(rest) = text.strip_prefix("tcp:") {
            return parse_loopback_tcp_remote(rest).map_err(bad);
        }
        let path = match text.split_once(':') {
            Some(("unix", path)) => path.strip_prefix("//").unwrap_or(path),
            Some(("ssl", _)) => return Err(bad("netpipe speaks no TLS to it")),
            Some(("punix" | "ptcp" | "pssl", _)) => {
                return Err(bad("it is one that a server listens at"));
            }
            Some((before, _)) if !before.starts_with('/') => return Err(bad("no such method")),
            _ => text,
        };
        match path {
            _ if !path.starts_with('/') => Err(bad("the path is not absolute")),
            _ if path.contains(char::is_control) => Err(bad("the path has a control character")),
            _ if path.len() > MAX_SOCKET_PATH_BYTES => {
                Err(bad("the path is longer than 107 bytes"))
            }
            // With two slashes at its start, the path would be printed as a URL's host.
            _ => Ok(Self::Unix(Path::new(path).components().collect())),
        }
    }
}

fn parse_loopback_tcp_remote(text: &str) -> Result<OvsdbRemote, &'static str> {
    let bare = text.trim_start_matches('[').trim_end_matches(']');
    let address = match (text.parse::<SocketAddr>(), bare.parse::<IpAddr>()) {
        (Ok(address), _) => address,
        (Err(_), Ok(ip)) => SocketAddr::new(ip, DEFAULT_PORT),
        _ => return Err("`tcp:` needs an IP address, and may have a port"),
    };
    if address.ip().is_loopback() && address.port() != 0 {
        Ok(OvsdbRemote::Tcp(address))
    } else {
        Err("it is not this host's own")
    }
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
    /// The type of an Open vSwitch's datapath (ovs-vswitchd.conf.db(5), `datapath_type`).
    OvsDatapath, "a type of datapath",
    "write `system` for the kernel's, or `netdev` for the daemon's own",
    {
        /// The kernel's, of its module openvswitch.
        System = "system",
        /// The daemon's own.
        Netdev = "netdev",
    }
}
