//! Names the right command after a wrong guess.
//!
//! clap can only say that a word is unknown, and offers any name that looks a little alike, such as
//! `tunnel` for `uninstall`. This module replaces those tips. It takes the first of these that
//! applies:
//!
//! 1. a known guess from `guesses`, such as `capture web` or `attach … --nat`
//! 2. the right words in the wrong place, such as `add network shop` or `join TOKEN`
//! 3. a name that differs only by a typing error
//! 4. pipework's syntax
//! 5. the list of subcommands or options, or the command's first example

mod attach_mistakes;
mod guesses;
mod pipework_syntax;
mod placeholders;
#[cfg(test)]
mod tests;
mod typed_line;

use std::ffi::OsString;

use clap::Command;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::attach_argv;
use attach_mistakes::{Diagnosis, diagnose_attach_args};
use netpipe_spec::{escape_and_truncate, find_similar_name};
use typed_line::{TypedLine, are_safe_to_repeat};

/// A longer list of options would be harder to read than the help.
const MAX_LISTED_OPTIONS: usize = 20;

/// Replaces the tips of a usage error by a corrected command line, or else by an example.
pub fn add_corrected_command_hint(args: &[OsString], mut error: clap::Error) -> clap::Error {
    // clap also returns help texts as errors.
    if !error.use_stderr() {
        return error;
    }
    if error.kind() == ErrorKind::ValueValidation
        && let Some(Diagnosis { problem, hint }) =
            attach_argv::scan_positional_args(args).and_then(|argv| diagnose_attach_args(&argv))
    {
        let text = format!("{problem}\nhint: {hint}\n");
        return clap::Error::raw(ErrorKind::ValueValidation, text);
    }

    let root = build_full_command();
    let Some(line) = TypedLine::scan(&root, args) else {
        return error;
    };
    let context_text = |kind| Some(error.get(kind)?.to_string());
    let tips = match error.kind() {
        ErrorKind::InvalidSubcommand => context_text(ContextKind::InvalidSubcommand)
            .map(|word| tips_for_unknown_subcommand(&root, &line, &word)),
        // clap tells how to pass a negative number.
        ErrorKind::UnknownArgument => context_text(ContextKind::InvalidArg)
            .filter(|word| !word.starts_with('-') || word.parse::<f64>().is_err())
            .map(|word| tips_for_unknown_argument(&line, &word)),
        // An error that names a missing option needs no tip.
        ErrorKind::MissingRequiredArgument => context_text(ContextKind::InvalidArg)
            .filter(|missing| !missing.starts_with("--"))
            .map(|_| tips_for_missing_argument(&line)),
        _ => None,
    };
    let Some(tips) = tips else {
        return error;
    };

    error.remove(ContextKind::SuggestedSubcommand);
    // clap's usage line would show the option that clap has suggested.
    if error.remove(ContextKind::SuggestedArg).is_some() {
        error.remove(ContextKind::Usage);
    }
    error.remove(ContextKind::Suggested);
    if !tips.is_empty() {
        let tips = tips.into_iter().map(StyledStr::from).collect();
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    }
    error
}

/// Returns a hint if a command may have taken a misplaced word for a container's name, as in
/// `netpipe show network shop` or `netpipe route add web …`. Such a line parses, and then finds no
/// container or no attachment.
pub fn find_hint_for_misplaced_word(args: &[OsString]) -> Option<String> {
    const VERBS: [&str; 5] = ["list", "ls", "show", "inspect", "rm"];
    const GROUPS: [&str; 7] = [
        "bridge", "hosts", "network", "service", "tenant", "tunnel", "vlan",
    ];

    // Each command passes here, so rule most out before the definition of all commands is built.
    let (command, noun) = (args.get(1)?.to_str()?, args.get(2)?.to_str()?);
    let is_group = GROUPS
        .iter()
        .any(|group| noun == *group || noun.strip_suffix('s') == Some(group));
    let words: Vec<&str> = args[1..]
        .iter()
        .map(|arg| arg.to_str())
        .collect::<Option<_>>()?;
    let corrected = if VERBS.contains(&command) && is_group {
        swap_verb_and_group(&build_full_command(), &words)?
    } else {
        put_container_first(&words)?
    };
    Some(format!("did you mean `{corrected}`?"))
}

/// Returns the definition of all commands, in which each subcommand also has the global options.
fn build_full_command() -> Command {
    let mut root = super::build_clap_command();
    root.build();
    root
}

fn tips_for_unknown_subcommand(root: &Command, line: &TypedLine<'_>, word: &str) -> Vec<String> {
    if line.words.first() == Some(&"help") {
        return vec!["`netpipe --help` lists the commands and the topics".into()];
    }
    let is_top_level = line.path.is_empty();
    if is_top_level && let Some(corrected) = swap_verb_and_group(root, &line.words) {
        return vec![format!("write `{corrected}`")];
    }
    if let Some(guess) = guesses::find_guess(&line.path, word) {
        return guess.format_tips(line, word);
    }

    let tips = tips_for_omitted_group(root, &line.words);
    if is_top_level && !tips.is_empty() {
        return tips;
    }

    let subcommands = || {
        let commands = line.command.get_subcommands();
        commands.filter(|command| !command.is_hide_set() && command.get_name() != "help")
    };
    if let Some(name) = find_intended_name(word, subcommands().map(Command::get_name)) {
        return vec![format!("a similar subcommand exists: '{name}'")];
    }
    let tips = pipework_syntax::tips_for_pipework_syntax(&line.words);
    if is_top_level && !tips.is_empty() && are_safe_to_repeat(&line.words) {
        return tips;
    }
    if is_top_level {
        return vec!["`netpipe help commands` lists all commands".into()];
    }
    if let Some(guess) = guesses::find_guess(&line.path, guesses::OTHER_WORD) {
        return guess.format_tips(line, guesses::OTHER_WORD);
    }
    let names: Vec<_> = subcommands().map(Command::get_name).collect();
    vec![format!("the subcommands are: {}", names.join(", "))]
}

fn tips_for_unknown_argument(line: &TypedLine<'_>, word: &str) -> Vec<String> {
    // A command without subcommands takes `add` in `dns add www web` for its argument, and
    // complains about the next word.
    for suspect in [word].iter().chain(line.operands.first()) {
        if let Some(guess) = guesses::find_guess(&line.path, suspect) {
            return guess.format_tips(line, suspect);
        }
    }

    let options = || line.command.get_arguments();
    let similar_option = word
        .strip_prefix("--")
        .and_then(|name| find_intended_name(name, options().filter_map(clap::Arg::get_long)));
    if let Some(name) = similar_option {
        return vec![format!("a similar argument exists: '--{name}'")];
    }

    let own_options: Vec<_> = options()
        .filter(|option| !option.is_global_set() && !option.is_hide_set())
        .filter_map(|option| {
            Some(format!(
                "--{}",
                option.get_long().filter(|name| *name != "help")?
            ))
        })
        .collect();
    if word.starts_with('-') && (1..=MAX_LISTED_OPTIONS).contains(&own_options.len()) {
        return vec![format!("the options are: {}", own_options.join(", "))];
    }
    Vec::from_iter(tip_with_first_example(line.command))
}

fn tips_for_missing_argument(line: &TypedLine<'_>) -> Vec<String> {
    match guesses::find_guess(&line.path, guesses::MISSING_ARGUMENT) {
        Some(guess) => guess.format_tips(line, guesses::MISSING_ARGUMENT),
        None => Vec::from_iter(tip_with_first_example(line.command)),
    }
}

/// Returns the name that differs from `word` by a typing error, or else the only name that starts
/// with `word`.
fn find_intended_name<'n>(word: &str, names: impl Iterator<Item = &'n str>) -> Option<&'n str> {
    // One edit turns almost any word of two letters into `ip`, `gc`, `kv` or `tc`.
    if word.len() <= 2 {
        return None;
    }

    // `--no-probe` looks like `--probe`, but does the opposite.
    let is_opposite = |name: &str| {
        name.starts_with("no-") && !word.starts_with("no")
            || word.starts_with("no-") && !name.starts_with("no-")
    };
    let names: Vec<_> = names.filter(|name| !is_opposite(name)).collect();
    if let Some(name) = find_similar_name(word, names.iter().copied()) {
        return Some(name);
    }

    let mut longer_names = names.into_iter().filter(|name| name.starts_with(word));
    let name = longer_names.next()?;
    longer_names.next().is_none().then_some(name)
}

fn tip_with_first_example(command: &Command) -> Option<String> {
    let help = command.get_after_long_help()?.to_string();
    let example = help
        .lines()
        .skip_while(|line| !line.starts_with("Example"))
        .map(str::trim)
        .find(|line| line.starts_with("netpipe ") && !line.ends_with('\\'))?;
    Some(format!("for example: `{example}`"))
}

/// Corrects `add network shop` to `netpipe network add shop`, and `list networks` or `networks` to
/// `netpipe network list`.
fn swap_verb_and_group(root: &Command, words: &[&str]) -> Option<String> {
    let (verb, noun, rest) = match words {
        [noun] => ("list", *noun, &[][..]),
        ["show" | "get", noun] => ("list", *noun, &[][..]),
        ["new" | "make", noun, rest @ ..] => ("add", *noun, rest),
        [verb, noun, rest @ ..] => (*verb, *noun, rest),
        [] => return None,
    };

    let group = root.find_subcommand(noun.strip_suffix('s').unwrap_or(noun));
    let group = group.or_else(|| root.find_subcommand(noun))?;
    let subcommand = group.find_subcommand(verb)?;
    format_command(&[group.get_name(), subcommand.get_name()], rest)
}

/// Corrects `route add web …` to `netpipe route web add …`, and likewise `rule` and `tc`.
fn put_container_first(words: &[&str]) -> Option<String> {
    const IPROUTE_VERBS: [&str; 10] = [
        "add", "del", "delete", "replace", "change", "show", "list", "ls", "get", "flush",
    ];
    const IPROUTE_KEYWORDS: [&str; 7] = ["default", "from", "to", "table", "dev", "iif", "oif"];
    let is_container = |word: &str| {
        word.starts_with(char::is_alphabetic)
            && !word.contains(['/', ':'])
            && !IPROUTE_KEYWORDS.contains(&word)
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
        [
            command @ "tc",
            object @ ("qdisc" | "class" | "filter"),
            rest @ ..,
        ] => (command, "CONTAINER", object, rest),
        _ => return None,
    };
    format_command(&[command, container, verb], rest)
}

/// Corrects `join TOKEN` to `netpipe fabric join …`, for each group with such a subcommand.
fn tips_for_omitted_group(root: &Command, words: &[&str]) -> Vec<String> {
    // Only Compose runs the subcommands of `compose`.
    const IGNORED_GROUPS: [&str; 2] = ["compose", "help"];
    let Some((verb, rest)) = words.split_first() else {
        return Vec::new();
    };

    root.get_subcommands()
        .filter(|group| !IGNORED_GROUPS.contains(&group.get_name()))
        .filter(|group| group.find_subcommand(verb).is_some())
        .filter_map(|group| format_command(&[group.get_name(), verb], rest))
        .map(|command| format!("write `{command}`"))
        .collect()
}

/// Joins a command for the shell. `rest` is left out if a word is not safe to repeat.
fn format_command(start: &[&str], rest: &[&str]) -> Option<String> {
    let start_text = escape_and_truncate(&shlex::try_join(start.iter().copied()).ok()?);
    if rest.is_empty() {
        return Some(format!("netpipe {start_text}"));
    }
    if !are_safe_to_repeat(start) || !are_safe_to_repeat(rest) {
        return Some(format!("netpipe {start_text} …"));
    }

    let rest_text = shlex::try_join(rest.iter().copied()).ok()?;
    Some(format!("netpipe {start_text} {rest_text}"))
}
