//! Only the modules `migrate` name a release before 0.7.0.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use crate::checkout::repo_root;

/// Searches Rust files for such names. The status is 1 if there is none.
fn grep_old_releases(directory: &Path, paths: &[&str]) -> Output {
    let pattern = r"\b(releases?|netpipe|up to|(agent|host|record)s? of( version)?) 0\.[1-6]\b";
    let mut grep = Command::new("grep");
    grep.args([
        "-rniE",
        "--include=*.rs",
        "--exclude-dir=migrate",
        "--exclude=migrate.rs",
        pattern,
    ]);
    grep.current_dir(directory).args(paths).output().unwrap()
}

#[test]
fn only_migrate_names_a_release_before_the_previous_one() {
    let found = grep_old_releases(repo_root(), &["src", "crates"]);
    assert_eq!(found.status.code(), Some(1), "{found:?}");
}

#[test]
fn checker_detects_the_name_of_an_old_release() {
    let directory = tempfile::tempdir().unwrap();
    for (text, status) in [
        ("// Releases up to 0.6.0 wrote no record.", 0),
        ("// An agent of version 0.2.0 runs.", 0),
        ("// Release 0.7.0 reads CNI 0.4.0.", 1),
    ] {
        fs::write(directory.path().join("a.rs"), text).unwrap();
        let found = grep_old_releases(directory.path(), &["."]);
        assert_eq!(found.status.code(), Some(status), "{text}");
    }
}
