//! An attach command as it was typed, for hints that show a corrected command line.

use std::borrow::Cow;

/// Finds the attach command of this process, if it is one.
pub type AttachArgvGetter = fn() -> Option<OriginalAttachArgv>;

/// The words of an attach command, from `attach` on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OriginalAttachArgv {
    pub words: Vec<String>,
    /// The positions of target, link and addresses in `words`.
    pub places: Vec<usize>,
}

impl OriginalAttachArgv {
    /// A positional argument: 0 is the target, 1 the link, and addresses follow.
    pub fn positional_arg(&self, place: usize) -> Option<&str> {
        self.places.get(place).map(|at| self.words[*at].as_str())
    }

    /// The command with some positional arguments replaced. An empty one is left out.
    pub fn format_with_replacements(&self, others: &[(usize, &str)]) -> String {
        let mut words: Vec<&str> = self.words.iter().map(String::as_str).collect();
        for (place, word) in others {
            if let Some(at) = self.places.get(*place) {
                words[*at] = word;
            }
        }
        words.retain(|word| !word.is_empty());
        let words: Vec<Cow<'_, str>> = words.into_iter().map(shell_quote).collect();
        format!("netpipe {}", words.join(" "))
    }
}

/// Quotes a word for the shell. Commas and the like stay unquoted, as users type them.
pub fn shell_quote(word: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "+-./:@_=,%".contains(c);
    if word.chars().all(is_plain) {
        word.into()
    } else {
        shlex::try_quote(word).unwrap_or_else(|_| "…".into())
    }
}
