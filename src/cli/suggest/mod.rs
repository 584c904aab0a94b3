//! Names the right command after a wrong guess.
//!
//! clap can only say that a word is unknown, and offers any name that looks a little alike, such as
//! `tunnel` for `uninstall`. This module replaces those tips. It takes the first of these that
//! applies:
//!
//! 1. the user's own line in netpipe's syntax, for `apply net.yaml` or `attach … mtu 1400`
//! 2. a known guess from `guesses`, such as `capture web` or `attach … --nat`
//! 3. the right words in the wrong place, such as `add network shop` or `join TOKEN`
//! 4. a name that differs only by a typing error
//! 5. pipework's syntax
//! 6. the list of subcommands or options, or the command's first example

mod attach_mistakes;
mod guesses;
mod missing_prefix;
mod option_guesses;
mod pipework_syntax;
mod placeholders;
mod respell;
#[cfg(test)]
mod respell_tests;
mod similar_names;
#[cfg(test)]
mod tests;
mod tool_guesses;
mod typed_line;
mod word_order;

use std::ffi::OsString;

use clap::Command;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::attach_argv;
use attach_mistakes::{Diagnosis, diagnose_attach_args};
use missing_prefix::diagnose_missing_prefix;
use netpipe_base::command;
use similar_names::format_closest_name_suggestions;
use typed_line::{TypedLine, are_words_safe_to_echo_in_hint};
use word_order::{
    suggest_noun_before_verb_order, tip_for_option_before_subcommand,
    tips_for_omitted_parent_command,
};

/// A longer list of options would be harder to read than the help.
const MAX_LISTED_OPTIONS: usize = 20;

pub fn add_corrected_command_hint(args: &[OsString], mut error: clap::Error) -> clap::Error {
    // clap also returns help texts as errors.
    if !error.use_stderr() {
        return error;
    }
    if error.kind() == ErrorKind::ValueValidation
        && let Some(Diagnosis { problem, hint }) = attach_argv::scan_positional_args(args)
            .and_then(|argv| diagnose_attach_args(&argv).or_else(|| diagnose_missing_prefix(&argv)))
    {
        let text = format!("{problem}\nhint: {hint}\n");
        return clap::Error::raw(ErrorKind::ValueValidation, text);
    }

    let root = build_full_command();
    let Some(line) = TypedLine::scan(&root, args) else {
        return error;
    };
    let context_text = |kind| Some(error.get(kind)?.to_string());
    let respelled = respell::respell_line(&root, &line).map(|line| format!("write `{line}`"));
    let tips = match error.kind() {
        // The value's own hint would tell how to write what the user did not mean.
        ErrorKind::ValueValidation if let Some(hint) = &respelled => {
            let text = error.to_string();
            let problem = text.lines().next().unwrap_or_default().trim_prefix("error: ");
            return clap::Error::raw(error.kind(), format!("{problem}\nhint: {hint}\n"));
        }
        _ if respelled.is_some() => Some(Vec::from_iter(respelled)),
        ErrorKind::InvalidSubcommand => context_text(ContextKind::InvalidSubcommand)
            .map(|word| tips_for_unknown_subcommand(&root, &line, &word)),
        // clap tells how to pass a negative number.
        ErrorKind::UnknownArgument => context_text(ContextKind::InvalidArg)
            .filter(|word| !word.starts_with('-') || word.parse::<f64>().is_err())
            .map(|word| tips_for_unknown_argument(&root, &line, &word)),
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

/// Returns a hint for a line that parses, although a word may have been taken for a name.
pub fn find_hint_for_misplaced_word(args: &[OsString]) -> Option<String> {
    match respell::correct_shaping_value(args) {
        Some(corrected) => Some(format!("did you mean `{corrected}`?")),
        None => word_order::find_hint_for_misplaced_word(args),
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
    if is_top_level && let Some(corrected) = suggest_noun_before_verb_order(root, &line.words) {
        return vec![format!("write `{corrected}`")];
    }
    let phrase = line.operands.get(1).map(|next| format!("{word},{next}"));
    for words in phrase.as_deref().into_iter().chain([word]) {
        if let Some(guess) = guesses::find_guess_for_unknown_word(&line.path, words) {
            return guess.format_tips(line, words);
        }
    }

    let tips = tips_for_omitted_parent_command(root, &line.words);
    if is_top_level && !tips.is_empty() {
        return tips;
    }

    let subcommands = || {
        let commands = line.command.get_subcommands();
        commands.filter(|command| !command.is_hide_set() && command.get_name() != "help")
    };
    if let Some(name) =
        format_closest_name_suggestions(word, "", subcommands().map(Command::get_name))
    {
        return vec![format!("a similar subcommand exists: {name}")];
    }
    let tips = pipework_syntax::tips_for_pipework_syntax(&line.words);
    if is_top_level && !tips.is_empty() && are_words_safe_to_echo_in_hint(&line.words) {
        return tips;
    }
    if is_top_level {
        return vec!["`netpipe help commands` lists all commands".into()];
    }
    if let Some(guess) = guesses::find_guess_for_unknown_word(&line.path, guesses::OTHER_WORD) {
        return guess.format_tips(line, guesses::OTHER_WORD);
    }
    let names: Vec<_> = subcommands().map(Command::get_name).collect();
    vec![format!("the subcommands are: {}", names.join(", "))]
}

fn tips_for_unknown_argument(root: &Command, line: &TypedLine<'_>, word: &str) -> Vec<String> {
    if let Some(tip) = tip_for_option_before_subcommand(root, &line.words, word) {
        return vec![tip];
    }

    let is_pipework_option = ["--wait", "--direct-phys"].contains(&word);
    if is_pipework_option && line.path.is_empty() && are_words_safe_to_echo_in_hint(&line.words) {
        return vec![format!("write `{}`", command!("netpipe pipework", ..&line.words))];
    }

    // A command without subcommands takes `add` in `dns add www web` for its argument, and
    // complains about the next word.
    for suspect in [word].iter().chain(line.operands.first()) {
        if let Some(guess) = guesses::find_guess_for_unknown_word(&line.path, suspect) {
            return guess.format_tips(line, suspect);
        }
    }

    let options = || line.command.get_arguments();
    let similar_option = word.strip_prefix("--").and_then(|name| {
        format_closest_name_suggestions(name, "--", options().filter_map(clap::Arg::get_long))
    });
    if let Some(name) = similar_option {
        return vec![format!("a similar argument exists: {name}")];
    }

    let own_options: Vec<_> = options()
        .filter(|option| !option.is_global_set() && !option.is_hide_set())
        .filter_map(|option| {
            Some(format!("--{}", option.get_long().filter(|name| *name != "help")?))
        })
        .collect();
    if word.starts_with('-') && (1..=MAX_LISTED_OPTIONS).contains(&own_options.len()) {
        return vec![format!("the options are: {}", own_options.join(", "))];
    }
    Vec::from_iter(tip_with_first_example(line.command))
}

fn tips_for_missing_argument(line: &TypedLine<'_>) -> Vec<String> {
    // iproute2's `show` without a name lists everything.
    if let Some(group) = line.path.strip_suffix("show") {
        let list = command!("netpipe", ..group.split_whitespace(), "list");
        return vec![format!("to see all: `{list}`")];
    }

    match guesses::find_guess_for_unknown_word(&line.path, guesses::MISSING_ARGUMENT) {
        Some(guess) => guess.format_tips(line, guesses::MISSING_ARGUMENT),
        None => Vec::from_iter(tip_with_first_example(line.command)),
    }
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
