//! Reads the files of network managers, and words commands that write some.

use netpipe_base::file;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub use netpipe_context::command_line::shell_quote;

/// The most bytes read of a file.
const MAX_FILE_BYTES: u64 = 256 * 1024;

/// A file's text; empty if it cannot be read.
pub fn read_or_empty(path: &Path) -> String {
    let bytes = path
        .is_file()
        .then(|| file::read_first_bytes(path, MAX_FILE_BYTES).ok());
    String::from_utf8_lossy(&bytes.flatten().unwrap_or_default()).into_owned()
}

/// A directory's entries, sorted by name.
pub fn list_dir_sorted(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let all = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut all: Vec<_> = all.map(|entry| entry.path()).collect();
    all.sort();
    all
}

pub fn file_name(path: &Path) -> &str {
    let name = path.file_name().and_then(|name| name.to_str());
    name.unwrap_or_default()
}

/// Whether systemd runs a service. A manager's files in /run outlive it.
pub fn is_systemd_service_running(service: &str) -> bool {
    fs::symlink_metadata(format!("/run/systemd/units/invocation:{service}.service")).is_ok()
}

/// Whether this is the network namespace of the managers. In another, their indices and names mean
/// other links.
pub fn is_in_init_netns() -> bool {
    let id = |task| fs::metadata(format!("/proc/{task}/ns/net")).map(|file| file.ino());
    id("1")
        .ok()
        .is_none_or(|init| id("thread-self").ok() == Some(init))
}

/// A line `key=value` in the syntax of systemd.syntax(7), which keyfiles share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IniEntry {
    pub section: String,
    pub key: String,
    pub value: String,
}

#[derive(Debug, Clone, Default)]
pub struct IniFile(pub Vec<IniEntry>);

impl IniFile {
    pub fn read(path: impl AsRef<Path>) -> Self {
        Self::parse(&read_or_empty(path.as_ref()))
    }

    pub fn parse(text: &str) -> Self {
        let mut all = Vec::new();
        let mut section = "";
        let text = text.replace("\\\n", " ");
        for line in text.lines().map(str::trim) {
            if let Some(name) = line.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
                section = name;
                // Sections such as [Route] repeat, so each header is kept, as a setting without a key.
                all.push(IniEntry::new(section, "", ""));
            } else if let Some((key, value)) = line.split_once('=')
                && !line.starts_with(['#', ';', '='])
            {
                all.push(IniEntry::new(section, key, value));
            }
        }
        Self(all)
    }

    /// The last value of a key.
    pub fn get(&self, section: &str, key: &str) -> Option<&str> {
        let mut all = self.0.iter().rev();
        let found = all.find(|one| one.section == section && one.key == key);
        found
            .map(|one| one.value.as_str())
            .filter(|it| !it.is_empty())
    }

    /// The keys and values of a section.
    pub fn section_entries<'a>(
        &'a self,
        section: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        let all = self.0.iter();
        let all = all.filter(move |one| one.section == section && !one.key.is_empty());
        all.map(|one| (one.key.as_str(), one.value.as_str()))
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

/// Words, each quoted for a shell.
pub fn shell_join<T: AsRef<str>>(all: impl IntoIterator<Item = T>) -> String {
    let all = all
        .into_iter()
        .map(|one| shell_quote(one.as_ref()).into_owned());
    all.collect::<Vec<_>>().join(" ")
}

/// The command that writes a file with these lines.
pub fn format_write_file_command<T: AsRef<str>>(
    path: &str,
    lines: impl IntoIterator<Item = T>,
) -> String {
    format!(
        "printf '%s\\n' {} >{}",
        shell_join(lines),
        shell_quote(path)
    )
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
