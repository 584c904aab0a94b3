//! Every link of the documentation leads to a file that exists, and to a heading that it has. The manual stays short.

use std::fs;
use std::path::{Path, PathBuf};

use super::repo_root;

/// The sizes that a reader can still be expected to get through.
const MAX_WORDS: [(&str, usize); 2] = [("docs", 25_000), ("docs/design", 20_000)];

/// The Markdown files below a directory.
fn below(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(below(&path));
        } else if path.extension().is_some_and(|ending| ending == "md") {
            found.push(path);
        }
    }
    found
}

/// The lines of a page that are in no block of code.
fn prose(markdown: &str) -> Vec<&str> {
    let mut inside = false;
    let mut is_prose = |line: &str| {
        let fence = line.trim_start().starts_with("```");
        inside ^= fence;
        !inside && !fence
    };
    markdown.lines().filter(|line| is_prose(line)).collect()
}

/// What the links and pictures of a page name.
fn targets(markdown: &str) -> Vec<&str> {
    let lines = prose(markdown).into_iter();
    let ends = lines.flat_map(|line| line.split("](").skip(1));
    ends.filter_map(|rest| rest.split_once(')')).map(|(target, _)| target).collect()
}

/// The anchors that forges give to the headings of a page. Those of a repeated heading end in `-1`, `-2` and so on.
fn anchors(markdown: &str) -> Vec<String> {
    let headings = prose(markdown).into_iter().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let text = heading.trim_start_matches('#').trim().to_lowercase();
        let kept = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
        text.chars().filter(kept).collect::<String>().replace(' ', "-")
    };

    let mut anchors = Vec::new();
    for plain in headings.map(anchor) {
        let mut unique = plain.clone();
        let mut repeats = 0;
        while anchors.contains(&unique) {
            repeats += 1;
            unique = format!("{plain}-{repeats}");
        }
        anchors.push(unique);
    }
    anchors
}

/// Why a link of a file leads nowhere, if it does.
fn fault(file: &Path, target: &str) -> Option<&'static str> {
    if target.contains("://") || target.starts_with("mailto:") {
        return None;
    }
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let path = match path {
        "" => file.to_owned(),
        path => file.parent().unwrap().join(path),
    };
    if !path.exists() {
        return Some("there is no such file");
    }
    let has_it = || anchors(&fs::read_to_string(&path).unwrap()).contains(&anchor.to_owned());
    (!anchor.is_empty() && !has_it()).then_some("the file has no such heading")
}

#[test]
fn all_documentation_links_resolve() {
    let mut files = below(&repo_root().join("docs"));
    let top = ["README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md"];
    files.extend(top.map(|name| repo_root().join(name)));
    let mut count = 0;
    let mut broken = Vec::new();
    for file in &files {
        let text = fs::read_to_string(file).unwrap();
        for target in targets(&text) {
            count += 1;
            if let Some(why) = fault(file, target) {
                broken.push(format!("{}: {target}: {why}", file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
    assert!(count > 50, "only {count} links found");
}

#[test]
fn link_checker_detects_a_broken_link() {
    let page = "# Docker's `br0`\n[a](b#c) ![d](e)\n```sh\n# no heading [f](g)\n```\n[h](#i)";
    assert_eq!(targets(page), ["b#c", "e", "#i"]);
    assert_eq!(anchors(page), ["dockers-br0"]);
    assert_eq!(anchors("# A\n## A\n## A"), ["a", "a-1", "a-2"]);
    let readme = repo_root().join("README.md");
    assert_eq!(fault(&readme, "LICENSE"), None);
    assert_eq!(fault(&readme, "#license"), None);
    assert!(fault(&readme, "no-such-file").is_some());
    assert!(fault(&readme, "#no-such-heading").is_some());
}

#[test]
fn the_manual_stays_within_its_word_limit() {
    for (name, limit) in MAX_WORDS {
        let directory = repo_root().join(name);
        let mut pages = below(&directory);
        pages.retain(|page| page.parent() == Some(&directory));
        let texts = pages.iter().map(|page| fs::read_to_string(page).unwrap());
        let words: usize = texts.map(|text| text.split_whitespace().count()).sum();

        assert!(pages.len() > 10, "only {} pages in {name}", pages.len());
        assert!(
            words <= limit,
            "{name}/*.md have {words} words, and may have {limit}: delete what is outdated or said twice"
        );
    }
}
