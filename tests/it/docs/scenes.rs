//! The ```` ```sh ```` blocks of README.md and docs/ run as they are written.
//!
//! A scene is a bash script in tests/pages. It prepares a host, runs blocks, and checks their effects, with the
//! functions of tests/pages/lib.bash. `block PAGE 'START'` runs the block of that page that begins with START, so a
//! block can move within its page. A third argument is a sed script, which fills in placeholders such as `IMAGE`, or
//! selects the lines that a reader would type into a second terminal.
//!
//! Scenes that need systemd run on a machine that boots (tests/boot/pages.rs). The others run in
//! namespaces, under a kernel that has their features (`links::pages`).
//!
//! tests/pages/elsewhere.txt lists the remaining blocks, each with the test that runs it or with the reason why no test
//! can. The test here fails for a block that is in neither place, and for an entry whose block no longer exists.

use std::fs;
use std::time::Duration;

use super::pages;
use super::reader::ExampleRunner;
use crate::checkout::repo_root;
use crate::support::RunOutput;

/// The files with the tests that run the scenes.
const RUNNERS: [&str; 4] = [
    "tests/it/docs/help_examples.rs",
    "tests/it/shared_store/upkeep.rs",
    "tests/boot/pages.rs",
    "tests/it/links/pages.rs",
];

/// Long enough for a scene in the emulated machine.
const LONGEST: Duration = Duration::from_secs(900);

/// Runs a scene on a host with an interface `eth0`. The PID namespace ends all processes that the scene has started.
#[track_caller]
pub fn run_page_script(name: &str) {
    run_page_script_with(name, &[]);
}

#[track_caller]
pub fn run_page_script_with(name: &str, args: &[String]) {
    let reader = ExampleRunner::with_interface();
    let script = format!("tests/pages/{name}");
    let mut words = vec!["--pid", "--fork", "--kill-child", "--mount-proc", &script];
    words.extend(args.iter().map(String::as_str));
    let names = [
        "NETPIPE_TEST_COMPOSE",
        "NETPIPE_ENGINE_PATH",
        "NETPIPE_TEST_ETCD35",
        "NETPIPE_TEST_GUEST",
        "NETPIPE_TEST_SEED",
        "NETPIPE_TEST_ROUNDS",
    ];
    let settings = names.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    let call =
        reader.call("unshare", words.as_slice()).envs(settings).env("DISPOSABLE_HOST", "yes");
    RunOutput::wait(call.spawn_piped(), name, LONGEST).status(0);
}

/// A page and a text: either a whole block, or the start by which a scene or the list refers to the block.
type Block = (String, String);

fn read(path: &str) -> String {
    fs::read_to_string(repo_root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The `sh` blocks of a page, without the indentation that they have inside a list.
fn sh_blocks(page: &str, markdown: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut lines = markdown.lines();
    while let Some(line) = lines.next() {
        if line.trim_start() == "```sh" {
            let indent = line.trim_end_matches("```sh");
            let inside = lines.by_ref().take_while(|line| line.trim() != "```");
            let inside = inside.map(|line| line.trim_prefix(indent));
            blocks.push((page.to_owned(), Vec::from_iter(inside).join("\n")));
        }
    }
    blocks
}

/// The blocks that a scene runs.
fn of_scene(script: &str) -> Vec<Block> {
    let commands = script.lines().filter(|line| !line.starts_with('#'));
    let call = |line: &str| {
        let (page, rest) = line.split_once("block ")?.1.split_once(' ')?;
        let quote = rest.chars().next().filter(|it| ['\'', '"'].contains(it))?;
        Some((page.to_owned(), rest.split(quote).nth(1)?.to_owned()))
    };
    commands.filter_map(call).collect()
}

/// The block of a line of elsewhere.txt. The test that the line names must read that page.
fn of_list(line: &str) -> Block {
    let [page, start, remark] = Vec::from_iter(line.split(" :: "))[..] else {
        panic!("expected PAGE :: START :: TEST, or PAGE :: START :: not run: REASON, in: {line}");
    };
    let name = page.trim_end_matches(".md");
    let is_explained = remark.starts_with("not run: ") || read(remark).contains(name);
    assert!(is_explained, "{remark} does not read {page}");
    (page.to_owned(), start.to_owned())
}

/// The blocks that nothing refers to, and the references that do not fit exactly one block.
fn faults(blocks: &[Block], references: &[Block]) -> Vec<String> {
    let fits =
        |block: &Block, (page, start): &Block| block.0 == *page && block.1.starts_with(start);
    let mut faults = Vec::new();
    for block in blocks {
        if !references.iter().any(|reference| fits(block, reference)) {
            faults.push(format!("{}: no test runs:\n{}", block.0, block.1));
        }
    }
    for reference @ (page, start) in references {
        let count = blocks.iter().filter(|block| fits(block, reference)).count();
        if count != 1 {
            faults.push(format!("{page}: {count} blocks begin with `{start}`"));
        }
    }
    faults
}

#[test]
fn every_sh_block_is_run_or_listed() {
    let list = read("tests/pages/elsewhere.txt");
    let entries = list.lines().filter(|it| !it.is_empty() && !it.starts_with('#'));
    let mut references: Vec<_> = entries.map(of_list).collect();
    let runners = RUNNERS.map(read).concat();
    for entry in fs::read_dir(repo_root().join("tests/pages")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if name.ends_with(".sh") {
            let is_run = runners.contains(&format!("\"{name}\""));
            assert!(is_run, "no test in {RUNNERS:?} runs {name}");
            references.extend(of_scene(&read(&format!("tests/pages/{name}"))));
        }
    }
    let of_page = |page: &String| sh_blocks(page, &read(page));
    let blocks: Vec<_> = pages().iter().flat_map(of_page).collect();
    let faults = faults(&blocks, &references);
    assert!(
        faults.is_empty(),
        "change the scenes in tests/pages, or elsewhere.txt there:\n{}",
        faults.join("\n")
    );
}

#[test]
fn checker_detects_untested_blocks_and_stale_block_references() {
    let page = "```sh\nrun\n```\n- item\n  ```sh\n  new\n  ```\n```console\n$ other\n```\n";
    let scene = "retry block a.md 'run' 1d\n# block a.md 'new'\nblock a.md \"old 'one'\"\n";
    assert_eq!(
        faults(&sh_blocks("a.md", page), &of_scene(scene)),
        ["a.md: no test runs:\nnew", "a.md: 0 blocks begin with `old 'one'`"]
    );
}
