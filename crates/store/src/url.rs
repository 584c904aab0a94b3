//! Where a member of a store answers.

use std::fmt;
use std::str::FromStr;

use netpipe_base::{Error, Result, escape_and_truncate};

/// The port of etcd's clients (IANA: etcd-client).
const DEFAULT_CLIENT_PORT: u16 = 2379;

/// The longest host name that DNS has (RFC 1035, 2.3.4).
const MAX_HOSTNAME_LEN: usize = 253;

/// The address of one member, as etcdctl's `--endpoints` takes it: `http://HOST:PORT`,
/// `https://HOST:PORT`, or `HOST:PORT` alone, which is https if anything of TLS is given. `srv:DOMAIN` and
/// `srv:DOMAIN/NAME` stand for all that the DNS has.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MemberEndpointUrl {
    tls: Option<bool>,
    /// As a URL has it: an IPv6 address is in brackets. All of it, if it is for the DNS.
    host: String,
    port: u16,
}

/// How the URL of a socket begins.
const UNIX_SCHEME_PREFIX: &str = "unix://";

/// How that of all members begins which the DNS has for a domain.
const SRV_SCHEME_PREFIX: &str = "srv:";

const URL_SYNTAX_HINT: &str =
    "write http://HOST:PORT or https://HOST:PORT, such as http://127.0.0.1:2379";

impl MemberEndpointUrl {
    /// The socket at which a member on this host answers; none if its path cannot be written as a
    /// URL.
    pub fn from_socket_path(path: &std::path::Path) -> Option<Self> {
        format!("{UNIX_SCHEME_PREFIX}{}", path.to_str()?)
            .parse()
            .ok()
    }

    /// The domain in which the members are found, and the name of their service there, if it is one.
    pub fn srv_domain_and_name(&self) -> Option<(&str, &str)> {
        let domain = self.host.strip_prefix(SRV_SCHEME_PREFIX)?;
        Some(domain.split_once('/').unwrap_or((domain, "")))
    }

    /// The URL to connect to; `secured` is whether one without a scheme is https.
    pub fn format_url(&self, secured: bool) -> String {
        if self.host.starts_with('/') {
            return format!("{UNIX_SCHEME_PREFIX}{}", self.host);
        }
        if self.srv_domain_and_name().is_some() {
            return self.host.clone();
        }
        let scheme = if self.tls.unwrap_or(secured) {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{}:{}", self.host, self.port)
    }
}

impl FromStr for MemberEndpointUrl {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let bad = |why| invalid_url_error(text, why);
        if let Some(path) = text.strip_prefix(UNIX_SCHEME_PREFIX) {
            // As long as an address of a socket can be (unix(7)).
            if !path.starts_with('/') || path.len() > 107 || path.contains(char::is_control) {
                return Err(bad("bad socket path"));
            }
            return Ok(Self {
                tls: Some(false),
                host: path.into(),
                port: 0,
            });
        }
        // A host may have that name, too.
        let is_port = |rest: &&str| rest.parse::<u16>().is_ok();
        if let Some(domain) = text
            .strip_prefix(SRV_SCHEME_PREFIX)
            .filter(|rest| !is_port(rest))
        {
            let (domain, name) = domain.split_once('/').unwrap_or((domain, "x"));
            if !is_valid_host(domain) || domain.starts_with('[') || !is_valid_host(name) {
                return Err(bad("write srv:DOMAIN, such as srv:example.com"));
            }
            return Ok(Self {
                tls: None,
                host: text.to_ascii_lowercase(),
                port: 0,
            });
        }
        let (tls, rest) = match text.split_once("://") {
            Some(("http", rest)) => (Some(false), rest),
            Some(("https", rest)) => (Some(true), rest),
            Some(_) => return Err(bad("it needs http:// or https://")),
            None => (None, text),
        };
        if rest.contains('@') {
            return Err(bad("specify the user with --kv-user"));
        }
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = match rest.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (
                host,
                port.parse()
                    .ok()
                    .filter(|port| *port != 0)
                    .ok_or_else(|| bad("bad port"))?,
            ),
            _ => (rest, DEFAULT_CLIENT_PORT),
        };
        if !is_valid_host(host) {
            return Err(bad("bad host"));
        }
        let host = host.to_ascii_lowercase();
        Ok(Self { tls, host, port })
    }
}

fn invalid_url_error(text: &str, why: &str) -> Error {
    // A password in it is not repeated.
    let start = text.split_once('@').map_or(text, |_| "…@…");
    let text = escape_and_truncate(start);
    Error::usage(format!("`{text}` is not a store's URL: {why}")).with_hint(URL_SYNTAX_HINT)
}

/// Whether it is a name, an IPv4 address, or an IPv6 address in brackets.
fn is_valid_host(text: &str) -> bool {
    match text.strip_prefix('[').map(|host| host.strip_suffix(']')) {
        Some(Some(ip)) => ip.parse::<std::net::Ipv6Addr>().is_ok(),
        Some(None) => false,
        None => {
            let fits = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            (1..=MAX_HOSTNAME_LEN).contains(&text.len()) && text.chars().all(fits)
        }
    }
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
            assert_eq!(
                text.parse::<MemberEndpointUrl>().unwrap().format_url(true),
                url,
                "{text}"
            );
        }
        assert_eq!(
            "a:1"
                .parse::<MemberEndpointUrl>()
                .unwrap()
                .format_url(false),
            "http://a:1"
        );
    }

    #[test]
    fn what_is_none_is_refused() {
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
            assert_eq!(error.exit_code(), 2, "{text}");
            assert!(!error.to_string().contains("secret"));
        }
    }
}
