//! netpipe's lines in the resolv.conf(5) that an engine has made for a container.
//!
//! Each of them follows a comment that marks it, and the engine's lines stay, at most commented out. So
//! netpipe's can be found, replaced and removed.

use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::dns::divert::DOCKER_DNS_IP;
use crate::dry_run;

/// The most bytes of such a file.
const MAX_FILE_BYTES: u64 = 64 << 10;

const NETPIPE_MARKER_COMMENT: &str = "# netpipe's agent, for the names of other hosts' containers";
/// The start of an engine's line that is hidden.
const HIDDEN_BY_ACCESS_LIST_PREFIX: &str = "# hidden by netpipe, because of the list `out`: ";
const HIDDEN_FALLBACK_PREFIX: &str = "# hidden by netpipe, so that its names stay private: ";
const PID_COMMENT_PREFIX: &str = "; process ";

/// The domain below which netpipe answers all its names, and forwards none.
pub const INTERNAL_DOMAIN: &str = "netpipe.internal";

/// netpipe, as the first server of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetpipeNameserver {
    pub server: IpAddr,
    /// The container's process, through which netpipe reaches the engine's server. The container can
    /// write the file, so this is no more than a hint.
    pub process: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvConf {
    pub listed: Option<NetpipeNameserver>,
    /// Whether the engine's servers are commented out while netpipe is listed.
    pub is_alone: bool,
    /// The same for as long as netpipe's DNS server is in use. musl asks all servers at once.
    pub hides_fallback: bool,
    /// All lines but netpipe's.
    pub engines: String,
}

impl ResolvConf {
    pub fn read(path: &Path) -> io::Result<Self> {
        Ok(Self::parse(&open_and_read(path, false)?.1))
    }

    /// Whether Docker's server is the only one that the engine has named. A file with others is
    /// somebody's own.
    pub fn has_only_docker_nameserver(&self) -> bool {
        parse_nameservers(&self.engines) == [DOCKER_DNS_IP]
    }

    /// Writes the file if `edit` changes it.
    pub fn edit_file(path: &Path, edit: impl FnOnce(&mut Self)) -> io::Result<()> {
        let (file, text) = open_and_read(path, true)?;
        let before = Self::parse(&text);
        let mut after = before.clone();
        edit(&mut after);
        if after == before || dry_run::is_enabled() {
            return Ok(());
        }
        // The engine has mounted this very file, so it is written and not replaced. The container may
        // read it at any moment, so it is never empty, and never has a rest of the old text.
        let new = after.render();
        let padding = "\n".repeat(text.len().saturating_sub(new.len()));
        file.write_all_at(format!("{new}{padding}").as_bytes(), 0)?;
        file.set_len(new.len() as u64)
    }

    fn parse(text: &str) -> Self {
        let mut listed = None;
        let mut engines = String::new();
        let mut lines = text.split_inclusive('\n').peekable();
        while let Some(line) = lines.next() {
            let Some(note) = line.strip_prefix(NETPIPE_MARKER_COMMENT) else {
                engines += line
                    .trim_start_matches(HIDDEN_BY_ACCESS_LIST_PREFIX)
                    .trim_start_matches(HIDDEN_FALLBACK_PREFIX);
                continue;
            };
            let process = note.strip_prefix(PID_COMMENT_PREFIX);
            let process = process.and_then(|number| number.trim().parse().ok());
            let is_own =
                |line: &&str| !parse_nameservers(line).is_empty() || line.contains(INTERNAL_DOMAIN);
            let server = lines
                .next_if(is_own)
                .and_then(|line| parse_nameservers(line).pop());
            listed = listed.or(server.map(|server| NetpipeNameserver { server, process }));
        }
        let is_alone = text
            .lines()
            .any(|line| line.starts_with(HIDDEN_BY_ACCESS_LIST_PREFIX));
        Self {
            listed,
            is_alone,
            hides_fallback: text.contains(HIDDEN_FALLBACK_PREFIX),
            engines,
        }
    }

    fn render(&self) -> String {
        let engines = &self.engines;
        let Some(NetpipeNameserver { server, process }) = self.listed else {
            return engines.clone();
        };
        let note = process.map_or_else(String::new, |pid| format!("{PID_COMMENT_PREFIX}{pid}"));
        let mut text = format!("{NETPIPE_MARKER_COMMENT}{note}\nnameserver {server}\n");
        for line in engines.split_inclusive('\n') {
            for (is_hidden, mark) in [
                (self.is_alone, HIDDEN_BY_ACCESS_LIST_PREFIX),
                (self.hides_fallback, HIDDEN_FALLBACK_PREFIX),
            ] {
                text.extend((is_hidden && !parse_nameservers(line).is_empty()).then_some(mark));
            }
            text += line;
        }
        match search_list_with_netpipe_domain_first(engines).as_slice() {
            [] => text,
            // Resolvers take the last such line.
            all => format!(
                "{}\n{NETPIPE_MARKER_COMMENT}\nsearch {}\n",
                strip_trailing_newline(&text),
                all.join(" ")
            ),
        }
    }
}

fn strip_trailing_newline(text: &str) -> &str {
    text.strip_suffix('\n').unwrap_or(text)
}

/// Opens a regular file, not through a link. The container may hold a lease on it, for which nobody waits.
pub(super) fn open_and_read(path: &Path, writes: bool) -> io::Result<(File, String)> {
    let mut options = File::options();
    options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    let file = options.read(true).write(writes).open(path)?;
    let mut text = String::new();
    if !file.metadata()?.is_file()
        || (&file).take(MAX_FILE_BYTES).read_to_string(&mut text)? as u64 == MAX_FILE_BYTES
    {
        let why = "it is no file of less than 64 KiB";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok((file, text))
}

/// The words behind the keyword, of each line that has one of these.
fn parse_directive_args<'t>(text: &'t str, keywords: &[&str]) -> Vec<Vec<&'t str>> {
    let lines = text.lines().map(str::split_whitespace);
    let lines = lines.filter_map(|mut words| keywords.contains(&words.next()?).then_some(words));
    lines.map(Iterator::collect).collect()
}

pub fn parse_nameservers(text: &str) -> Vec<IpAddr> {
    let lines = parse_directive_args(text, &["nameserver"]).into_iter();
    let words = lines.filter_map(|words| words.first()?.split('%').next());
    words.filter_map(|word| word.parse().ok()).collect()
}

/// The search list as the file has it.
pub fn parse_search_domains(text: &str) -> Vec<&str> {
    let last = parse_directive_args(text, &["search", "domain"]).pop();
    last.unwrap_or_default()
}

/// The search list of a file with [`INTERNAL_DOMAIN`] first, so that no wildcard in another domain hides a
/// container; empty if short names are asked first as they are. `ndots:0` would do that too, but
/// makes musl ignore the list.
pub fn search_list_with_netpipe_domain_first(text: &str) -> Vec<&str> {
    let mut options = parse_directive_args(text, &["options"])
        .into_iter()
        .flatten();
    let is_asked_first = options.rfind(|word| word.starts_with("ndots:")) == Some("ndots:0");
    let mut domains = parse_search_domains(text);
    domains.retain(|domain| ![".", INTERNAL_DOMAIN].contains(domain) && !is_asked_first);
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
    fn netpipes_lines_come_and_go_without_a_trace() {
        let server = "10.0.0.1".parse().unwrap();
        for engines in [
            "",
            "nameserver 127.0.0.11\noptions ndots:0\n",
            "# Generated\n\nnameserver 192.0.2.1\nsearch a.test b.test\noptions rotate\n\n",
        ] {
            for process in [None, Some(7)] {
                let file = ResolvConf {
                    hides_fallback: engines.starts_with('#'),
                    listed: Some(NetpipeNameserver { server, process }),
                    is_alone: process.is_some() && !engines.is_empty(),
                    engines: engines.into(),
                };
                let text = file.render();
                let is_only = super::parse_nameservers(&text) == [server];
                let hides = file.is_alone || file.hides_fallback;
                assert_eq!(is_only, hides || engines.is_empty());
                assert_eq!(text.lines().nth(1), Some("nameserver 10.0.0.1"));
                assert_eq!(ResolvConf::parse(&text), file);
                // The container adds a line.
                let added = ResolvConf::parse(&format!("{text}options edns0\n"));
                assert_eq!(added.engines, format!("{engines}options edns0\n"));
            }
        }
        let bare = ResolvConf::parse(&format!(
            "{NETPIPE_MARKER_COMMENT}\noptions edns0\n{NETPIPE_MARKER_COMMENT}"
        ));
        assert_eq!((bare.listed, &*bare.engines), (None, "options edns0\n"));
    }

    #[test]
    fn the_agents_domain_is_searched_first() {
        for (text, wanted) in [
            ("nameserver 192.0.2.1", ""),
            ("search .", ""),
            ("search a b\noptions ndots:5", "netpipe.internal a b"),
            ("search a\ndomain\tb", "netpipe.internal b"),
            ("search netpipe.internal a", "netpipe.internal a"),
            ("search a\noptions ndots:2 ndots:0", ""),
        ] {
            assert_eq!(
                search_list_with_netpipe_domain_first(text).join(" "),
                wanted,
                "{text}"
            );
        }
    }
}
