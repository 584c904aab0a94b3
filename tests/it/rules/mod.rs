//! Rules for the repository that the compiler does not check. Each check is a function of files, and has a
//! second test in which it finds a planted violation.

mod circles;
mod fresh_machine;
mod generated;
mod hints;
mod layers;
mod modules;
mod printed_commands;
mod releases;
mod scripts;
mod stdout;
mod system_changes;
mod wording;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use proc_macro2::TokenTree;

use crate::checkout::repo_root;

/// The text of files, by their path below some directory.
type Files = BTreeMap<String, String>;

/// The files below a directory of the repository whose names have this ending. Finding none is a failure, so
/// that no check passes because a directory has moved.
fn files(directory: impl AsRef<Path>, ending: &str) -> Files {
    let top = repo_root().join(directory);
    let (mut found, mut pending) = (Files::new(), vec![top.clone()]);
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(&top).unwrap().display().to_string();
            if path.is_dir() {
                pending.push(path);
            } else if name.ends_with(ending) {
                found.insert(name, String::from_utf8_lossy_owned(fs::read(path).unwrap()));
            }
        }
    }
    assert!(!found.is_empty(), "no *{ending} in {}", top.display());
    found
}

/// The code of the programs and of all crates, by its path in the repository.
fn product() -> Files {
    let mut all = Files::new();
    for top in ["src", "crates"] {
        let found = files(top, ".rs").into_iter();
        all.extend(found.map(|(name, text)| (format!("{top}/{name}"), text)));
    }
    all.retain(|name, _| name.starts_with("src/") || name.split('/').nth(2) == Some("src"));
    all
}

fn sample(files: &[(&str, &str)]) -> Files {
    files.iter().map(|&(name, text)| (name.into(), text.into())).collect()
}

fn is_mark(token: &TokenTree, mark: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == mark)
}
