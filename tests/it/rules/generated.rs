//! Generated files in the repository match their sources.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::{Files, files, sample};
use crate::checkout::repo_root;
use crate::support::Host;

/// The names of the files that differ, or that one side lacks.
fn differences<'a>(kept: &'a Files, generated: &'a Files) -> BTreeSet<&'a str> {
    let names = kept.keys().chain(generated.keys());
    names.filter(|name| kept.get(*name) != generated.get(*name)).map(String::as_str).collect()
}

/// Asserts that a directory of the repository has exactly the generated files.
fn checked_in(directory: &str, generated: &Path) {
    let (kept, generated) = (files(directory, ""), files(generated, ""));
    let old = format!("{directory}/ is old: run scripts/generate");
    assert_eq!(differences(&kept, &generated), BTreeSet::new(), "{old}");
}

#[test]
fn checker_detects_changed_missing_and_extra_files() {
    let kept = sample(&[("changed", "old"), ("extra", ""), ("same", "text")]);
    let generated = sample(&[("changed", "new"), ("missing", ""), ("same", "text")]);
    assert_eq!(differences(&kept, &generated), ["changed", "extra", "missing"].into());
}

#[test]
fn checked_in_etcd_interface_matches_its_proto_files() {
    let directory = tempfile::tempdir().unwrap();
    let made = directory.path().join("interface.bin");
    let mut generate = std::process::Command::new(repo_root().join("scripts/generate"));
    let status = generate.arg("interface").arg(&made).status().unwrap();
    assert!(status.success());
    let kept = repo_root().join("crates/store/proto/interface.bin");
    let old = "it is old: run scripts/generate interface";
    assert!(fs::read(kept).unwrap() == fs::read(made).unwrap(), "{old}");
}

#[test]
fn checked_in_man_pages_are_up_to_date() {
    let host = Host::new();
    let pages = host.directory().join("man");
    host.netpipe(["man", "--dir", pages.to_str().unwrap()]).status(0);
    // The aliases are not checked in.
    host.sh(&format!("grep -l '^.so ' {}/* | xargs rm", pages.display()));
    checked_in("man", &pages);
}

#[test]
fn checked_in_completions_are_up_to_date() {
    let host = Host::new();
    let directory = host.directory().join("completions");
    fs::create_dir(&directory).unwrap();
    for (shell, file) in [("bash", "netpipe.bash"), ("zsh", "_netpipe"), ("fish", "netpipe.fish")] {
        let run = host.netpipe(["completions", shell]).status(0);
        fs::write(directory.join(file), run.out).unwrap();
    }
    checked_in("completions", &directory);
}

#[test]
fn the_topology_schema_is_that_of_this_program() {
    let generated = Host::new().netpipe("completions schema").status(0).out;
    let kept = fs::read_to_string(repo_root().join("examples/topology.schema.json")).unwrap();
    assert!(kept == generated, "examples/topology.schema.json is old: run scripts/generate");
}
