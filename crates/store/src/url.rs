//! Parses and formats the address at which a client reaches a member of a shared store.

use std::fmt;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::str::FromStr;

use netpipe_base::{Error, Result, escape_and_truncate};

/// etcd's default client port (IANA: etcd-client).
pub const DEFAULT_CLIENT_PORT: u16 = 2379;

/// The maximum length of a DNS name (RFC 1035, 2.3.4).
const MAX_HOSTNAME_LEN: usize = 253;

/// The maximum length of a Unix socket's path (unix(7)).
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// A member's address, in the syntax of etcdctl's `--endpoints`: `http://HOST:PORT`,
/// `https://HOST:PORT`, `unix:///PATH`, or `HOST:PORT`, which uses TLS if any TLS option is set.
/// `srv:DOMAIN` and `srv:DOMAIN/NAME` mean all members in the domain's SRV records.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MemberEndpointUrl {
    /// Whether the scheme is `https`; `None` for `HOST:PORT` and `srv:` endpoints, which have no
    /// such scheme.
    tls: Option<bool>,
    /// The host, with an IPv6 address in brackets; or a Unix socket's path; or the whole `srv:…`
    /// text. `kind` tells them apart.
    host: String,
    /// The TCP port; 0 for a Unix socket or an `srv:` endpoint.
    port: u16,
}

const UNIX_SCHEME_PREFIX: &str = "unix://";

const SRV_SCHEME_PREFIX: &str = "srv:";

const URL_SYNTAX_HINT: &str =
    "write http://HOST:PORT or https://HOST:PORT, such as http://127.0.0.1:2379";

enum EndpointKind {
    Tcp,
    UnixSocket,
    Srv,
}

impl MemberEndpointUrl {
    /// Returns the URL of a Unix socket, or `None` if the path cannot be expressed as a URL.
    pub fn from_socket_path(path: &std::path::Path) -> Option<Self> {
        format!("{UNIX_SCHEME_PREFIX}{}", path.to_str()?).parse().ok()
    }

    /// Returns the domain and the service name (empty if absent) of an `srv:` endpoint, and
    /// otherwise `None`.
    pub fn srv_domain_and_name(&self) -> Option<(&str, &str)> {
        let domain = self.host.strip_prefix(SRV_SCHEME_PREFIX)?;
        Some(domain.split_once('/').unwrap_or((domain, "")))
    }

    /// Returns the URL to connect to. An endpoint without a scheme gets `https` if `default_to_tls`
    /// is set.
    pub fn format_url(&self, default_to_tls: bool) -> String {
        match self.kind() {
            EndpointKind::UnixSocket => format!("{UNIX_SCHEME_PREFIX}{}", self.host),
            EndpointKind::Srv => self.host.clone(),
            EndpointKind::Tcp => {
                let use_tls = self.tls.unwrap_or(default_to_tls);
                let scheme = if use_tls { "https" } else { "http" };
                format!("{scheme}://{}:{}", self.host, self.port)
            }
        }
    }

    /// Returns `None` for a Unix socket and for an `srv:` endpoint.
    pub fn tcp_port(&self) -> Option<u16> {
        matches!(self.kind(), EndpointKind::Tcp).then_some(self.port)
    }

    /// Returns whether `resolve_addresses` has to look up a name.
    pub fn needs_dns(&self) -> bool {
        let is_socket = matches!(self.kind(), EndpointKind::UnixSocket);
        !is_socket && self.host_without_ipv6_brackets().parse::<IpAddr>().is_err()
    }

    /// Returns all TCP addresses of this endpoint, or none if its name does not resolve.
    pub fn resolve_addresses(&self) -> Vec<SocketAddr> {
        #[cfg(feature = "etcd")]
        if let Some((domain, name)) = self.srv_domain_and_name() {
            use crate::etcd::srv::{CLIENT_SERVICE_NAME, lookup_service_urls};

            let urls = lookup_service_urls(CLIENT_SERVICE_NAME, name, domain).unwrap_or_default();
            let members = urls.iter().filter_map(|url| url.parse::<Self>().ok());
            return members.flat_map(|url| url.resolve_addresses()).collect();
        }

        let Some(port) = self.tcp_port() else {
            return Vec::new();
        };
        let addresses = (self.host_without_ipv6_brackets(), port).to_socket_addrs();
        addresses.into_iter().flatten().collect()
    }

    fn host_without_ipv6_brackets(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }

    fn kind(&self) -> EndpointKind {
        if self.host.starts_with('/') {
            EndpointKind::UnixSocket
        } else if self.host.starts_with(SRV_SCHEME_PREFIX) {
            EndpointKind::Srv
        } else {
            EndpointKind::Tcp
        }
    }
}

impl FromStr for MemberEndpointUrl {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let result = if let Some(path) = text.strip_prefix(UNIX_SCHEME_PREFIX) {
            parse_socket_endpoint(path)
        } else if let Some(service) = strip_srv_scheme(text) {
            parse_srv_endpoint(text, service)
        } else {
            parse_tcp_endpoint(text)
        };
        result.map_err(|reason| invalid_url_error(text, reason))
    }
}

/// An endpoint, or the reason why a text is not one.
type ParseResult = std::result::Result<MemberEndpointUrl, &'static str>;

fn parse_socket_endpoint(path: &str) -> ParseResult {
    let is_valid = path.starts_with('/')
        && path.len() <= MAX_SOCKET_PATH_BYTES
        && !path.contains(char::is_control);
    if !is_valid {
        return Err("bad socket path");
    }
    Ok(MemberEndpointUrl { tls: Some(false), host: path.into(), port: 0 })
}

/// Returns what follows `srv:`. Returns `None` for `srv:2379`, which is a host named `srv` with a
/// port.
fn strip_srv_scheme(text: &str) -> Option<&str> {
    text.strip_prefix(SRV_SCHEME_PREFIX).filter(|rest| rest.parse::<u16>().is_err())
}

/// Parses an `srv:DOMAIN` or `srv:DOMAIN/NAME` endpoint. `text` is the whole endpoint, and
/// `service` is the part after `srv:`.
fn parse_srv_endpoint(text: &str, service: &str) -> ParseResult {
    let is_domain = |text: &str| is_valid_host(text) && !text.starts_with('[');
    let is_valid = match service.split_once('/') {
        Some((domain, name)) => is_domain(domain) && is_valid_host(name),
        None => is_domain(service),
    };
    if !is_valid {
        return Err("write srv:DOMAIN, such as srv:example.com");
    }
    Ok(MemberEndpointUrl { tls: None, host: text.to_ascii_lowercase(), port: 0 })
}

/// Parses `[SCHEME://]HOST[:PORT]`.
fn parse_tcp_endpoint(text: &str) -> ParseResult {
    let (tls, rest) = match text.split_once("://") {
        Some(("http", rest)) => (Some(false), rest),
        Some(("https", rest)) => (Some(true), rest),
        Some(_) => return Err("it needs http:// or https://"),
        None => (None, text),
    };
    if rest.contains('@') {
        return Err("specify the user with --kv-user");
    }

    let rest = rest.strip_suffix('/').unwrap_or(rest);
    let (host, port) = match rest.rsplit_once(':') {
        // A colon inside the brackets of an IPv6 address does not start a port.
        Some((host, port)) if !port.ends_with(']') => {
            let port = port.parse::<u16>().ok().filter(|port| *port != 0);
            (host, port.ok_or("bad port")?)
        }
        _ => (rest, DEFAULT_CLIENT_PORT),
    };
    if !is_valid_host(host) {
        return Err("bad host");
    }

    let host = host.to_ascii_lowercase();
    Ok(MemberEndpointUrl { tls, host, port })
}

fn invalid_url_error(text: &str, reason: &str) -> Error {
    // Hide a URL that contains `@`, because it may include a password.
    let redacted = if text.contains('@') { "…@…" } else { text };
    let text = escape_and_truncate(redacted);
    Error::usage(format!("`{text}` is not a store's URL: {reason}")).with_hint(URL_SYNTAX_HINT)
}

fn is_valid_host(text: &str) -> bool {
    if let Some(rest) = text.strip_prefix('[') {
        let address = rest.strip_suffix(']');
        return address.is_some_and(|ip| ip.parse::<std::net::Ipv6Addr>().is_ok());
    }

    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    (1..=MAX_HOSTNAME_LEN).contains(&text.len()) && text.chars().all(is_allowed)
}

impl fmt::Display for MemberEndpointUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.tls {
            Some(tls) => f.write_str(&self.format_url(tls)),
            None if self.srv_domain_and_name().is_some() => f.write_str(&self.host),
            None => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::MemberEndpointUrl;

    #[test]
    fn addresses_are_read_as_etcdctl_does() {
        for (text, url) in [
            ("http://127.0.0.1:2379", "http://127.0.0.1:2379"),
            ("https://Db.example:1/", "https://db.example:1"),
            ("127.0.0.1", "https://127.0.0.1:2379"),
            ("etcd-0.etcd:23790", "https://etcd-0.etcd:23790"),
            ("http://[::1]:2379", "http://[::1]:2379"),
            ("http://[fd00::1]", "http://[fd00::1]:2379"),
            ("unix:///run/Kv.sock", "unix:///run/Kv.sock"),
            ("srv:Example.com/blue", "srv:example.com/blue"),
            ("srv:2379", "https://srv:2379"),
        ] {
            assert_eq!(text.parse::<MemberEndpointUrl>().unwrap().format_url(true), url, "{text}");
        }
        assert_eq!("a:1".parse::<MemberEndpointUrl>().unwrap().format_url(false), "http://a:1");
    }

    #[test]
    fn invalid_urls_are_usage_errors_that_hide_passwords() {
        for text in [
            "",
            "http://",
            "unix://run/etcd.sock",
            "srv:",
            "srv:a b",
            "ftp://a:1",
            "http://a:0",
            "http://a:70000",
            "http://a:b",
            "http://::1:2379",
            "http://[::1",
            "http://a/b",
            "http://a b",
            "http://a\n:1",
            "http://root:secret@a:1",
        ] {
            let error = text.parse::<MemberEndpointUrl>().unwrap_err();
            // 2 is the exit code of a usage error.
            assert_eq!(error.exit_code(), 2, "{text}");
            assert!(!error.to_string().contains("secret"));
        }
    }
}
