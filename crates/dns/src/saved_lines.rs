//! A bounded set of lines in a file, which survives the server's restart.

use std::io::Write as _;
use std::path::PathBuf;
use std::{fs, io};

use crate::newest::Newest;
use netpipe_base::private_file;

/// The most lines that are remembered. docs/dns.md states this number.
const MOST: usize = 10_000;

#[derive(Default)]
pub struct SavedLines {
    /// Each with its line end.
    pub all: Newest<String, ()>,
    file: PathBuf,
    written: usize,
}

impl SavedLines {
    pub fn read(file: PathBuf) -> Self {
        let (text, mut all) = (
            fs::read_to_string(&file).unwrap_or_default(),
            Newest::default(),
        );
        for line in text.split_inclusive('\n') {
            all.insert(line.into(), (), MOST);
        }
        let written = text.lines().count();
        Self { all, file, written }
    }

    /// Makes a line the newest. If the file cannot be written, the line lasts until the server ends.
    pub fn add(&mut self, line: String) {
        let is_new = self.all.get(&line).is_none();
        self.all.insert(line.clone(), (), MOST);
        if is_new {
            let _ = self.append(line);
        }
    }

    fn append(&mut self, mut text: String) -> io::Result<()> {
        let mut file = private_file().create(true).append(true).open(&self.file)?;
        self.written += 1;
        if self.written > 2 * MOST {
            let newest = Vec::from_iter(self.all.iter().map(|(line, ())| line.as_str()));
            (text, self.written) = (newest.into_iter().rev().collect(), MOST);
            file.set_len(0)?;
        }
        file.write_all(text.as_bytes())
    }
}
