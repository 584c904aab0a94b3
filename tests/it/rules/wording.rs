//! The wording of the documentation.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use crate::checkout::repo_root;

/// Searches pages for sentences that begin with a question word. The status is 1 if there is none, and 2 if
/// a path does not exist.
fn grep(directory: &Path, paths: &[&str]) -> Output {
    let pattern = r"(^|[.!?] +|^[-*#]+ +|\| +)(What|Who|Of) ";
    let mut grep = Command::new("grep");
    grep.args(["-rnE", "--include=*.md", "--include=*.1", pattern]);
    grep.current_dir(directory).args(paths).output().unwrap()
}

#[test]
fn no_sentence_begins_with_a_question_word() {
    let pages =
        ["README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md", "docs", "examples", "man"];
    let found = grep(repo_root(), &pages);
    assert_eq!(found.status.code(), Some(1), "{found:?}");
}

/// `create` is an alias for Docker's users. A manual that uses both words seems to describe two commands.
#[test]
fn docs_use_add_and_not_the_create_alias() {
    let mut grep = Command::new("grep");
    grep.args(["-rnE", "netpipe [a-z-]+ create", "README.md", "SECURITY.md", "docs", "examples"]);
    let found = grep.current_dir(repo_root()).output().unwrap();
    assert_eq!(found.status.code(), Some(1), "{found:?}");
}

#[test]
fn checker_detects_a_sentence_that_begins_with_a_question_word() {
    let directory = tempfile::tempdir().unwrap();
    for text in ["What is left", "One. Who asks", "## Of hosts", "| a | What it does |"] {
        fs::write(directory.path().join("page.md"), text).unwrap();
        assert_eq!(grep(directory.path(), &["."]).status.code(), Some(0), "{text}");
    }
}
