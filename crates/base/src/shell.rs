//! Commands for a POSIX shell, built from words, so that a name or a path never becomes syntax.

use std::fmt::{self, Display, Write};
use std::path::Path;

/// Builds a [`ShellCommand`]. A string literal is taken as written, `..words` adds the items of an
/// iterator or the words of another command, and any other argument is one word.
///
/// ```
/// # use netpipe_base::command;
/// let (target, ifnames) = ("netns:my web", ["eth1", "eth2"]);
/// let detach = command!("netpipe detach", target, ..ifnames, "--force");
/// assert_eq!(detach.to_string(), "netpipe detach 'netns:my web' eth1 eth2 --force");
/// ```
#[macro_export]
macro_rules! command {
    (@add $command:expr;) => { $command };
    (@add $command:expr; .. $words:expr $(, $($rest:tt)*)?) => {
        $crate::command!(@add $command.words($words); $($($rest)*)?)
    };
    (@add $command:expr; $text:literal $(, $($rest:tt)*)?) => {
        $crate::command!(@add $command.literal(concat!($text)); $($($rest)*)?)
    };
    (@add $command:expr; $word:expr $(, $($rest:tt)*)?) => {
        $crate::command!(@add $command.word(&$word); $($($rest)*)?)
    };
    ($($arguments:tt)+) => {
        $crate::command!(@add $crate::ShellCommand::default(); $($arguments)+)
    };
}

/// A command line that users can paste into a shell. See [`command!`].
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[must_use]
pub struct ShellCommand(String);

impl ShellCommand {
    /// Appends text of the program's own, which may have several words and the shell's operators.
    pub fn literal(self, text: &'static str) -> Self {
        self.append_text(text)
    }

    /// Appends one word, quoted if need be.
    pub fn word(self, word: &(impl Display + ?Sized)) -> Self {
        self.append_text(&quote_word(word))
    }

    pub fn words(self, words: impl ShellWords) -> Self {
        words.append_to(self)
    }

    pub fn append_literal_if(self, is_wanted: bool, text: &'static str) -> Self {
        if is_wanted { self.literal(text) } else { self }
    }

    /// Appends `keyword` and `value`, if there is a value. A long option gets a value that begins
    /// with `-` after `=`.
    pub fn option(self, keyword: &'static str, value: Option<impl Display>) -> Self {
        match value.map(|value| value.to_string()) {
            Some(value) if keyword.starts_with("--") && value.starts_with('-') => {
                self.joined(&format!("{keyword}="), &value)
            }
            Some(value) => self.literal(keyword).word(&value),
            None => self,
        }
    }

    /// Appends a name that may begin with `-`, as those of hosts and of Docker's networks can. The
    /// parsers of netpipe's other names refuse that. No option may follow.
    pub fn operand(self, name: &str) -> Self {
        self.append_operand_with_options(name, &Self::default())
    }

    /// Like [`Self::operand`], with `options` after the name, or before it if it needs `--`.
    pub fn append_operand_with_options(self, name: &str, options: &Self) -> Self {
        if name.starts_with('-') {
            self.append(options).literal("--").word(name)
        } else {
            self.word(name).append(options)
        }
    }

    /// Appends free text, such as an access list, as one word that is always in quotes.
    pub fn quoted(self, text: &(impl Display + ?Sized)) -> Self {
        self.append_text(&add_quotes(&text.to_string()))
    }

    /// Appends one word whose two parts are quoted separately, as in `--net='/a b'`.
    pub fn joined(self, start: &str, end: &(impl Display + ?Sized)) -> Self {
        self.append_text(&(quote_word(start) + &quote_word(end)))
    }

    /// Appends the words of `rest`. As an argument of [`command!`], a command is a single word,
    /// which is what `ssh` and `sh -c` take.
    pub fn append(self, rest: &Self) -> Self {
        self.append_text(&rest.0)
    }

    /// Appends `&& next`.
    pub fn and_then(self, next: &Self) -> Self {
        if self.0.is_empty() {
            return next.clone();
        }
        self.literal("&&").append(next)
    }

    fn append_text(mut self, text: &str) -> Self {
        if !self.0.is_empty() && !text.is_empty() && !text.starts_with(';') {
            self.0.push(' ');
        }
        self.0.push_str(text);
        self
    }
}

/// The start of a printed command that runs in another network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NsenterPrefix {
    path: ShellCommand,
}

impl NsenterPrefix {
    /// The prefix of a command that enters no namespace.
    pub const NONE: &Self = &Self { path: ShellCommand(String::new()) };

    pub fn for_path(path: &str) -> Self {
        Self { path: command!(path) }
    }

    /// Names the shell's PID, because `/proc/self` may be inside a router's namespace.
    pub fn for_calling_shells_netns() -> Self {
        Self { path: command!("/proc/$$/ns/net") }
    }

    pub fn is_none(&self) -> bool {
        self == Self::NONE
    }

    /// Returns the namespace's file, as the argument of `ip link … netns`.
    pub fn netns_path(&self) -> ShellCommand {
        self.path.clone()
    }

    pub fn prepend_to(&self, command: &ShellCommand) -> ShellCommand {
        if self.is_none() {
            return command.clone();
        }
        let mut prefix = command!("nsenter --net=");
        prefix.0.push_str(&self.path.0);
        prefix.append(command)
    }
}

pub trait ShellWords {
    fn append_to(self, command: ShellCommand) -> ShellCommand;
}

impl<I: IntoIterator<Item: Display>> ShellWords for I {
    fn append_to(self, command: ShellCommand) -> ShellCommand {
        self.into_iter().fold(command, |command, word| command.word(&word))
    }
}

impl ShellWords for ShellCommand {
    fn append_to(self, command: ShellCommand) -> ShellCommand {
        command.append(&self)
    }
}

impl Display for ShellCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl From<ShellCommand> for String {
    fn from(command: ShellCommand) -> Self {
        command.0
    }
}

/// Returns the words of a value that displays as several arguments, such as a route.
pub fn split_words(value: &(impl Display + ?Sized)) -> Vec<String> {
    let text = value.to_string();
    text.split_whitespace().map(String::from).collect()
}

/// Returns a path as a word for [`command!`] that no program takes for an option.
pub fn path_word(path: &Path) -> String {
    let text = path.display().to_string();
    if text.starts_with('-') { format!("./{text}") } else { text }
}

/// Quotes one word of a script. Commas and similar characters stay unquoted, as users type them.
pub fn quote_word(word: &(impl Display + ?Sized)) -> String {
    let word = word.to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "+-./:@_=,%".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word;
    }
    add_quotes(&word)
}

fn add_quotes(word: &str) -> String {
    if !word.chars().any(|c| c.is_control() && c != '\t') {
        return format!("'{}'", word.replace('\'', r"'\''"));
    }

    // A control character would act on the terminal, or end the line. `$'…'` is in POSIX.1-2024.
    // Its quotes are written in octal, so that an older shell still sees one inert word.
    let mut quoted = String::from("$'");
    for character in word.chars() {
        if character.is_control() || matches!(character, '\'' | '\\') {
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                let _ = write!(quoted, "\\{byte:03o}");
            }
        } else {
            quoted.push(character);
        }
    }
    quoted + "'"
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::{NsenterPrefix, path_word, quote_word};

    #[test]
    fn ordinary_words_stay_unquoted() {
        for word in ["netns:web", "10.0.0.5/24@10.0.0.1", "/run/a_b", "a=1,b"] {
            assert_eq!(quote_word(word), word);
        }
    }

    #[test]
    fn only_literals_are_syntax() {
        let name = "a;b";
        let inner = command!("ip link del", name);
        assert_eq!(inner.to_string(), "ip link del 'a;b'");
        assert_eq!(
            command!("ssh", "h1", inner, "; true").to_string(),
            r"ssh h1 'ip link del '\''a;b'\'''; true"
        );
        assert_eq!(command!("true").and_then(&inner).to_string(), "true && ip link del 'a;b'");
    }

    #[test]
    fn parts_are_quoted_once() {
        let options =
            command!("--mtu", 1400).option("--dev", Some("a b")).option("--vlan", None::<u16>);
        let command = command!("x", ..options).joined("--net=", "/a b").quoted("none");
        assert_eq!(command.to_string(), "x --mtu 1400 --dev 'a b' --net='/a b' 'none'");
    }

    #[test]
    fn a_leading_dash_makes_no_option() {
        for (command, expected) in [
            (command!("rm").operand("a"), "rm a"),
            (command!("rm").operand("-a b"), "rm -- '-a b'"),
            (command!("rm").append_operand_with_options("a", &command!("-f")), "rm a -f"),
            (command!("rm").append_operand_with_options("-a", &command!("-f")), "rm -f -- -a"),
            (command!("x").option("--name", Some("-a b")), "x --name='-a b'"),
            (command!("rm", path_word("-a".as_ref())), "rm ./-a"),
            (command!("rm", path_word("/-a".as_ref())), "rm /-a"),
        ] {
            assert_eq!(command.to_string(), expected);
        }
    }

    #[test]
    fn a_namespace_is_entered_by_its_quoted_path() {
        let command = command!("true");
        let enter = NsenterPrefix::for_path("/a=b c");
        assert_eq!(enter.prepend_to(&command).to_string(), "nsenter --net='/a=b c' true");
        assert_eq!(enter.netns_path().to_string(), "'/a=b c'");
        assert_eq!(NsenterPrefix::NONE.prepend_to(&command), command);
    }

    #[test]
    fn a_shell_reads_every_word_back() {
        let characters = ('\u{1}'..='\u{a0}').chain(['é', '…']);
        let mut words: Vec<String> =
            characters.flat_map(|c| [format!("{c}"), format!("{c}a{c}'\\{c}7")]).collect();
        words.extend(["", "$(echo)", "{a,b}", "a\n'; echo '"].map(String::from));

        let script = command!(r"printf '%s\0'", ..&words).to_string();
        assert!(!script.chars().any(|c| c.is_control() && c != '\t'));
        let output = Command::new("bash").args(["-c", &script]).output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert_eq!(Vec::from_iter(printed.split_terminator('\0')), words);
    }
}
