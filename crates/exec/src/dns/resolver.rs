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

use crate::dns::divert::DOCKERS;
use crate::pretend;

/// The most bytes of such a file.
const LONGEST: u64 = 64 << 10;

const MARK: &str = "# netpipe's agent, for the names of other hosts' containers";
/// The start of an engine's line that is hidden.
const HIDDEN: &str = "# hidden by netpipe, because of the list `out`: ";
const FALLBACK: &str = "# hidden by netpipe, so that its names stay private: ";
const PROCESS: &str = "; process ";

/// The domain below which netpipe answers all its names, and forwards none.
pub const DOMAIN: &str = "netpipe.internal";

/// netpipe, as the first server of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    pub server: IpAddr,
    /// The container's process, through which netpipe reaches the engine's server. The container can
    /// write the file, so this is no more than a hint.
    pub process: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvConf {
    pub listed: Option<Listed>,
    /// Whether the engine's servers are commented out while netpipe is listed.
    pub is_alone: bool,
    /// The same for as long as netpipe's DNS server is in use. musl asks all servers at once.
    pub hides_fallback: bool,
    /// All lines but netpipe's.
    pub engines: String,
}

impl ResolvConf {
    pub fn read(path: &Path) -> io::Result<Self> {
        Ok(Self::parse(&open(path, false)?.1))
    }

    /// Whether Docker's server is the only one that the engine has named. A file with others is
    /// somebody's own.
    pub fn has_only_dockers(&self) -> bool {
        servers(&self.engines) == [DOCKERS]
    }

    /// Writes the file if `edit` changes it.
    pub fn edit(path: &Path, edit: impl FnOnce(&mut Self)) -> io::Result<()> {
        let (file, text) = open(path, true)?;
        let before = Self::parse(&text);
        let mut after = before.clone();
        edit(&mut after);
        if after == before || pretend::is_on() {
            return Ok(());
        }
        // The engine has mounted this very file, so it is written and not replaced. The container may
        // read it at any moment, so it is never empty, and never has a rest of the old text.
        let new = after.text();
        let padding = "\n".repeat(text.len().saturating_sub(new.len()));
        file.write_all_at(format!("{new}{padding}").as_bytes(), 0)?;
        file.set_len(new.len() as u64)
    }

    fn parse(text: &str) -> Self {
        let (mut listed, mut engines) = (None, String::new());
        let mut lines = text.split_inclusive('\n').peekable();
        while let Some(line) = lines.next() {
            let Some(note) = line.strip_prefix(MARK) else {
                engines += line.trim_start_matches(HIDDEN).trim_start_matches(FALLBACK);
                continue;
            };
            let process = note.strip_prefix(PROCESS);
            let process = process.and_then(|number| number.trim().parse().ok());
            let is_own = |line: &&str| !servers(line).is_empty() || line.contains(DOMAIN);
            let server = lines.next_if(is_own).and_then(|line| servers(line).pop());
            listed = listed.or(server.map(|server| Listed { server, process }));
        }
        let is_alone = text.lines().any(|line| line.starts_with(HIDDEN));
        Self {
            listed,
            is_alone,
            hides_fallback: text.contains(FALLBACK),
            engines,
        }
    }

    fn text(&self) -> String {
        let engines = &self.engines;
        let Some(Listed { server, process }) = self.listed else {
            return engines.clone();
        };
        let note = process.map_or_else(String::new, |pid| format!("{PROCESS}{pid}"));
        let mut text = format!("{MARK}{note}\nnameserver {server}\n");
        for line in engines.split_inclusive('\n') {
            for (is_hidden, mark) in [(self.is_alone, HIDDEN), (self.hides_fallback, FALLBACK)] {
                text.extend((is_hidden && !servers(line).is_empty()).then_some(mark));
            }
            text += line;
        }
        match search(engines).as_slice() {
            [] => text,
            // Resolvers take the last such line.
            all => format!("{}\n{MARK}\nsearch {}\n", chomped(&text), all.join(" ")),
        }
    }
}

fn chomped(text: &str) -> &str {
    text.strip_suffix('\n').unwrap_or(text)
}

/// Opens a regular file, not through a link. The container may hold a lease on it, for which nobody waits.
pub(super) fn open(path: &Path, writes: bool) -> io::Result<(File, String)> {
    let mut options = File::options();
    options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    let file = options.read(true).write(writes).open(path)?;
    let mut text = String::new();
    if !file.metadata()?.is_file()
        || (&file).take(LONGEST).read_to_string(&mut text)? as u64 == LONGEST
    {
        let why = "it is no file of less than 64 KiB";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok((file, text))
}

/// The words behind the keyword, of each line that has one of these.
fn values<'t>(text: &'t str, keywords: &[&str]) -> Vec<Vec<&'t str>> {
    let lines = text.lines().map(str::split_whitespace);
    let lines = lines.filter_map(|mut words| keywords.contains(&words.next()?).then_some(words));
    lines.map(Iterator::collect).collect()
}

pub fn servers(text: &str) -> Vec<IpAddr> {
    let lines = values(text, &["nameserver"]).into_iter();
    let words = lines.filter_map(|words| words.first()?.split('%').next());
    words.filter_map(|word| word.parse().ok()).collect()
}

/// The search list as the file has it.
pub fn domains(text: &str) -> Vec<&str> {
    let last = values(text, &["search", "domain"]).pop();
    last.unwrap_or_default()
}

/// The search list of a file with [`DOMAIN`] first, so that no wildcard in another domain hides a
/// container; empty if short names are asked first as they are. `ndots:0` would do that too, but
/// makes musl ignore the list.
pub fn search(text: &str) -> Vec<&str> {
    let mut options = values(text, &["options"]).into_iter().flatten();
    let is_asked_first = options.rfind(|word| word.starts_with("ndots:")) == Some("ndots:0");
    let mut domains = domains(text);
    domains.retain(|domain| ![".", DOMAIN].contains(domain) && !is_asked_first);
    if !domains.is_empty() {
        domains.insert(0, DOMAIN);
    }
    domains
}

#[cfg(test)]
mod tests {
    use super::{Listed, MARK, ResolvConf, search};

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
                    listed: Some(Listed { server, process }),
                    is_alone: process.is_some() && !engines.is_empty(),
                    engines: engines.into(),
                };
                let text = file.text();
                let is_only = super::servers(&text) == [server];
                let hides = file.is_alone || file.hides_fallback;
                assert_eq!(is_only, hides || engines.is_empty());
                assert_eq!(text.lines().nth(1), Some("nameserver 10.0.0.1"));
                assert_eq!(ResolvConf::parse(&text), file);
                // The container adds a line.
                let added = ResolvConf::parse(&format!("{text}options edns0\n"));
                assert_eq!(added.engines, format!("{engines}options edns0\n"));
            }
        }
        let bare = ResolvConf::parse(&format!("{MARK}\noptions edns0\n{MARK}"));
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
            assert_eq!(search(text).join(" "), wanted, "{text}");
        }
    }
}
