//! Helpers for reading the files of systemd-networkd, NetworkManager and ifupdown, and for
//! formatting shell commands that write such files.
//!
//! Most hosts have only some of these files, so a file or directory that cannot be read counts as
//! empty.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use netpipe_base::{command, file, quote_word};

const MAX_FILE_BYTES: u64 = 256 * 1024;

pub fn read_or_empty(path: &Path) -> String {
    if !path.is_file() {
        return String::new();
    }
    let bytes = file::read_first_bytes(path, MAX_FILE_BYTES).unwrap_or_default();
    String::from_utf8_lossy_owned(bytes)
}

/// Lists a directory's entries, sorted by name. Empty if the directory cannot be read.
pub fn list_dir_sorted(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Returns the last component of `path`, or an empty string if there is none or it is not UTF-8.
pub fn file_name(path: &Path) -> &str {
    let name = path.file_name().and_then(|name| name.to_str());
    name.unwrap_or_default()
}

/// Returns whether a systemd service is running. A manager's files in /run are no proof, because
/// they remain after it stops.
pub fn is_systemd_service_running(service: &str) -> bool {
    fs::symlink_metadata(format!("/run/systemd/units/invocation:{service}.service")).is_ok()
}

/// Returns whether this thread is in PID 1's network namespace, where the network managers run. In
/// any other namespace, their interface indices and names refer to different links. Returns `true`
/// if PID 1 cannot be inspected.
pub fn is_in_init_netns() -> bool {
    let netns_inode = |task| fs::metadata(format!("/proc/{task}/ns/net")).map(|file| file.ino());
    let Ok(init_inode) = netns_inode("1") else {
        return true;
    };
    netns_inode("thread-self").is_ok_and(|inode| inode == init_inode)
}

/// A `key=value` line in the syntax of systemd.syntax(7), which NetworkManager's keyfiles share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IniEntry {
    pub section: String,
    pub key: String,
    pub value: String,
}

/// The entries of an INI-style file, in their original order and including repeated keys.
#[derive(Debug, Clone, Default)]
pub struct IniFile(pub Vec<IniEntry>);

impl IniFile {
    pub fn read(path: impl AsRef<Path>) -> Self {
        Self::parse(&read_or_empty(path.as_ref()))
    }

    pub fn parse(text: &str) -> Self {
        let mut entries = Vec::new();
        let mut section = "";
        // A backslash at the end of a line continues the line.
        let text = text.replace("\\\n", " ");

        for line in text.lines().map(str::trim) {
            if let Some(name) = line.strip_circumfix('[', ']') {
                section = name;
                // Sections such as `[Route]` can repeat, so keep each header as an entry with an
                // empty key.
                entries.push(IniEntry::new(section, "", ""));
            } else if let Some((key, value)) = line.split_once('=')
                && !line.starts_with(['#', ';', '='])
            {
                entries.push(IniEntry::new(section, key, value));
            }
        }
        Self(entries)
    }

    /// Returns the last value of a key, or `None` if it is missing or empty.
    pub fn get(&self, section: &str, key: &str) -> Option<&str> {
        self.0
            .iter()
            .rev()
            .find(|entry| entry.section == section && entry.key == key)
            .map(|entry| entry.value.as_str())
            .filter(|value| !value.is_empty())
    }

    pub fn section_entries<'a>(
        &'a self,
        section: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0
            .iter()
            .filter(move |entry| entry.section == section && !entry.key.is_empty())
            .map(|entry| (entry.key.as_str(), entry.value.as_str()))
    }
}

impl IniEntry {
    fn new(section: &str, key: &str, value: &str) -> Self {
        Self {
            section: section.to_owned(),
            key: key.trim().to_owned(),
            value: value.trim().to_owned(),
        }
    }
}

pub fn format_write_file_command<T: AsRef<str>>(
    path: &str,
    lines: impl IntoIterator<Item = T>,
) -> String {
    let lines = lines.into_iter().map(|line| line.as_ref().to_owned());
    format!("{} >{}", command!(r"printf '%s\n'", ..lines), quote_word(path))
}

#[cfg(test)]
mod tests {
    use super::{IniFile, format_write_file_command};

    #[test]
    fn the_last_value_counts_and_comments_do_not() {
        let text = "A=0\n[One]\r\n A = 1\n#A=2\n[Two]\nB=x \\\ny\n[One]\nA=3\nC=1\nC=\n[\n=\n";
        let settings = IniFile::parse(text);
        assert_eq!(settings.get("", "A"), Some("0"));
        assert_eq!(settings.get("One", "A"), Some("3"));
        assert_eq!(settings.get("One", "C"), None);
        assert_eq!(settings.get("Two", "B"), Some("x  y"));
    }

    #[test]
    fn a_shell_expands_nothing_of_a_file() {
        let command = format_write_file_command("/a b", ["[Match]", "Name=$(id)"]);
        assert_eq!(command, r"printf '%s\n' '[Match]' 'Name=$(id)' >'/a b'");
    }
}
