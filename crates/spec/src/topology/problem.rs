//! Collects the errors in a topology file, the input of `netpipe apply`.

use std::fmt;

use netpipe_base::{Error, Result};

/// A position in a file. Lines and columns count from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct FilePosition {
    pub line: usize,
    /// The column, in characters.
    pub column: usize,
}

impl fmt::Display for FilePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.line, self.column)
    }
}

#[derive(Debug)]
pub struct FileProblem {
    pub position: FilePosition,
    /// The key path of the faulty item, such as `attachments.web[0].mtu`. Empty for an error at the
    /// top level, and for errors of YAML syntax or structure.
    pub path: String,
    pub error: Error,
}

impl FileProblem {
    pub fn into_located_error(self, file: &str) -> Error {
        let Self { position, path, error } = self;
        if path.is_empty() {
            error.with_prefix(&format!("{file}:{position}"))
        } else {
            error.with_prefix(&format!("{file}:{position}: {path}"))
        }
    }
}

/// The maximum number of problems kept. A file that is not a topology at all would have an error on
/// every line.
const MAX_PROBLEMS: usize = 50;

#[derive(Debug, Default)]
pub struct FileProblems {
    problems: Vec<FileProblem>,
    /// The number of problems that were dropped after `MAX_PROBLEMS` was reached.
    dropped_count: usize,
}

impl FileProblems {
    pub fn add(&mut self, position: FilePosition, path: &str, error: Error) {
        self.add_lazily_built_problem(position, path, || error);
    }

    /// Adds a problem whose message is expensive to build. `error` is called only if the problem is
    /// kept.
    pub fn add_lazily_built_problem(
        &mut self,
        position: FilePosition,
        path: &str,
        error: impl FnOnce() -> Error,
    ) {
        if self.problems.len() == MAX_PROBLEMS {
            self.dropped_count += 1;
            return;
        }
        self.problems.push(FileProblem { position, path: path.to_owned(), error: error() });
    }

    pub fn ok_or_record_problem<T>(
        &mut self,
        position: FilePosition,
        path: &str,
        result: Result<T>,
    ) -> Option<T> {
        result.map_err(|error| self.add(position, path, error)).ok()
    }

    pub fn is_empty(&self) -> bool {
        self.problems.is_empty()
    }

    /// Returns the number of problems found, including dropped ones. Parsers compare the count
    /// before and after reading an item, to learn whether the item had an error.
    pub fn count(&self) -> usize {
        self.problems.len() + self.dropped_count
    }

    pub fn into_sorted(mut self) -> Vec<FileProblem> {
        self.problems.sort_by_key(|problem| problem.position);
        self.problems
    }
}
