//! Names the right command after a wrong guess.
//!
//! clap can only say that a word is unknown, and offers any name that looks a little alike, such as
//! `tunnel` for `uninstall`. This module replaces those tips. It takes the first of these that
//! applies:
//!
//! 1. a known guess from `guesses`, such as `capture web` or `attach … --nat`
//! 2. the right words in the wrong place, such as `add network shop` or `join TOKEN`
//! 3. pipework's syntax
//! 4. a name that differs only by a typing error
//! 5. the list of subcommands, or the command's first example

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
use netpipe_base::Error;
use netpipe_spec::find_similar_name;
use typed_line::TypedLine;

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
        ErrorKind::UnknownArgument => context_text(ContextKind::InvalidArg)
            .map(|word| tips_for_unknown_argument(&line, &word)),
        ErrorKind::MissingRequiredArgument => Some(tips_for_missing_argument(&line)),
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

/// Adds a hint if a command has taken the name of a group for a container's name, as in
/// `netpipe show network shop`, and has not found that container.
pub fn add_hint_if_group_was_taken_for_container(args: &[OsString], error: Error) -> Error {
    if error.kind() != netpipe_base::ErrorKind::NotFound {
        return error;
    }

    let root = build_full_command();
    let corrected =
        TypedLine::scan(&root, args).and_then(|line| swap_verb_and_group(&root, &line.words));
    match corrected {
        Some(corrected) => error.replace_hints(format!("did you mean `{corrected}`?")),
        None => error,
    }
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

    if is_top_level {
        let mut tips = tips_for_omitted_group(root, &line.words);
        if tips.is_empty() {
            tips = pipework_syntax::tips_for_pipework_syntax(&line.words);
        }
        if !tips.is_empty() {
            return tips;
        }
    }

    let subcommands = || {
        let commands = line.command.get_subcommands();
        commands.filter(|command| !command.is_hide_set() && command.get_name() != "help")
    };
    if let Some(name) = find_intended_name(word, subcommands().map(Command::get_name)) {
        return vec![format!("a similar subcommand exists: '{name}'")];
    }
    if is_top_level {
        return vec!["`netpipe help commands` lists all commands".into()];
    }
    let names: Vec<_> = subcommands().map(Command::get_name).collect();
    vec![format!("the subcommands are: {}", names.join(", "))]
}

fn tips_for_unknown_argument(line: &TypedLine<'_>, word: &str) -> Vec<String> {
    if let Some(guess) = guesses::find_guess(&line.path, word) {
        return guess.format_tips(line, word);
    }

    let options = line.command.get_arguments().filter_map(clap::Arg::get_long);
    let similar_option = word
        .strip_prefix("--")
        .and_then(|name| find_intended_name(name, options));
    match similar_option {
        Some(name) => vec![format!("a similar argument exists: '--{name}'")],
        None => Vec::from_iter(tip_with_first_example(line.command)),
    }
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
        // `show host` is about this host's own attachments.
        ["show" | "list" | "ls", "host"] => return None,
        ["show" | "get", noun] => ("list", *noun, &[][..]),
        ["new" | "make", noun, rest @ ..] => ("add", *noun, rest),
        [verb, noun, rest @ ..] => (*verb, *noun, rest),
        [] => return None,
    };

    let group = root.find_subcommand(noun.strip_suffix('s').unwrap_or(noun));
    let group = group.or_else(|| root.find_subcommand(noun))?;
    let subcommand = group.find_subcommand(verb)?;
    let command_words = ["netpipe", group.get_name(), subcommand.get_name()];
    shlex::try_join(command_words.iter().chain(rest).copied()).ok()
}

/// Corrects `join TOKEN` to `netpipe fabric join TOKEN`, for each group with such a subcommand.
fn tips_for_omitted_group(root: &Command, words: &[&str]) -> Vec<String> {
    let (Some(verb), Ok(line)) = (words.first(), shlex::try_join(words.iter().copied())) else {
        return Vec::new();
    };

    root.get_subcommands()
        .filter(|group| group.get_name() != "help" && group.find_subcommand(verb).is_some())
        .map(|group| format!("write `netpipe {} {line}`", group.get_name()))
        .collect()
}
