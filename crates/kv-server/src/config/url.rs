//! Where a member listens, and where it says that it does.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use netpipe_base::{Error, escape_and_truncate};

/// `http://HOST:PORT` or `https://HOST:PORT`; for clients also the path of a socket, `unix:///PATH`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberUrl {
    pub tls: bool,
    /// A name or an address, without the brackets of IPv6; or the path of a socket.
    pub host: String,
    /// The port; 0 is one of the kernel's choice.
    pub port: u16,
}

/// How the URL of a socket begins.
const UNIX_SCHEME: &str = "unix://";

/// The longest path that a socket can have (unix(7)).
const MAX_SOCKET_PATH_BYTES: usize = 107;

impl MemberUrl {
    /// The path, if it is a socket of this host.
    pub fn socket_path(&self) -> Option<&Path> {
        self.host.starts_with('/').then_some(Path::new(&self.host))
    }

    pub fn authority(&self) -> String {
        if self.socket_path().is_some() {
            self.host.clone()
        } else if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Whether only this host reaches it.
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost"
            || self
                .host
                .parse::<std::net::IpAddr>()
                .is_ok_and(|address| address.is_loopback())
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
        let wrong = || {
            Error::usage(format!(
                "`{}` is not a member's URL",
                escape_and_truncate(text)
            ))
            .with_hint("write it as http://HOST:PORT or https://HOST:PORT")
        };
        let (tls, rest) = match text.split_once("://") {
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            _ => return Err(wrong()),
        };
        let (host, port) = rest
            .trim_end_matches('/')
            .rsplit_once(':')
            .ok_or_else(wrong)?;
        let host = match host.strip_prefix('[') {
            Some(host) => host.strip_suffix(']').ok_or_else(wrong)?,
            None if host.contains(':') => return Err(wrong()),
            None => host,
        };
        let good = !host.is_empty()
            && host.len() <= 253
            && host
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || ".-_:%".contains(c));
        if !good {
            return Err(wrong());
        }
        Ok(Self {
            tls,
            host: host.into(),
            port: port.parse().map_err(|_| wrong())?,
        })
    }
}

/// The same list where clients connect: there may be sockets in it.
pub fn parse_tcp_and_unix_urls(text: &str, tls: bool) -> Result<Vec<MemberUrl>, Error> {
    let (sockets, others): (Vec<_>, Vec<_>) = text
        .split(',')
        .map(str::trim)
        .partition(|word| word.starts_with(UNIX_SCHEME));
    let socket = |word: &str| {
        let path = word.get(UNIX_SCHEME.len()..).unwrap_or_default();
        if !path.starts_with('/')
            || path.len() > MAX_SOCKET_PATH_BYTES
            || path.contains(char::is_control)
        {
            let wrong = format!("`{}` is not the URL of a socket", escape_and_truncate(word));
            return Err(
                Error::usage(wrong).with_hint("write unix:///PATH, as in unix:///run/etcd.sock")
            );
        }
        Ok(MemberUrl {
            tls: false,
            host: path.into(),
            port: 0,
        })
    };
    let sockets = sockets.into_iter().map(socket);
    let sockets: Vec<MemberUrl> = sockets.collect::<Result<_, _>>()?;
    Ok([parse_url_list(&others.join(","), tls)?, sockets].concat())
}

/// Reads a list separated by commas; a bare `HOST:PORT` is one with TLS if there is a certificate.
pub(super) fn parse_url_list(text: &str, tls: bool) -> Result<Vec<MemberUrl>, Error> {
    let words = text
        .split(',')
        .map(str::trim)
        .filter(|word| !word.is_empty());
    words
        .map(|word| match word.contains("://") {
            true => word.parse(),
            false if tls => format!("https://{word}").parse(),
            false => format!("http://{word}").parse(),
        })
        .collect()
}
