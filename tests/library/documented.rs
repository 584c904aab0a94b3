//! The `netpipe` commands in the `sh` blocks of the documentation parse. This also covers the lines that no scene of
//! tests/pages can run.

use std::fs;

use crate::checkout::repo_root;

/// The `netpipe` commands in the `sh` blocks of a page, as words.
fn commands(page: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for block in page.split("```sh\n").skip(1) {
        let block = block.split("```").next().unwrap().replace("\\\n", " ");
        for words in block.lines().filter_map(shlex::split) {
            for command in words.split(|word| ["|", "&&", ">", "<", "&"].contains(&&**word)) {
                let has_prompt = command.first().is_some_and(|word| word.ends_with('#'));
                let command = &command[usize::from(has_prompt)..];
                if command.first().is_some_and(|word| word == "netpipe") {
                    found.push(command.to_vec());
                }
            }
        }
    }
    found
}

fn errors(commands: &[Vec<String>]) -> Vec<String> {
    let mut parser = netpipe::cli::build_clap_command();
    let error = |words: &Vec<String>| {
        let mut words = words.clone();
        // The program reads `netpipe service` as `netpipe kv service`.
        if words.get(1).is_some_and(|word| word == "service") {
            words.insert(1, "kv".into());
        }
        let error = parser.try_get_matches_from_mut(&words).err()?;
        error.use_stderr().then(|| format!("{}: {error}", words.join(" ")))
    };
    commands.iter().filter_map(error).collect()
}

#[test]
fn the_commands_of_sh_blocks_parse() {
    let entries = fs::read_dir(repo_root().join("docs")).unwrap();
    let pages = entries.map(|entry| entry.unwrap().path()).chain([repo_root().join("README.md")]);
    let pages = pages.filter(|path| path.extension().is_some_and(|ending| ending == "md"));
    let all: Vec<_> = pages.flat_map(|path| commands(&fs::read_to_string(path).unwrap())).collect();
    assert!(all.len() > 50, "only {} commands found", all.len());
    let errors = errors(&all);
    assert!(errors.is_empty(), "{errors:#?}");
}

#[test]
fn command_that_does_not_parse_is_detected() {
    let all = commands(
        "```sh\nh1# netpipe list \\\n  --planted | cat\nnetpipe list # fine\n```\nnetpipe prose",
    );
    assert_eq!(all.len(), 2, "{all:?}");
    let errors = errors(&all);
    std::assert_matches!(&errors[..], [error] if error.starts_with("netpipe list --planted: "));
}
