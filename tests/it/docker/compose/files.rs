//! Checks the example projects and the Dockerfile, as far as possible without a registry.

use std::fs;

use tempfile::TempDir;

use crate::checkout::{repo_root, require_env_var};
use crate::support::{Host, TestCommand};

#[test]
fn dockerfile_copies_everything_that_cargo_needs() {
    let text = fs::read_to_string(repo_root().join("Dockerfile")).unwrap();
    let stages: Vec<_> = text.lines().filter(|line| line.starts_with("FROM ")).collect();
    assert_eq!(stages.len(), 2, "{stages:?}");
    let manifest = fs::read_to_string(repo_root().join("Cargo.toml")).unwrap();
    let needs = manifest.lines().find_map(|line| line.strip_prefix("rust-version = "));
    let needs = needs.unwrap().trim_matches('"');
    assert!(stages[0].contains(&format!("rust:{needs}-")), "{}", stages[0]);

    let copy = TempDir::new().unwrap();
    let host = Host::new();
    for line in text.lines().filter_map(|line| line.strip_prefix("COPY ")) {
        let words: Vec<_> = line.split_whitespace().collect();
        let (to, from) = words.split_last().unwrap();
        if from[0].starts_with("--from=") {
            assert_eq!(
                from[1..],
                ["netpipe", "netpipe-member"].map(|name| format!("/src/target/release/{name}"))
            );
            continue;
        }
        let to = copy.path().join(to);
        for from in from {
            let from = repo_root().join(from);
            assert!(from.exists(), "{}", from.display());
            if to.display().to_string().ends_with('/') {
                fs::create_dir_all(&to).unwrap();
            }
            // Like Docker, leave out what .dockerignore lists.
            let ignored = repo_root().join(".dockerignore");
            host.sh(&format!(
                "tar -C {} --exclude-from={} -c . | tar -C {} -x",
                from.display(),
                ignored.display(),
                to.display()
            ));
        }
    }
    let run = text.lines().find_map(|line| line.strip_prefix("RUN "));
    assert_eq!(run, Some("cargo build --release --locked"));
    let ignored = fs::read_to_string(repo_root().join(".dockerignore")).unwrap();
    assert!(ignored.lines().any(|line| line == "target"));
    // All of cargo's targets, and the files that they include, must be present.
    TestCommand::new(
        host.namespaces(),
        env!("CARGO"),
        "metadata --format-version 1 --locked --offline --no-deps",
    )
    .current_dir(copy.path())
    .run()
    .status(0)
    .stdout_has("\"name\":\"netpipe\"");
}

#[test]
fn every_example_project_is_valid_and_has_a_readme() {
    let directory = repo_root().join("examples/compose/provider");
    let host = Host::new();
    let mut count = 0;
    for entry in fs::read_dir(&directory).unwrap() {
        let path = entry.unwrap().path();
        if !path.is_dir() {
            continue;
        }
        count += 1;
        assert!(path.join("README.md").exists(), "{}", path.display());
        TestCommand::new(
            host.namespaces(),
            require_env_var("NETPIPE_TEST_COMPOSE"),
            "config --quiet",
        )
        .env("HOME", host.directory())
        .env("PATH", "/usr/bin:/bin")
        .current_dir(&path)
        .run()
        .status(0)
        .stderr("");
    }
    assert_eq!(count, 2);
}

#[test]
fn compose_accepts_the_projects_in_the_manual() {
    let read = |name| fs::read_to_string(repo_root().join("docs").join(name)).unwrap();
    let pages = ["compose.md", "compose-networks.md", "reference-compose.md"];
    let text = pages.map(read).concat();
    let blocks = text.split("```yaml\n").skip(1);
    let whole: Vec<_> = blocks.filter(|it| it.starts_with("services:")).collect();
    assert_eq!(whole.len(), 3);
    let host = Host::new();
    for block in whole {
        let (project, _) = block.split_once("```").unwrap();
        // `compose_hooks` tests the installed file.
        let project = project.replace("/etc/netpipe/compose.yaml", "netpipe.yaml");
        let compose = require_env_var("NETPIPE_TEST_COMPOSE");
        let call = TestCommand::new(host.namespaces(), compose, "-p shop -f - config");
        let call = call.current_dir(repo_root().join("examples/compose/provider"));
        let run = call.env("HOME", host.directory()).stdin_text(&project).run();
        run.status(0).stderr("");
    }
}
