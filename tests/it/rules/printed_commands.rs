//! A printed command gets its names and paths from `command!`, which quotes them, and never from
//! the placeholders of a format string.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use super::{Files, files, is_mark, product, sample};

/// The other programs that messages name. Such a word counts only where a command can begin.
const PROGRAMS: &str = "arping chmod chown cp dig docker ethtool firewall-cmd fuser ifdown ifup \
    ip ip6tables iptables iw journalctl kill ln mkdir modprobe mount mv netplan networkctl nft \
    nmcli nsenter ovs-vsctl ping podman printf ps realpath rm sed ssh sudo sysctl systemctl tc \
    tcpdump ufw";
const BRIDGE_COMMANDS: [&str; 3] = ["bridge fdb ", "bridge link ", "bridge vlan "];

const BEFORE_A_COMMAND: [&str; 7] = ["`", ": ", "; ", "&& ", "} ", "(", "\n"];
const AFTER_A_COMMAND: [&str; 8] = ["`", ", ", ": ", "; ", " # ", " (", ")", "\n"];

/// Finds the commands in texts.
struct CommandFinder {
    subcommands: Vec<String>,
}

impl CommandFinder {
    fn new() -> Self {
        let pages = files("man", ".1").into_keys();
        let names =
            pages.filter_map(|page| Some(page.strip_circumfix("netpipe-", ".1")?.to_owned()));
        Self { subcommands: names.collect() }
    }

    fn begins_command(&self, before: &str, rest: &str) -> bool {
        let Some((program, arguments)) = rest.split_once(' ') else {
            return false;
        };
        if program == "netpipe" {
            let next = arguments.split(' ').next().unwrap();
            let is_own_word = !before.ends_with(|c: char| c.is_alphanumeric() || "/.-".contains(c));
            let is_subcommand =
                next.starts_with('-') || self.subcommands.iter().any(|name| name == next);
            return is_own_word
                && (is_subcommand || (before.ends_with('`') && next.starts_with('{')));
        }

        let is_program = PROGRAMS.split(' ').any(|name| name == program)
            || BRIDGE_COMMANDS.iter().any(|start| rest.starts_with(start));
        let can_begin =
            before.is_empty() || BEFORE_A_COMMAND.iter().any(|end| before.ends_with(end));
        let is_quoted_option = program.starts_with('-')
            && before.ends_with('`')
            && before.matches('`').count() % 2 == 1;
        (is_program && can_begin) || is_quoted_option
    }

    fn has_command_with_placeholder(&self, text: &str) -> bool {
        text.char_indices().any(|(at, _)| {
            let (before, rest) = text.split_at(at);
            if !self.begins_command(before, rest) {
                return false;
            }
            let end = AFTER_A_COMMAND.iter().filter_map(|end| rest.find(end)).min();
            has_placeholder(&rest[..end.unwrap_or(rest.len())])
        })
    }

    /// Returns each offending text, behind the name of its file.
    fn find_violations(&self, files: &Files) -> Vec<String> {
        let mut found = Vec::new();
        for (name, code) in files {
            if is_test_file(name) {
                continue;
            }
            let code: TokenStream = code.parse().unwrap();
            if has_prose_in_command(code.clone(), false) {
                found.push(format!("{name}: pass `path_word(…)` or the raw name"));
            }
            let mut texts = Vec::new();
            collect_texts(code, false, &mut texts);
            texts.retain(|text| self.has_command_with_placeholder(text));
            found.extend(texts.iter().map(|text| format!("{name}: {text}")));
        }
        found
    }
}

pub(super) fn is_test_file(name: &str) -> bool {
    name.ends_with("tests.rs") || name.ends_with("properties.rs") || name.contains("/tests/")
}

/// A placeholder in capitals is a constant of the program, or is filled with a quoted word.
fn has_placeholder(command: &str) -> bool {
    let command = command.replace("{{", "");
    command.split('{').skip(1).any(|rest| !rest.starts_with(|c: char| c.is_ascii_uppercase()))
}

/// Collects the string literals outside attributes and tests, and unless `in_commands`, outside `command!`.
pub(super) fn collect_texts(code: TokenStream, in_commands: bool, texts: &mut Vec<String>) {
    let tokens = Vec::from_iter(code);
    let mut is_in_test_item = false;
    for (at, token) in tokens.iter().enumerate() {
        let follows = |mark| at > 0 && is_mark(&tokens[at - 1], mark);
        match token {
            TokenTree::Group(group) if group.delimiter() == Delimiter::Bracket && follows('#') => {
                is_in_test_item |= group.stream().to_string().replace(' ', "") == "cfg(test)";
            }
            TokenTree::Group(group) if is_in_test_item => {
                is_in_test_item = group.delimiter() != Delimiter::Brace;
            }
            TokenTree::Group(group) => {
                let is_inner_attribute = at > 1 && is_mark(&tokens[at - 2], '#');
                let is_command = at > 1
                    && matches!(&tokens[at - 2], TokenTree::Ident(name) if name == "command");
                if !(follows('!') && (is_inner_attribute || (is_command && !in_commands))) {
                    collect_texts(group.stream(), in_commands, texts);
                }
            }
            TokenTree::Literal(literal) if !is_in_test_item => {
                texts.extend(read_string_literal(&literal.to_string()));
            }
            _ if is_mark(token, ';') => is_in_test_item = false,
            _ => {}
        }
    }
}

/// Returns a literal's text, with its continued lines joined. A script in `r#"…"#` has no placeholders.
fn read_string_literal(source: &str) -> Option<String> {
    let text = source.trim_prefix('r').strip_circumfix('"', '"')?;
    let mut lines = text.split("\\\n");
    let joined: String = lines.next().into_iter().chain(lines.map(str::trim_start)).collect();
    Some(joined.replace("\\n", "\n"))
}

/// Returns whether an argument of `command!` is formatted for prose. `display` leaves a path's
/// leading `-`, and `escape_and_truncate` changes the name.
fn has_prose_in_command(code: TokenStream, is_in_command: bool) -> bool {
    let tokens = Vec::from_iter(code);
    tokens.iter().enumerate().any(|(at, token)| match token {
        TokenTree::Ident(name) => {
            is_in_command && (name == "display" || name == "escape_and_truncate")
        }
        TokenTree::Group(group) => {
            let is_command = at > 1
                && is_mark(&tokens[at - 1], '!')
                && matches!(&tokens[at - 2], TokenTree::Ident(name) if name == "command");
            has_prose_in_command(group.stream(), is_in_command || is_command)
        }
        _ => false,
    })
}

#[test]
fn no_command_has_a_placeholder() {
    let found = CommandFinder::new().find_violations(&product());
    assert!(found.is_empty(), "use netpipe_base::command!:\n{}", found.join("\n"));
}

#[test]
fn checker_detects_a_placeholder_in_a_command() {
    let finder = CommandFinder::new();
    for (code, is_violation) in [
        (r#"format!("run `netpipe detach {target}`")"#, true),
        (r#"format!("free it with netpipe ip release {} now", ip)"#, true),
        ("format!(\"first: netpipe \\\n    bridge del {name}\")", true),
        (r#"format!("{enter} ip link set {name} up")"#, true),
        (r#"format!("then: docker start web; docker rm {0}", name)"#, true),
        (r#"format!("next:\nnetpipe fabric join {token}")"#, true),
        (r#"format!("pass `-o parent={name}`")"#, true),
        (r#"#[cfg(test)] mod tests; const A: &str = "ssh {host}";"#, true),
        (r#"format!("run `{}`", command!("netpipe detach", target))"#, false),
        (r#"command!("rm", path.display())"#, true),
        (r#"f(command!("rm", path_word(path)), path.display())"#, false),
        (r#"format!("`netpipe gc` frees {ip}")"#, false),
        (r#"format!("it has netpipe {version}")"#, false),
        (r#"format!("sudo has refused: {reason}")"#, false),
        (r#"format!("mount --make-shared {NETNS_DIR}")"#, false),
        (r#"#[cfg(test)] mod tests { const A: &str = "ssh {host}"; }"#, false),
    ] {
        let found = finder.find_violations(&sample(&[("a.rs", code)]));
        assert_eq!(!found.is_empty(), is_violation, "{code}");
    }
}
