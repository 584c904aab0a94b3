//! Each command in a tip has a scene in tests/hints, and so has each subcommand that a hint names.

use std::collections::BTreeSet;

use super::printed_commands::{collect_texts, is_test_file};
use super::{Files, files, product, sample};
use crate::checkout::netpipe_binary;
use crate::support::Host;

const TIPS_DIRECTORY: &str = "src/cli/suggest/";

/// The starts of the commands in tips that no scene follows, each with the tests that run them.
const UNFOLLOWED_TIPS: [(&str, &str); 5] = [
    ("netpipe fabric add ", "boot::ssh"),
    ("netpipe fabric upgrade", "boot::ssh"),
    ("sh install.sh ", "tests/pages/install.sh"),
    ("systemctl ", "none: it needs systemd"),
    ("journalctl ", "none: it needs systemd"),
];

/// Quoted texts with these starts are commands. A placeholder at the start stands for a whole one.
const COMMAND_STARTS: [&str; 6] = ["netpipe ", "docker ", "systemctl ", "journalctl ", "sh ", "{"];

/// The quoted texts that have such a start, and are no commands.
const OTHER_QUOTES: [&str; 8] = [
    "netpipe ",
    "{gateway}",
    "{ip}",
    "{link}",
    "{option}",
    "{option}={value}",
    "{target}",
    "{third}",
];

/// A command that a scene types, and the starts of the printed commands that it then runs.
struct Attempt {
    typed: String,
    followed: Vec<String>,
}

fn list_attempts(tables: &Files) -> Vec<Attempt> {
    let mut attempts: Vec<Attempt> = Vec::new();
    for line in tables.values().flat_map(|table| table.lines()) {
        if let Some(typed) = line.strip_prefix("try ") {
            attempts.push(Attempt { typed: typed.into(), followed: Vec::new() });
        }
        for call in ["follow '", "follow_in_background '"] {
            for rest in line.split(call).skip(1) {
                let start = rest.split('\'').next().unwrap();
                attempts.last_mut().unwrap().followed.push(start.into());
            }
        }
    }
    attempts
}

fn list_texts(code: &Files, is_wanted: impl Fn(&str) -> bool, in_commands: bool) -> Vec<String> {
    let mut texts = Vec::new();
    for (_, text) in code.iter().filter(|(name, _)| is_wanted(name) && !is_test_file(name)) {
        collect_texts(text.parse().unwrap(), in_commands, &mut texts);
    }
    texts
}

/// Returns whether `line` is `template` with any text in the place of each `{…}`.
fn fits_template(template: &str, line: &str) -> bool {
    let Some((start, rest)) = template.split_once('{') else {
        return template == line;
    };
    let Some((_, after)) = rest.split_once('}') else {
        return false;
    };
    // An empty value takes the space before it along.
    line.strip_prefix(start.trim_end()).is_some_and(|line| {
        let mut cuts = (0..=line.len()).filter(|at| line.is_char_boundary(*at));
        cuts.any(|at| fits_template(after, &line[at..]))
    })
}

fn list_quotes(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.split('`').skip(1).step_by(2).enumerate()
}

/// Returns the line of `output` with the first quoted command that begins with `start`, and the
/// command's position among that line's quotes.
fn find_followed_quote(output: &str, start: &str) -> Option<(String, usize)> {
    output.lines().find_map(|line| {
        let (position, _) = list_quotes(line).find(|(_, quote)| quote.starts_with(start))?;
        Some((line.trim().trim_prefix("tip: ").trim_prefix("hint: ").to_owned(), position))
    })
}

fn find_unfollowed_tips(code: &Files, followed: &[(String, usize)]) -> Vec<String> {
    let mut found = Vec::new();
    for tip in list_texts(code, |name| name.starts_with(TIPS_DIRECTORY), false) {
        for (position, quote) in list_quotes(&tip) {
            let is_command = COMMAND_STARTS.iter().any(|start| quote.starts_with(start))
                && !OTHER_QUOTES.contains(&quote);
            let is_excused = UNFOLLOWED_TIPS.iter().any(|(start, _)| quote.starts_with(start));
            let is_followed =
                followed.iter().any(|(line, at)| *at == position && fits_template(&tip, line));
            if is_command && !is_excused && !is_followed {
                found.push(format!("`{quote}` in: {tip}"));
            }
        }
    }
    found
}

/// Returns the subcommands that `texts` name, each with its group, as in `bridge add`.
fn list_subcommands(texts: &[String]) -> BTreeSet<String> {
    let pages = files("man", ".1");
    let has_page = |words: &[&str]| {
        let heading = format!(".SH \"NETPIPE {}\"", words.join(" ").to_uppercase());
        let page = pages.get(&format!("netpipe-{}.1", words[0]));
        page.is_some_and(|page| words.len() == 1 || page.replace("\\-", "-").contains(&heading))
    };

    let mut found = BTreeSet::new();
    for rest in texts.iter().flat_map(|text| text.split("netpipe ").skip(1)) {
        let end = rest.find(|c: char| !c.is_ascii_lowercase() && !" -".contains(c));
        let words = Vec::from_iter(rest[..end.unwrap_or(rest.len())].split(' '));
        let length = (1..=words.len()).take_while(|length| has_page(&words[..*length])).last();
        found.extend(length.map(|length| words[..length].join(" ")));
    }
    found
}

#[test]
fn each_command_in_a_tip_has_a_scene() {
    let mut tables = files("tests/hints/scenes", ".bash");
    for table in tables.values_mut() {
        // The scenes of tips come last in a table.
        table.drain(..table.find("# The tips").unwrap_or(table.len()));
    }

    // A tip depends only on the typed words, so an empty host prints the same.
    let host = Host::new();
    let mut followed = Vec::new();
    for attempt in list_attempts(&tables) {
        let script = format!("netpipe() {{ \"$0\" \"$@\"; }}; {} 2>&1", attempt.typed);
        let output = host.command_as("bash", ["-c", &script, netpipe_binary()]).run().out;
        followed.extend(attempt.followed.iter().filter_map(|it| find_followed_quote(&output, it)));
    }

    let found = find_unfollowed_tips(&product(), &followed);
    assert!(found.is_empty(), "add scenes to tests/hints/scenes/tips.bash:\n{}", found.join("\n"));
}

#[test]
fn each_subcommand_in_a_message_has_a_scene_or_is_listed() {
    let mut code = product();
    code.retain(|_, text| text.contains("netpipe "));
    let mut texts = list_texts(&code, |name| !name.starts_with("src/cli/help"), true);
    texts.retain(|text| !text.contains("Example"));
    let named = list_subcommands(&texts);
    let attempts = list_attempts(&files("tests/hints/scenes", ".bash"));
    let followed =
        list_subcommands(&Vec::from_iter(attempts.into_iter().flat_map(|it| it.followed)));

    let list = &files("tests/hints", ".txt")["unfollowed.txt"];
    let listed = Vec::from_iter(list.lines().filter(|line| !line.starts_with('#')));
    let unfollowed = Vec::from_iter(named.difference(&followed));
    assert_eq!(unfollowed, listed, "add a scene, or update tests/hints/unfollowed.txt");
}

#[test]
fn a_tip_without_a_scene_is_found() {
    let code = r#"const TIP: &str = "write `netpipe show {LINK} {OPTIONS}`, or `netpipe list`";"#;
    let code = sample(&[("src/cli/suggest/a.rs", code)]);
    let output = "  tip: write `netpipe show br0`, or `netpipe list`";
    let followed =
        ["netpipe show", "netpipe list"].map(|it| find_followed_quote(output, it).unwrap());

    assert!(find_unfollowed_tips(&code, &followed).is_empty());
    assert_eq!(find_unfollowed_tips(&code, &followed[..1]).len(), 1);
    assert_eq!(find_unfollowed_tips(&code, &[("see `netpipe show br0`".into(), 0)]).len(), 2);
}
