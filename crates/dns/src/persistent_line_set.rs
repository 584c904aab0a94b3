//! A bounded set of lines that is kept in a file, so that it survives a restart of the DNS server.
//!
//! Evicting a line changes only the set in memory, and the file is rewritten once most of its lines
//! are evicted. The file is plain text, so that an administrator can delete a line, and damage
//! costs only the lines that it touches.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;

use crate::bounded_map::BoundedMap;
use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _, private_open_options};

/// The number of lines down to which [`PersistentLineSet::evict_oldest_unused`] evicts. docs/dns.md
/// states this number.
const SOFT_MAX_LINES: usize = 10_000;

/// The maximum number of lines, even if all of them are in use.
const HARD_MAX_LINES: usize = 100_000;

/// The maximum number of lines that one call of [`PersistentLineSet::evict_oldest_unused`]
/// examines, because queries are blocked meanwhile.
const MAX_LINES_PER_TRIM: usize = 1024;

#[derive(Default)]
pub struct PersistentLineSet {
    /// The lines, each including its newline.
    pub lines: BoundedMap<String, ()>,
    file: PathBuf,
    /// The number of lines in the file, including evicted lines that have not been compacted away.
    lines_in_file: usize,
    /// Whether the file could not be read. Such a file is never replaced, because its lines would
    /// be lost.
    is_unreadable: bool,
    /// Whether the file may end in the middle of a line, as after a power cut or on a full disk.
    is_torn: bool,
}

impl PersistentLineSet {
    pub fn load(file: PathBuf) -> Self {
        let read_result = file::none_if_not_found(fs::read(&file));
        if let Err(error) = &read_result {
            tracing::warn!(%error, "cannot read `{}`, so earlier names are unknown", file.display());
        }
        let mut set = Self { file, is_unreadable: read_result.is_err(), ..Self::default() };

        let bytes = read_result.ok().flatten().unwrap_or_default();
        for line in String::from_utf8_lossy(&bytes).split_inclusive('\n') {
            set.lines_in_file += 1;
            set.is_torn = !line.ends_with('\n');
            // Normalise the line ending: an editor may have left out the last newline.
            set.lines.insert(format!("{}\n", line.trim_end()), (), HARD_MAX_LINES);
        }
        set
    }

    /// Adds a line, which must end in a newline, or marks it as the newest. If the file cannot be
    /// written, the line is only kept until the server exits.
    pub fn add(&mut self, line: String) {
        let is_known = self.lines.get(&line).is_some();
        if is_known {
            self.lines.insert(line, (), HARD_MAX_LINES);
            return;
        }

        self.lines.insert(line.clone(), (), HARD_MAX_LINES);
        let write_result = self.append_or_compact_file(&line);
        self.is_torn = write_result.is_err();
    }

    /// Evicts the oldest lines beyond `SOFT_MAX_LINES`. A line that is in use is marked as the
    /// newest instead.
    pub fn evict_oldest_unused(&mut self, is_in_use: impl Fn(&str) -> bool) {
        for _ in 0..MAX_LINES_PER_TRIM {
            if self.lines.len() <= SOFT_MAX_LINES {
                return;
            }
            let Some(line) = self.lines.oldest_key().cloned() else {
                return;
            };
            self.lines.remove(&line);
            if is_in_use(&line) {
                self.lines.insert(line, (), HARD_MAX_LINES);
            }
        }
    }

    fn append_or_compact_file(&mut self, line: &str) -> Result<()> {
        self.lines_in_file += 1;
        let is_mostly_evicted = self.lines_in_file > 2 * self.lines.len().max(SOFT_MAX_LINES);
        if is_mostly_evicted && !self.is_unreadable {
            self.rewrite_file()
        } else {
            self.append_to_file(line)
        }
    }

    fn rewrite_file(&mut self) -> Result<()> {
        let newest_first = Vec::from_iter(self.lines.iter().map(|(line, ())| line.as_str()));
        let text: String = newest_first.into_iter().rev().collect();
        self.lines_in_file = self.lines.len();
        file::write_atomically(&self.file, text.as_bytes(), FileMode::Private, Durability::Synced)
    }

    fn append_to_file(&self, line: &str) -> Result<()> {
        let text = format!("{}{line}", if self.is_torn { "\n" } else { "" });
        private_open_options()
            .create(true)
            .append(true)
            .open(&self.file)
            .and_then(|mut file| file.write_all(text.as_bytes()))
            .or_file_error("write", &self.file)
    }
}

#[cfg(test)]
mod tests {
    use super::{PersistentLineSet, SOFT_MAX_LINES};

    fn contains_line(lines: &PersistentLineSet, line: &str) -> bool {
        lines.lines.get(&format!("{line}\n")).is_some()
    }

    #[test]
    fn a_line_in_use_outlasts_any_number_of_others_and_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lines");
        let mut lines = PersistentLineSet::load(path.clone());
        lines.add("db\n".into());
        for number in 0..3 * SOFT_MAX_LINES {
            lines.add(format!("job{number}\n"));
            lines.evict_oldest_unused(|line| line == "db\n");
        }
        assert_eq!(lines.lines.len(), SOFT_MAX_LINES);

        let lines = PersistentLineSet::load(path);
        assert!(contains_line(&lines, "db") && !contains_line(&lines, "job0"));
        assert!(lines.lines_in_file <= 2 * SOFT_MAX_LINES + 2);
    }

    #[test]
    fn damage_costs_only_the_damaged_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lines");
        std::fs::write(&path, b"db\n\xff\xfe\nweb\nhal").unwrap();
        PersistentLineSet::load(path.clone()).add("api\n".into());

        let lines = PersistentLineSet::load(path);
        assert!(["db", "web", "api"].iter().all(|line| contains_line(&lines, line)));
    }
}
