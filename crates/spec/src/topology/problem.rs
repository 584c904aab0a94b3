//! The mistakes in a file, each with its place.

use std::fmt;

use netpipe_base::{Error, Result};

/// A place in a file, both counted from one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct FilePosition {
    pub line: usize,
    /// The character in it.
    pub column: usize,
}

impl fmt::Display for FilePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.line, self.column)
    }
}

/// One thing that is wrong.
#[derive(Debug)]
pub struct FileProblem {
    pub spot: FilePosition,
    /// Which part of the topology that is, such as `attachments.web[0].mtu`; empty for the
    /// file as a whole.
    pub path: String,
    /// The mistake, and its remedy.
    pub error: Error,
}

impl FileProblem {
    /// The same as an error that names file and place.
    pub fn into_located_error(self, file: &str) -> Error {
        let Self { spot, path, error } = self;
        if path.is_empty() {
            error.with_prefix(&format!("{file}:{spot}"))
        } else {
            error.with_prefix(&format!("{file}:{spot}: {path}"))
        }
    }
}

/// How many are kept: a file that is no topology at all has something wrong in every line.
const MAX_PROBLEMS: usize = 50;

/// All that is wrong with a file.
#[derive(Debug, Default)]
pub struct FileProblems {
    all: Vec<FileProblem>,
    left_out: usize,
}

impl FileProblems {
    pub fn add(&mut self, position: FilePosition, path: &str, error: Error) {
        self.add_lazily(position, path, || error);
    }

    /// Adds one that takes a while to word, if it is kept.
    pub fn add_lazily(
        &mut self,
        position: FilePosition,
        path: &str,
        error: impl FnOnce() -> Error,
    ) {
        if self.all.len() == MAX_PROBLEMS {
            self.left_out += 1;
            return;
        }
        self.all.push(FileProblem {
            spot: position,
            path: path.to_owned(),
            error: error(),
        });
    }

    /// The value, or none after its mistake was added.
    pub fn ok_or_add<T>(
        &mut self,
        position: FilePosition,
        path: &str,
        read: Result<T>,
    ) -> Option<T> {
        read.map_err(|error| self.add(position, path, error)).ok()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn count(&self) -> usize {
        self.all.len() + self.left_out
    }

    /// Those that were kept, by their place.
    pub fn into_sorted(mut self) -> Vec<FileProblem> {
        self.all.sort_by_key(|problem| problem.spot);
        self.all
    }
}
