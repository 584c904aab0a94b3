//! Edits netpipe's lines in the resolv.conf(5) file that an engine has created for a container.
//!
//! Each of netpipe's lines follows a marker comment, and the engine's lines are kept, at most
//! commented out. So netpipe's lines can always be found, replaced and removed. For example:
//!
//! ```text
//! # netpipe's agent, for the names of other hosts' containers; process 4711
//! nameserver 10.0.0.1
//! # hidden by netpipe, so that its names stay private: nameserver 192.0.2.1
//! options rotate
//! ```

use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::dns::divert::DOCKER_DNS_IP;
use crate::dry_run;

/// The size limit for a `resolv.conf` or `hosts` file, in bytes.
const MAX_FILE_BYTES: u64 = 64 << 10;

const NETPIPE_MARKER_COMMENT: &str = "# netpipe's agent, for the names of other hosts' containers";
/// The prefix that comments out an engine's line because of an outbound access list.
const HIDDEN_BY_ACCESS_LIST_PREFIX: &str = "# hidden by netpipe, because of the list `out`: ";
const HIDDEN_FALLBACK_PREFIX: &str = "# hidden by netpipe, so that its names stay private: ";
/// Precedes the servers of the network's `--dns`, and lists them.
const NETWORK_MARKER_COMMENT: &str = "# the DNS servers of netpipe's network:";
const HIDDEN_BY_NETWORK_PREFIX: &str = "# replaced by the servers of netpipe's network: ";
const PID_COMMENT_PREFIX: &str = "; process ";

/// The domain below which netpipe answers all its names, and forwards none.
pub const INTERNAL_DOMAIN: &str = "netpipe.internal";

/// netpipe's entry as the first name server in a `resolv.conf`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetpipeNameserver {
    pub server: IpAddr,
    /// The PID of the container's process, through whose namespace netpipe reaches the engine's DNS
    /// server. The container can write the file, so this is only a hint.
    pub process: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvConf {
    /// netpipe's entry, or `None` if netpipe is not listed.
    pub netpipe_server: Option<NetpipeNameserver>,
    /// Whether the engine's servers are commented out because the container's outbound access list
    /// must not be bypassed.
    pub is_only_server: bool,
    /// Whether the engine's servers are commented out so that they never see queries for netpipe's
    /// names. Listing netpipe first is not enough, because musl queries all servers at once.
    pub hides_fallback: bool,
    /// The network's servers, which replace the engine's. They are listed only without netpipe's
    /// own server, which forwards to them.
    pub network_servers: Vec<IpAddr>,
    /// The file's text without netpipe's lines.
    pub engine_lines: String,
}

impl ResolvConf {
    pub fn read(path: &Path) -> io::Result<Self> {
        let writable = false;
        let (_, text) = open_and_read(path, writable)?;
        Ok(Self::parse(&text))
    }

    /// Returns whether Docker's embedded server is the only name server that the engine has listed.
    /// A file with other servers has been customised.
    pub fn has_only_docker_nameserver(&self) -> bool {
        parse_nameservers(&self.engine_lines) == [DOCKER_DNS_IP]
    }

    /// Returns whether the engine's first server is Podman's own, aardvark-dns, whose networks have
    /// this search domain.
    pub fn lists_podman_dns_server(&self) -> bool {
        parse_search_domains(&self.engine_lines).contains(&"dns.podman")
    }

    /// Writes the file if `edit` changes it.
    pub fn edit_file(path: &Path, edit: impl FnOnce(&mut Self)) -> io::Result<()> {
        let writable = true;
        let (file, text) = open_and_read(path, writable)?;
        let before = Self::parse(&text);
        let mut after = before.clone();
        edit(&mut after);

        if after == before || dry_run::is_enabled() {
            return Ok(());
        }

        // Write in place instead of replacing the file, because the engine has bind-mounted this
        // inode. The container may read the file at any moment, so pad the new text: the file is
        // then never empty and never ends in leftover old text.
        let new = after.render();
        let padding = "\n".repeat(text.len().saturating_sub(new.len()));
        file.write_all_at(format!("{new}{padding}").as_bytes(), 0)?;
        file.set_len(new.len() as u64)
    }

    fn parse(text: &str) -> Self {
        let mut netpipe_server = None;
        let mut network_servers = Vec::new();
        let mut engine_lines = String::new();
        let mut lines = text.split_inclusive('\n').peekable();
        while let Some(line) = lines.next() {
            if let Some(list) = line.strip_prefix(NETWORK_MARKER_COMMENT) {
                network_servers = list.split_whitespace().flat_map(str::parse).collect();
                for server in &network_servers {
                    lines.next_if(|line| parse_nameservers(line) == [*server]);
                }
                continue;
            }
            let Some(marker_suffix) = line.strip_prefix(NETPIPE_MARKER_COMMENT) else {
                engine_lines += line
                    .trim_start_matches(HIDDEN_BY_ACCESS_LIST_PREFIX)
                    .trim_start_matches(HIDDEN_FALLBACK_PREFIX)
                    .trim_start_matches(HIDDEN_BY_NETWORK_PREFIX);
                continue;
            };

            // The line after netpipe's marker comment is its own `nameserver` or `search` line. If
            // several name servers are marked, keep only the first.
            if let Some(marked_line) = lines.next_if(|line| may_be_netpipe_line(line))
                && netpipe_server.is_none()
            {
                netpipe_server = parse_netpipe_nameserver_line(marker_suffix, marked_line);
            }
        }

        let is_only_server =
            text.lines().any(|line| line.starts_with(HIDDEN_BY_ACCESS_LIST_PREFIX));
        Self {
            netpipe_server,
            is_only_server,
            hides_fallback: text.contains(HIDDEN_FALLBACK_PREFIX),
            network_servers,
            engine_lines,
        }
    }

    fn render(&self) -> String {
        let engine_lines = &self.engine_lines;
        let lists_netpipe = self.netpipe_server.is_some();
        let mut text = self.render_own_nameservers();
        for line in engine_lines.split_inclusive('\n') {
            let is_nameserver = !parse_nameservers(line).is_empty();
            for (is_hidden, prefix) in [
                (lists_netpipe && self.is_only_server, HIDDEN_BY_ACCESS_LIST_PREFIX),
                (lists_netpipe && self.hides_fallback, HIDDEN_FALLBACK_PREFIX),
                (!self.network_servers.is_empty(), HIDDEN_BY_NETWORK_PREFIX),
            ] {
                if is_nameserver && is_hidden {
                    text += prefix;
                }
            }
            text += line;
        }
        if !lists_netpipe {
            return text;
        }

        match search_list_with_netpipe_domain_first(engine_lines).as_slice() {
            [] => text,
            // Append the `search` line, because resolvers use the last one.
            domains => format!(
                "{}\n{NETPIPE_MARKER_COMMENT}\nsearch {}\n",
                text.trim_suffix('\n'),
                domains.join(" ")
            ),
        }
    }

    fn render_own_nameservers(&self) -> String {
        let mut lines = Vec::new();
        if let Some(NetpipeNameserver { server, process }) = self.netpipe_server {
            let pid_comment = process.map_or_default(|pid| format!("{PID_COMMENT_PREFIX}{pid}"));
            lines.push(format!("{NETPIPE_MARKER_COMMENT}{pid_comment}\nnameserver {server}\n"));
        }
        let servers = Vec::from_iter(self.network_servers.iter().map(IpAddr::to_string));
        if !servers.is_empty() {
            lines.push(format!("{NETWORK_MARKER_COMMENT} {}\n", servers.join(" ")));
        }
        if self.netpipe_server.is_none() {
            lines.extend(servers.iter().map(|server| format!("nameserver {server}\n")));
        }
        lines.concat()
    }
}

fn may_be_netpipe_line(line: &str) -> bool {
    !parse_nameservers(line).is_empty() || line.contains(INTERNAL_DOMAIN)
}

/// Parses netpipe's `nameserver` line. `marker_suffix` is the rest of the marker comment above it.
fn parse_netpipe_nameserver_line(marker_suffix: &str, line: &str) -> Option<NetpipeNameserver> {
    let server = parse_nameservers(line).pop()?;
    let pid_text = marker_suffix.strip_prefix(PID_COMMENT_PREFIX);
    let process = pid_text.and_then(|pid| pid.trim().parse().ok());
    Some(NetpipeNameserver { server, process })
}

/// Opens and reads a regular file smaller than `MAX_FILE_BYTES`, unless `path` itself is a symlink.
/// Opens it nonblocking, so that a file lease held by the container cannot stall netpipe.
pub(super) fn open_and_read(path: &Path, writable: bool) -> io::Result<(File, String)> {
    let mut options = File::options();
    options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    let file = options.read(true).write(writable).open(path)?;

    let invalid_file_error = || {
        let message = "not a regular file smaller than 64 KiB";
        io::Error::new(io::ErrorKind::InvalidData, message)
    };
    if !file.metadata()?.is_file() {
        return Err(invalid_file_error());
    }

    let mut text = String::new();
    let length = (&file).take(MAX_FILE_BYTES).read_to_string(&mut text)?;
    if length as u64 == MAX_FILE_BYTES {
        return Err(invalid_file_error());
    }
    Ok((file, text))
}

fn parse_directive_args<'t>(text: &'t str, keywords: &[&str]) -> Vec<Vec<&'t str>> {
    let mut directives = Vec::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        if words.next().is_some_and(|keyword| keywords.contains(&keyword)) {
            directives.push(words.collect());
        }
    }
    directives
}

/// Returns the addresses of the `nameserver` lines, without any IPv6 zone such as `%eth0`.
pub fn parse_nameservers(text: &str) -> Vec<IpAddr> {
    parse_directive_args(text, &["nameserver"])
        .into_iter()
        .filter_map(|args| args.first()?.split('%').next())
        .filter_map(|address| address.parse().ok())
        .collect()
}

/// Returns the file's search list, from its last `search` or `domain` line.
pub fn parse_search_domains(text: &str) -> Vec<&str> {
    let last = parse_directive_args(text, &["search", "domain"]).pop();
    last.unwrap_or_default()
}

/// Returns the file's search list with [`INTERNAL_DOMAIN`] first, so that a wildcard in another
/// domain cannot hide a container.
///
/// An empty list means that the file's own list may stay. That is the case if it has no search
/// domains or has `ndots:0`, because short names are then queried unchanged first. netpipe does not
/// set `ndots:0` itself, because that makes musl ignore the search list.
pub fn search_list_with_netpipe_domain_first(text: &str) -> Vec<&str> {
    let mut options = parse_directive_args(text, &["options"]).into_iter().flatten();
    let has_ndots_zero = options.rfind(|word| word.starts_with("ndots:")) == Some("ndots:0");
    if has_ndots_zero {
        return Vec::new();
    }

    let mut domains = parse_search_domains(text);
    domains.retain(|domain| ![".", INTERNAL_DOMAIN].contains(domain));
    if !domains.is_empty() {
        domains.insert(0, INTERNAL_DOMAIN);
    }
    domains
}

#[cfg(test)]
mod tests {
    use super::{
        NETPIPE_MARKER_COMMENT, NetpipeNameserver, ResolvConf,
        search_list_with_netpipe_domain_first,
    };

    #[test]
    fn parsing_a_rendered_file_restores_the_engines_lines() {
        let server = "10.0.0.1".parse().unwrap();
        for engine_lines in [
            "",
            "nameserver 127.0.0.11\noptions ndots:0\n",
            "# Generated\n\nnameserver 192.0.2.1\nsearch a.test b.test\noptions rotate\n\n",
        ] {
            for process in [None, Some(7)] {
                // Vary the two flags with the inputs. They can be parsed back only if the engine
                // has listed a server.
                let file = ResolvConf {
                    hides_fallback: engine_lines.starts_with('#'),
                    netpipe_server: Some(NetpipeNameserver { server, process }),
                    is_only_server: process.is_some() && !engine_lines.is_empty(),
                    network_servers: Vec::new(),
                    engine_lines: engine_lines.into(),
                };

                let text = file.render();
                let is_only_server = super::parse_nameservers(&text) == [server];
                let hides_engine_servers = file.is_only_server || file.hides_fallback;
                assert_eq!(is_only_server, hides_engine_servers || engine_lines.is_empty());
                assert_eq!(text.lines().nth(1), Some("nameserver 10.0.0.1"));
                assert_eq!(ResolvConf::parse(&text), file);

                // The container adds a line.
                let added = ResolvConf::parse(&format!("{text}options edns0\n"));
                assert_eq!(added.engine_lines, format!("{engine_lines}options edns0\n"));
            }
        }
    }

    #[test]
    fn a_networks_servers_replace_the_engines_and_yield_to_netpipes() {
        let engine_lines = "nameserver 192.0.2.1\nsearch a.test\n";
        let mut file = ResolvConf::parse(engine_lines);
        file.network_servers = vec![[192, 0, 2, 53].into(), [192, 0, 2, 1].into()];
        assert_eq!(super::parse_nameservers(&file.render()), file.network_servers);
        assert_eq!(ResolvConf::parse(&file.render()), file);

        let server = [10, 0, 0, 1].into();
        file.netpipe_server = Some(NetpipeNameserver { server, process: None });
        file.is_only_server = true;
        assert_eq!(super::parse_nameservers(&file.render()), [server]);
        assert_eq!(ResolvConf::parse(&file.render()), file);

        file.netpipe_server = None;
        file.network_servers.clear();
        assert_eq!(file.render(), engine_lines);
    }

    #[test]
    fn a_marker_without_a_netpipe_line_is_dropped_alone() {
        let bare = ResolvConf::parse(&format!(
            "{NETPIPE_MARKER_COMMENT}\noptions edns0\n{NETPIPE_MARKER_COMMENT}"
        ));
        assert_eq!((bare.netpipe_server, &*bare.engine_lines), (None, "options edns0\n"));
    }

    #[test]
    fn the_agents_domain_is_searched_first() {
        for (text, expected) in [
            ("nameserver 192.0.2.1", ""),
            ("search .", ""),
            ("search a b\noptions ndots:5", "netpipe.internal a b"),
            ("search a\ndomain\tb", "netpipe.internal b"),
            ("search netpipe.internal a", "netpipe.internal a"),
            ("search a\noptions ndots:2 ndots:0", ""),
        ] {
            assert_eq!(search_list_with_netpipe_domain_first(text).join(" "), expected, "{text}");
        }
    }
}
