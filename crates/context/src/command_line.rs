//! The `attach` command line as the user typed it, for hints that show a corrected command.

use netpipe_base::command;

/// A function that returns this process's `attach` command line, or `None` for any other command.
pub type AttachArgvGetter = fn() -> Option<OriginalAttachArgv>;

/// The arguments of an `attach` command, starting at the word `attach`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OriginalAttachArgv {
    pub arguments: Vec<String>,
    /// The indices of the target, the link and the addresses in `arguments`.
    pub positional_indices: Vec<usize>,
}

impl OriginalAttachArgv {
    /// Returns a positional argument: 0 is the target, 1 the link, and the addresses follow.
    pub fn positional_arg(&self, position: usize) -> Option<&str> {
        self.positional_indices.get(position).map(|index| self.arguments[*index].as_str())
    }

    /// Formats the command with some positional arguments replaced. An empty replacement removes
    /// the argument.
    pub fn format_command_with_replaced_args(&self, replacements: &[(usize, &str)]) -> String {
        let mut arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        for (position, argument) in replacements {
            if let Some(index) = self.positional_indices.get(*position) {
                arguments[*index] = argument;
            }
        }

        arguments.retain(|argument| !argument.is_empty());
        command!("netpipe", ..arguments).into()
    }
}
