//! Splits a command line that clap has refused into its command, known options and other words.

use std::ffi::OsString;

use clap::{Arg, Command};

use crate::cli::secrets::may_reveal_secret;
use netpipe_spec::escape_and_truncate;

pub(super) struct TypedLine<'a> {
    /// All arguments after the program name.
    pub words: Vec<&'a str>,
    /// The last subcommand that exists, or the root.
    pub command: &'a Command,
    /// The names that lead to `command`, such as `network add`. Aliases are resolved.
    pub path: String,
    /// The options of `command` with their values.
    pub known_options: Vec<&'a str>,
    /// The names of the options that `command` does not have.
    pub unknown_options: Vec<&'a str>,
    /// The positional arguments, an unknown subcommand, and the values of unknown options.
    pub operands: Vec<&'a str>,
}

impl<'a> TypedLine<'a> {
    /// Returns `None` if an argument is not UTF-8. `root` must have been built.
    pub fn scan(root: &'a Command, args: &'a [OsString]) -> Option<Self> {
        let words = args.get(1..)?.iter().map(|arg| arg.to_str());
        let words: Vec<&str> = words.collect::<Option<_>>()?;
        let mut line = Self {
            words: words.clone(),
            command: root,
            path: String::new(),
            known_options: Vec::new(),
            unknown_options: Vec::new(),
            operands: Vec::new(),
        };

        let mut remaining = words.into_iter();
        while let Some(word) = remaining.next() {
            if word.starts_with('-') {
                line.add_option(word, &mut remaining);
            } else if line.operands.is_empty()
                && let Some(subcommand) = line.command.find_subcommand(word)
            {
                line.enter_subcommand(subcommand);
            } else {
                line.operands.push(word);
            }
        }

        Some(line)
    }

    fn enter_subcommand(&mut self, subcommand: &'a Command) {
        self.command = subcommand;
        if !self.path.is_empty() {
            self.path.push(' ');
        }
        self.path.push_str(subcommand.get_name());
    }

    fn add_option(&mut self, word: &'a str, remaining: &mut impl Iterator<Item = &'a str>) {
        let (name, joined_value) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (word, None),
        };
        let Some(option) = find_option(self.command, name) else {
            self.unknown_options.push(name);
            self.operands.extend(joined_value);
            return;
        };

        self.known_options.push(word);
        let takes_next_word = option.get_action().takes_values()
            && !option.is_require_equals_set()
            && joined_value.is_none();
        if takes_next_word {
            self.known_options.extend(remaining.next());
        }
    }
}

/// Finds an option by its name as typed, such as `--mtu` or `-i`.
pub(super) fn find_option<'c>(command: &'c Command, name: &str) -> Option<&'c Arg> {
    command.get_arguments().find(|arg| {
        let is_long = arg.get_long().is_some_and(|long| name == format!("--{long}"));
        is_long || arg.get_short().is_some_and(|short| name == format!("-{short}"))
    })
}

/// Returns false if a word has control characters, is very long, or may be a secret.
pub(super) fn are_words_safe_to_echo_in_hint(words: &[&str]) -> bool {
    words.iter().all(|word| !may_reveal_secret(word) && escape_and_truncate(word) == *word)
}
