//! The shell scripts of the repository.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::{Files, files, sample};
use crate::checkout::{self, repo_root};
use crate::docker::engine::{Engine, PrivateEngine};
use crate::support::{Host, RunOutput};

/// The kernel gives the number of a mount namespace that has ended to the next one, which may be another
/// engine's in a directory of the same name.
#[test]
fn engine_stop_spares_a_namespace_that_reuses_its_number() {
    let (host, other) = (Host::new(), PrivateEngine::start(None));
    let theirs = other.directory();
    let ended = host.directory().join(theirs.file_name().unwrap());
    fs::create_dir(&ended).unwrap();
    fs::copy(theirs.join("mntns"), ended.join("mntns")).unwrap();
    fs::write(ended.join("keeper"), "0").unwrap();
    let script = repo_root().join("scripts/engine");
    host.sh(&format!("{} stop {}", script.display(), ended.display()));
    Engine::in_directory(&theirs).run_cli("ps").status(0);
}

/// All of `scripts/demo` after its build.
#[test]
fn demo_runs_in_a_private_engine_and_leaves_no_files() {
    let host = Host::new();
    let programs = Path::new(checkout::netpipe_binary()).parent().unwrap();
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
    let temporary = host.directory().join("tmp");
    fs::create_dir(&temporary).unwrap();
    let demo = (host.command_as(repo_root().join("scripts/engine"), "run scripts/demo private"))
        .env("PATH", path)
        .env("TMPDIR", &temporary)
        .env("NETPIPE_ENGINE_PODMAN", "no")
        .current_dir(repo_root())
        .spawn_piped();
    (RunOutput::wait(demo, "the demo", Duration::from_secs(300)).status(0))
        .stdout_has("this is emca")
        .stdout_lacks("conflicts with the route");
    assert_eq!(fs::read_dir(temporary).unwrap().count(), 0);
    host.sh("test ! -e /run/netpipe/journal");
}

#[test]
fn an_installation_that_fails_keeps_the_earlier_programs() {
    let (host, script) = (Host::new(), repo_root().join("tests/release/install-faults"));
    let faults = host.command_as(script, "sh").spawn_piped();
    RunOutput::wait(faults, "install-faults", Duration::from_secs(300)).status(0);
}

#[test]
fn the_test_runner_passes_its_own_tests() {
    let mut python = Command::new("python3");
    python.arg("-B").arg(repo_root().join("tests/runner/test_runner.py"));
    let ended = python.output().unwrap();
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
}

/// Returns whether the section *Scripts* or a section before it names this entry of scripts/.
fn is_listed(contributing: &str, name: &str) -> bool {
    let (listing, _) = contributing.split_once("\n## Release").unwrap();
    let (_, internal) = listing.split_once("\nThe rest serves").unwrap();
    listing.contains(&format!("`scripts/{name}`"))
        || listing.contains(&format!("`scripts/{name} "))
        || internal.contains(&format!("`{name}`"))
}

#[test]
fn contributing_lists_every_script() {
    let contributing = fs::read_to_string(repo_root().join("CONTRIBUTING.md")).unwrap();
    for entry in fs::read_dir(repo_root().join("scripts")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(
            is_listed(&contributing, &name),
            "list scripts/{name} in CONTRIBUTING.md, under Scripts"
        );
    }

    assert!(!is_listed(&contributing, "test-etcd"));
}

/// The shell scripts that have `set -e` and no trap that reports a failure.
fn silent_scripts(files: &Files) -> Vec<&str> {
    let is_silent = |text: &str| {
        let first = text.lines().next().unwrap_or_default();
        let is_trap = |line: &str| line.starts_with("trap '") && line.contains("$?");
        first.starts_with("#!")
            && first.ends_with("sh")
            && text.to_lowercase().contains("\nset -e")
            && !text.lines().any(is_trap)
    };
    let silent = files.iter().filter(|(_, text)| is_silent(text));
    silent.map(|(name, _)| name.as_str()).collect()
}

#[test]
fn checker_detects_a_script_that_fails_silently() {
    let files = sample(&[
        ("bash", "#!/usr/bin/env bash\nset -Eeuo pipefail\n"),
        ("sh", "#!/bin/sh\nset -e\ntrap 'rm x' EXIT\n"),
        ("strict", "#!/usr/bin/env bash\n. strict.bash\n"),
        ("trap", "#!/bin/sh\nset -e\ntrap 'echo $?' EXIT\n"),
    ]);
    assert_eq!(silent_scripts(&files), ["bash", "sh"]);
}

/// `set -e` alone ends a script without a word.
#[test]
fn every_script_reports_why_it_fails() {
    for directory in ["scripts", ".ci", "examples"] {
        let files = files(directory, "");
        let silent = silent_scripts(&files);
        assert!(silent.is_empty(), "source scripts/strict.bash first, in {directory}: {silent:#?}");
    }

    let run = |lines: &str| {
        let mut bash = Command::new("bash");
        let lines = format!(". scripts/strict.bash\n{lines}");
        let ended = bash.args(["-c", &lines, "it"]).current_dir(repo_root()).output().unwrap();
        (ended.status.code(), String::from_utf8(ended.stderr).unwrap())
    };
    let (status, told) = run("f() { x=$(grep x /dev/null | cat); }; f");
    assert_eq!((status, told.lines().count()), (Some(1), 1), "{told}");
    assert!(told.contains("failed with status 1: x=$(grep x /dev/null | cat)"), "{told}");
    assert_eq!(run("x=$(false; echo); false || true"), (Some(0), String::new()));
}

#[test]
fn checker_detects_a_crate_that_is_too_large_or_states_no_limits() {
    let checkout = tempfile::tempdir().unwrap();
    let header = "//! A crate. It must\n//! not know others.\n";
    let check = |code: &str| {
        for (directory, code) in [("src", header), ("crates/new/src", code)] {
            let directory = checkout.path().join(directory);
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("lib.rs"), code).unwrap();
        }
        let mut script = Command::new(repo_root().join("scripts/check-crates"));
        let output = script.arg(checkout.path()).output().unwrap();
        assert_eq!(output.status.success(), output.stderr.is_empty());
        String::from_utf8(output.stderr).unwrap()
    };
    let with_lines =
        |count: usize| format!("{header}{}", "use x;\n\n    // A comment.\n".repeat(count));
    assert_eq!(check(&with_lines(28_000)), "");
    assert!(check(&with_lines(28_001)).contains("crates/new/src has 28001 lines"));
    assert!(check("//! A crate.\n\n// It must not.\n").contains("crates/new/src/lib.rs"));
}
