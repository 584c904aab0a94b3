//! The manual of release 0.7.0 works with the current program.
//!
//! Sentences may change, so its examples assert only the stable interface: whether a command fails,
//! the first word of each result line, and the columns of tables.

use std::process::Command;

use super::console::{ConsoleBlocks, ExampleCommand};
use super::reader::{ExampleRunner, is_runnable_example};
use crate::checkout::{self, require_env_var};
use crate::compose_hooks::ScenarioPrograms;
use crate::docker::compose::project::COMPOSE_2_ENV_VAR;
use crate::support::needs;

const COMMIT: &str = "a314548d";
const GIT_ENV_VAR: &str = "NETPIPE_TEST_GIT";

/// Examples whose result has changed, with an upgrade step in the changelog, and today's result.
const CHANGED_EXAMPLES: &[(&str, &str)] = &[];

fn git(arguments: &[&str]) -> String {
    let mut git = Command::new("git");
    git.args(["--git-dir", &require_env_var(GIT_ENV_VAR)]);
    let output = git.args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The blocks of README.md and of each page in docs/.
fn read_pages() -> Vec<ConsoleBlocks> {
    let paths = git(&["ls-tree", "--name-only", COMMIT, "README.md", "docs/"]);
    let pages = paths.lines().filter(|path| path.ends_with(".md"));
    pages.map(|page| ConsoleBlocks::parse(&git(&["show", &format!("{COMMIT}:{page}")]))).collect()
}

/// The pattern for what scripts can rely on in a line that a page shows.
fn stable_part(line: &str) -> Option<String> {
    let is_header = |c: char| c.is_ascii_uppercase() || " -/…".contains(c);
    if line.starts_with(|c: char| c.is_ascii_uppercase()) && line.chars().all(is_header) {
        return Some(line.to_owned());
    }
    let (word, _) = line.split_once(": ")?;
    let is_result = word != "hint" && word.chars().all(|c| c.is_ascii_lowercase());
    is_result.then(|| format!("{word}: …"))
}

fn replay(reader: &ExampleRunner, block: &[ExampleCommand]) {
    for shown in block.iter().filter(|shown| is_runnable_example(shown)) {
        let mut output = vec!["…".to_owned()];
        let lines = match CHANGED_EXAMPLES.iter().find(|(command, _)| *command == shown.command) {
            Some((_, result)) => vec![result.to_string()],
            None => shown.output.clone(),
        };
        for line in lines.iter().filter_map(|line| stable_part(line)) {
            output.extend([line, "…".to_owned()]);
        }
        let command = shown.command.clone();
        reader.run_and_assert_output(&ExampleCommand { command, output });
    }
}

#[test]
fn old_manuals_examples_still_run_with_an_engine() {
    let pages = read_pages();
    assert!(pages.iter().any(|page| !page.plain.is_empty()));
    for page in pages.iter().filter(|page| !page.plain.is_empty()) {
        replay(&ExampleRunner::for_page("released"), &page.plain);
    }
}

fn replay_feature(feature: &str) {
    let mut blocks = Vec::from_iter(read_pages().into_iter().flat_map(|page| page.of_features));
    blocks.retain(|(name, _)| name == feature);
    assert!(!blocks.is_empty(), "no block needs {feature}");
    for (_, block) in blocks {
        replay(&ExampleRunner::with_interface(), &block);
    }
}

/// Defines a test for each feature, and one that checks that none is missing.
macro_rules! features {
    ($($feature:ident),*) => {
        mod examples_with {
            $(#[test]
            fn $feature() {
                if super::needs(stringify!($feature)) {
                    super::replay_feature(stringify!($feature));
                }
            })*
        }

        #[test]
        fn every_feature_has_its_test() {
            for (feature, _) in read_pages().into_iter().flat_map(|page| page.of_features) {
                assert!([$(stringify!($feature)),*].contains(&&*feature), "{feature}");
            }
        }
    };
}

features! { bridge, gre, iptables, vxlan }

/// Runs a function of tests/hooks/old_site.sh.
fn run_site(function: &str, downloads: &'static [&'static str]) {
    let programs = ScenarioPrograms {
        netpipe: checkout::netpipe_binary().into(),
        compose: COMPOSE_2_ENV_VAR,
        downloads,
    };
    if needs("vlan_filtering") && needs("gretap") {
        programs.run_script("tests/hooks/old_site.sh", &[function.into()]).status(0);
    }
}

#[test]
fn the_site_is_built_by_its_old_guide() {
    if needs("nftables") {
        run_site("the_guide_works_with_todays_program", &[GIT_ENV_VAR]);
    }
}

#[test]
fn the_site_is_upgraded_without_losing_a_packet() {
    let downloads = &[GIT_ENV_VAR, "NETPIPE_TEST_OLD_PROGRAM"];
    run_site("an_upgrade_loses_no_packet", downloads);
}
