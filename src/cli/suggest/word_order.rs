//! Recognises the right words in the wrong place, such as `add network shop` or `join TOKEN`.

use std::ffi::OsString;

use clap::Command;

use super::build_full_command;
use super::placeholders::WordForm;
use super::typed_line::are_words_safe_to_echo_in_hint;
use netpipe_base::command;
use netpipe_spec::escape_and_truncate;

/// Returns a hint if a command may have taken a misplaced word for a container's name, as in
/// `netpipe show network shop` or `netpipe route add web …`. Such a line parses, and then finds no
/// container or no attachment.
pub fn find_hint_for_misplaced_word(args: &[OsString]) -> Option<String> {
    const VERBS: [&str; 5] = ["list", "ls", "show", "inspect", "rm"];
    const GROUPS: [&str; 7] = ["bridge", "hosts", "network", "service", "tenant", "tunnel", "vlan"];

    // Each command passes here, so rule most out before the definition of all commands is built.
    let command = args.get(1)?.to_str()?;
    let noun = args.get(2)?.to_str()?;
    let is_group =
        GROUPS.iter().any(|group| noun == *group || noun.strip_suffix('s') == Some(group));
    let words: Vec<&str> = args[1..].iter().map(|arg| arg.to_str()).collect::<Option<_>>()?;
    let corrected = if VERBS.contains(&command) && is_group {
        suggest_noun_before_verb_order(&build_full_command(), &words)?
    } else {
        suggest_container_before_verb_order(&words)?
    };
    Some(format!("did you mean `{corrected}`?"))
}

/// Corrects `add network shop` to `netpipe network add shop`, and `list networks` or `networks` to
/// `netpipe network list`.
pub(super) fn suggest_noun_before_verb_order(root: &Command, words: &[&str]) -> Option<String> {
    let (verb, noun, rest) = match words {
        [noun] => ("list", *noun, &[][..]),
        ["show" | "get", noun] => ("list", *noun, &[][..]),
        ["new" | "make", noun, rest @ ..] => ("add", *noun, rest),
        [verb, noun, rest @ ..] => (*verb, *noun, rest),
        [] => return None,
    };

    let group = root.find_subcommand(noun.trim_suffix('s'));
    let group = group.or_else(|| root.find_subcommand(noun))?;
    let subcommand = group.find_subcommand(verb)?;
    Some(format_command(&[group.get_name(), subcommand.get_name()], rest))
}

/// Corrects `route add web …` to `netpipe route web add …`, and likewise `rule` and `tc`.
fn suggest_container_before_verb_order(words: &[&str]) -> Option<String> {
    const IPROUTE_VERBS: [&str; 10] =
        ["add", "del", "delete", "replace", "change", "show", "list", "ls", "get", "flush"];
    const IPROUTE_KEYWORDS: &str = "default from to table dev iif oif fwmark not pref priority \
        blackhole prohibit throw unreachable";
    let is_container = |word: &str| {
        word.starts_with(char::is_alphabetic)
            && WordForm::classify_typed_word(word) != WordForm::Address
            && !IPROUTE_KEYWORDS.split(' ').any(|keyword| keyword == word)
    };

    let (command, container, verb, rest) = match words {
        [command @ ("route" | "rule"), verb, rest @ ..] if IPROUTE_VERBS.contains(verb) => {
            match rest {
                [container, rest @ ..] if is_container(container) => {
                    (command, *container, verb, rest)
                }
                _ => (command, "CONTAINER", verb, rest),
            }
        }
        [command @ "tc", object @ ("qdisc" | "class" | "filter"), rest @ ..] => {
            (command, "CONTAINER", object, rest)
        }
        _ => return None,
    };
    Some(format_command(&[command, container, verb], rest))
}

/// Corrects `join TOKEN` to `netpipe fabric join …`, for each group with such a subcommand.
pub(super) fn tips_for_omitted_parent_command(root: &Command, words: &[&str]) -> Vec<String> {
    // Only Compose runs the subcommands of `compose`.
    const IGNORED_GROUPS: [&str; 2] = ["compose", "help"];
    let Some((verb, rest)) = words.split_first() else {
        return Vec::new();
    };

    root.get_subcommands()
        .filter(|group| !IGNORED_GROUPS.contains(&group.get_name()))
        .filter(|group| group.find_subcommand(verb).is_some())
        .map(|group| format_command(&[group.get_name(), verb], rest))
        .map(|command| format!("write `{command}`"))
        .collect()
}

/// Returns a tip if `option` belongs to a subcommand that is typed after it, as in `--all-hosts ls`.
pub(super) fn tip_for_option_before_subcommand(
    root: &Command,
    words: &[&str],
    option: &str,
) -> Option<String> {
    let name = option.strip_prefix("--")?;
    let mut command = root;
    let mut path = vec!["netpipe"];
    for word in words {
        if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
            path.push(subcommand.get_name());
        }
    }

    let has_option = command.get_arguments().any(|arg| arg.get_long() == Some(name));
    has_option.then(|| format!("put {option} after `{}`", path.join(" ")))
}

/// Joins a command for the shell. `rest` is left out if a word is not safe to repeat.
fn format_command(start: &[&str], rest: &[&str]) -> String {
    // A name that is cut or escaped would name something else.
    let shown_words = start.iter().map(|word| match *word {
        word if escape_and_truncate(word) == word => word,
        _ => "TARGET",
    });
    let command = command!("netpipe", ..shown_words);
    if rest.is_empty()
        || (are_words_safe_to_echo_in_hint(start) && are_words_safe_to_echo_in_hint(rest))
    {
        command.words(rest).into()
    } else {
        command.literal("…").into()
    }
}
