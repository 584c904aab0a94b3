//! The URLs on which `netpipe kv serve` listens, and which it advertises to others.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use netpipe_base::{Error, escape_and_truncate};

/// A URL of a member: `http://HOST:PORT` or `https://HOST:PORT`. A client URL may also be a Unix
/// socket, `unix:///PATH`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberUrl {
    pub tls: bool,
    /// A host name, an IP address (IPv6 without brackets), or the path of a Unix socket.
    pub host: String,
    /// The TCP port. 0 lets the kernel choose, and is also the value for a Unix socket.
    pub port: u16,
}

const UNIX_SCHEME: &str = "unix://";

/// The maximum length of a Unix socket's path (unix(7)).
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// The maximum length of a host name (RFC 1035).
pub(super) const MAX_HOST_NAME_LEN: usize = 253;

impl MemberUrl {
    /// Returns the socket's path, or `None` for a TCP URL.
    pub fn socket_path(&self) -> Option<&Path> {
        self.host.starts_with('/').then_some(Path::new(&self.host))
    }

    /// Returns `HOST:PORT`, or the path of a Unix socket.
    pub fn authority(&self) -> String {
        if self.socket_path().is_some() {
            self.host.clone()
        } else if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    pub fn is_loopback(&self) -> bool {
        self.host == "localhost"
            || self.host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
    }
}

impl fmt::Display for MemberUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match (self.socket_path(), self.tls) {
            (Some(_), _) => UNIX_SCHEME,
            (None, true) => "https://",
            (None, false) => "http://",
        };
        write!(f, "{scheme}{}", self.authority())
    }
}

impl FromStr for MemberUrl {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid_url_error = || {
            Error::usage(format!("`{}` is not a member's URL", escape_and_truncate(text)))
                .with_hint("write it as http://HOST:PORT or https://HOST:PORT")
        };

        let (tls, rest) = match text.split_once("://") {
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            _ => return Err(invalid_url_error()),
        };
        let (host, port) =
            rest.trim_end_matches('/').rsplit_once(':').ok_or_else(invalid_url_error)?;
        // An IPv6 address must be in brackets, which are not stored.
        let host = match host.strip_prefix('[') {
            Some(host) => host.strip_suffix(']').ok_or_else(invalid_url_error)?,
            None if host.contains(':') => return Err(invalid_url_error()),
            None => host,
        };

        let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_:%".contains(c);
        if host.is_empty() || host.len() > MAX_HOST_NAME_LEN || !host.chars().all(is_allowed) {
            return Err(invalid_url_error());
        }

        Ok(Self { tls, host: host.into(), port: port.parse().map_err(|_| invalid_url_error())? })
    }
}

/// Parses a comma-separated list of client URLs, which may include Unix sockets. The sockets come
/// last in the result.
pub fn parse_tcp_and_unix_urls(text: &str, tls_by_default: bool) -> Result<Vec<MemberUrl>, Error> {
    let (sockets, tcp_urls): (Vec<_>, Vec<_>) =
        text.split(',').map(str::trim).partition(|url| url.starts_with(UNIX_SCHEME));

    let sockets: Vec<MemberUrl> =
        sockets.into_iter().map(parse_socket_url).collect::<Result<_, _>>()?;
    let mut urls = parse_url_list(&tcp_urls.join(","), tls_by_default)?;
    urls.extend(sockets);
    Ok(urls)
}

fn parse_socket_url(url: &str) -> Result<MemberUrl, Error> {
    let path = url.get(UNIX_SCHEME.len()..).unwrap_or_default();
    let is_valid_path = path.starts_with('/')
        && path.len() <= MAX_SOCKET_PATH_BYTES
        && !path.contains(char::is_control);
    if !is_valid_path {
        let message = format!("`{}` is not the URL of a socket", escape_and_truncate(url));
        return Err(
            Error::usage(message).with_hint("write unix:///PATH, as in unix:///run/etcd.sock")
        );
    }

    Ok(MemberUrl { tls: false, host: path.into(), port: 0 })
}

/// Parses a comma-separated list of URLs. A bare `HOST:PORT` becomes `https://` if `tls_by_default`
/// is set, and otherwise `http://`.
pub(super) fn parse_url_list(text: &str, tls_by_default: bool) -> Result<Vec<MemberUrl>, Error> {
    text.split(',')
        .map(str::trim)
        .filter(|url| !url.is_empty())
        .map(|url| parse_with_default_scheme(url, tls_by_default))
        .collect()
}

fn parse_with_default_scheme(url: &str, tls_by_default: bool) -> Result<MemberUrl, Error> {
    if url.contains("://") {
        url.parse()
    } else if tls_by_default {
        format!("https://{url}").parse()
    } else {
        format!("http://{url}").parse()
    }
}
