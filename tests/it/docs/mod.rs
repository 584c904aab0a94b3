//! The examples of README.md and docs/ run and print what is shown, and their scripts and links exist.
//!
//! On a page, `…` stands for any text within a line, or alone for any lines. A command whose output
//! has `error:` must fail. A page's ```` ```console ```` blocks run in order on one host, beside
//! the tests' engine. A ```` ```console FEATURE ```` block runs alone, on a host with `eth0` and no
//! engine, where the kernel has that feature (`links::pages`). [`scenes`] runs the ```` ```sh ````
//! blocks.

mod console;
mod help_examples;
mod links;
mod reader;
mod released;
pub mod scenes;

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use console::ConsoleBlocks;
use reader::ExampleRunner;

use crate::checkout::repo_root;

fn is_executable(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

/// README.md and the pages in docs/, as paths below the root.
fn pages() -> Vec<String> {
    let entries = std::fs::read_dir(repo_root().join("docs")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let names = names.filter(|name| name.ends_with(".md"));
    let pages = names.map(|name| format!("docs/{name}"));
    std::iter::once("README.md".to_owned()).chain(pages).collect()
}

fn blocks(page: &str) -> ConsoleBlocks {
    ConsoleBlocks::parse(&std::fs::read_to_string(repo_root().join(page)).unwrap())
}

/// Runs the blocks of a page that need no feature.
fn shows_what_happens(test: &str, page: &str) {
    let reader = ExampleRunner::for_page(test);
    let shown = blocks(page).plain;
    let ran = shown.iter().filter(|one| reader.run_and_assert_output(one)).count();
    assert!(ran > 0, "no command found in {page}");
}

/// Runs the blocks of a page that need this feature.
pub fn run_feature_examples(page: &str, feature: &str) {
    let blocks = blocks(page).of_features;
    let mut of_feature = blocks.iter().filter(|(name, _)| name == feature).peekable();
    assert!(of_feature.peek().is_some(), "{page} has no {feature}");
    for (_, shown) in of_feature {
        let reader = ExampleRunner::with_interface();
        for one in shown {
            reader.run_and_assert_output(one);
        }
    }
}

/// Each page with the features that it has blocks for.
pub fn list_page_features() -> BTreeSet<(String, String)> {
    let of_page = |page: String| {
        let features = blocks(&page).of_features.into_iter();
        features.map(move |(feature, _)| (page.clone(), feature))
    };
    pages().into_iter().flat_map(of_page).collect()
}

/// Asserts that `tested` has each page with commands that need no feature, and that other tests run
/// the commands of each other guide.
fn every_page_is_run(tested: &[&str]) {
    let has_plain = |page: &String| blocks(page).plain.iter().any(reader::is_runnable_example);
    let (mut plain, others): (Vec<_>, Vec<_>) = pages().into_iter().partition(has_plain);
    plain.sort();
    assert_eq!(plain, tested, "pages with commands, and pages with a test in {}", file!());
    let index = std::fs::read_to_string(repo_root().join("docs/README.md")).unwrap();
    let (guides, _) = index.split_once("\n## Reference").unwrap();
    let is_guide = |page: &String| guides.contains(&format!("({})", page.trim_prefix("docs/")));
    for page in others.into_iter().filter(is_guide) {
        let text = std::fs::read_to_string(repo_root().join(&page)).unwrap();
        let has_example = text.contains("```sh\n") || text.contains("```yaml\n");
        assert!(has_example, "{page} has no example");
    }
}

/// Defines a test for each page, and one that checks that none is missing.
macro_rules! pages {
    ($($test:ident: $page:literal),* $(,)?) => {
        $(#[test]
        fn $test() {
            shows_what_happens(stringify!($test), $page);
        })*

        #[test]
        fn every_page_has_examples_that_are_run() {
            every_page_is_run(&[$($page),*]);
        }
    };
}

pages! {
    readme: "README.md",
    attach: "docs/attach.md",
    changes: "docs/changes.md",
    devices: "docs/devices.md",
    pipework: "docs/pipework.md",
    troubleshooting: "docs/troubleshooting.md",
}

#[test]
fn examples_work() {
    let containers = ["netpipe-ex-one", "netpipe-ex-two", "netpipe-ex-dual"];
    let reader = ExampleRunner::with_engine(containers.map(str::to_owned).into());
    let mut scripts: Vec<PathBuf> = std::fs::read_dir(repo_root().join("examples"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|ending| ending == "sh"))
        .collect();
    scripts.sort();
    assert!(!scripts.is_empty(), "no examples");
    for script in &scripts {
        assert!(is_executable(script), "{} cannot run", script.display());
        reader.call(script, "local/busybox").run().status(0);
        let left = reader.run_shell_line("netpipe list --json; netpipe ip list --json; ip -o link");
        assert_eq!(
            left.out.lines().filter(|line| !line.contains(": lo:")).collect::<Vec<_>>(),
            ["[]", "[]"],
            "{} left something behind",
            script.display()
        );
    }
}
