//! A test file that no `mod` line names would never run.

use std::path::Path;

use super::{Files, files, sample};
use crate::checkout::repo_root;

/// The files that neither their parent module nor a manifest names.
fn orphans<'a>(files: &'a Files, manifests: &str) -> Vec<&'a str> {
    let is_named = |file: &str| {
        let module = Path::new(file.trim_end_matches(".rs").trim_end_matches("/mod"));
        let (parent, name) =
            (module.parent().unwrap().display(), module.file_name().unwrap().display());
        let owners = [
            format!("{parent}/lib.rs"),
            format!("{parent}/main.rs"),
            format!("{parent}/mod.rs"),
            format!("{parent}.rs"),
        ];
        let mut lines =
            owners.iter().filter_map(|owner| files.get(owner)).flat_map(|text| text.lines());
        lines.any(|line| line.trim_start_matches("pub ") == format!("mod {name};"))
            || ["", "tests/"]
                .iter()
                .any(|directory| manifests.contains(&format!("path = \"{directory}{file}\"")))
    };
    // The suites would not compile without their library.
    let names = files.keys().map(String::as_str);
    names.filter(|file| *file != "support/lib.rs" && !is_named(file)).collect()
}

#[test]
fn every_file_is_a_module() {
    let manifests = ["Cargo.toml", "tests/Cargo.toml"]
        .map(|file| std::fs::read_to_string(repo_root().join(file)).unwrap());
    let files = files("tests", ".rs");
    let orphans = orphans(&files, &manifests.concat());
    assert!(
        orphans.is_empty(),
        "no `mod` line and no manifest names these, so they never run: {orphans:#?}"
    );
}

#[test]
fn checker_detects_a_file_that_is_not_a_module() {
    let files = sample(&[
        ("it/main.rs", "mod named;\npub mod folder;\n// mod comment;"),
        ("it/named.rs", ""),
        ("it/comment.rs", ""),
        ("it/folder/mod.rs", ""),
        ("it/folder/named.rs", ""),
        ("suite/main.rs", ""),
    ]);
    let expected = ["it/comment.rs", "it/folder/named.rs", "suite/main.rs"];
    assert_eq!(orphans(&files, r#"path = "it/main.rs""#), expected);
}
