//! Prints all of netpipe's output: tables and lines for people, and JSON for programs. No other
//! module writes to stdout.
//!
//! Much of the text comes from outside, so control characters are escaped before they can reach a
//! terminal. Printing never fails: the first write error is kept for `take_write_error`.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;

use indicatif::{ProgressBar, ProgressStyle};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::fstat;
use ratatui::crossterm::terminal::window_size;
use serde::Serialize;
use tabled::Table;
use tabled::builder::Builder;
use tabled::settings::object::Rows;
use tabled::settings::{Alignment, Padding, Style};

use crate::table_layout::TableCells;
use netpipe_base::{Error, ErrorKind, Result};

const DEFAULT_TERMINAL_WIDTH: usize = 80;

/// The number of spaces to the right of each column of a borderless table.
const COLUMN_GAP: usize = 2;

/// The printer of one command. With `--json`, the methods for text and tables print nothing;
/// without it, `print_json` and `print_json_line` print nothing. Raw bytes, Compose messages, JSON
/// log lines and whatever goes to stderr are printed either way.
#[derive(Debug)]
pub struct ConsolePrinter {
    json: bool,
    /// Whether `colourize` adds colours, and escaping therefore lets coloured words through.
    colour: bool,
    /// The first error from writing to stdout.
    write_error: RefCell<Option<io::Error>>,
    exit_status: Cell<u8>,
}

/// The meaning of a word, which decides its colour on a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusColour {
    Good,
    Warn,
    Bad,
}

impl StatusColour {
    const ALL: [Self; 3] = [Self::Good, Self::Warn, Self::Bad];

    fn ansi_style(self) -> anstyle::Style {
        use anstyle::AnsiColor::{Green, Red, Yellow};
        match self {
            Self::Good => Green,
            Self::Warn => Yellow,
            Self::Bad => Red,
        }
        .on_default()
    }
}

impl ConsolePrinter {
    pub fn new(json: bool) -> Self {
        let no_colour = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let is_dumb_terminal = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
        let colour = !no_colour && !is_dumb_terminal && !json && Self::is_terminal();
        Self { json, colour, write_error: RefCell::new(None), exit_status: Cell::new(0) }
    }

    pub fn is_terminal() -> bool {
        io::stdout().is_terminal()
    }

    /// Waits until the terminal hangs up. Returns false if that cannot be detected.
    pub fn wait_for_hang_up() -> bool {
        let terminal = io::stdout();
        // Request no events: poll(2) always reports a hang-up.
        let mut watched = [PollFd::new(terminal.as_fd(), PollFlags::empty())];
        loop {
            match poll(&mut watched, PollTimeout::NONE) {
                Err(Errno::EINTR) => {}
                result => return result == Ok(1),
            }
        }
    }

    pub fn is_json(&self) -> bool {
        self.json
    }

    /// Writes bytes to stdout unchanged. A failure is kept for `take_write_error`.
    pub fn write_raw(&self, bytes: &[u8]) {
        let written = io::stdout().lock().write_all(bytes);
        if let Err(error) = written {
            self.write_error.borrow_mut().get_or_insert(error);
        }
    }

    /// Fails as if SIGPIPE had arrived if a write to stdout has failed, usually because the reader
    /// closed it.
    ///
    /// Long-running commands call this to exit when nobody reads their output.
    pub fn check_stdout_open(&self) -> Result<()> {
        match &*self.write_error.borrow() {
            None => Ok(()),
            Some(_) => Err(Error::interrupted(libc::SIGPIPE)),
        }
    }

    /// Prints `text` and a line break, with control characters escaped. Silent with `--json`.
    pub fn print_line(&self, text: &str) {
        if !self.json {
            let line = escape_control_chars(text, self.colour).into_owned();
            self.write_line("info", line);
        }
    }

    /// Prints one line: `value` with `--json`, and otherwise `text`. In the journal, the line gets
    /// the priority of `level`.
    pub fn print_event<T: Serialize>(&self, level: &str, value: &T, text: &str) {
        let line = if self.json {
            serde_json::to_string(value).unwrap_or_default()
        } else {
            escape_control_chars(text, self.colour).into_owned()
        };
        self.write_line(level, line);
    }

    /// Writes an already escaped line to stdout, with the priority of `level` in the journal.
    fn write_line(&self, level: &str, line: String) {
        self.write_raw(prefix_journal_priority(io::stdout(), level, line + "\n").as_bytes());
    }

    /// With `--json`, prints `value` as an indented JSON document.
    pub fn print_json<T: Serialize>(&self, value: &T) {
        if !self.json {
            return;
        }
        match serde_json::to_string_pretty(value) {
            Ok(text) => self.write_raw(format!("{text}\n").as_bytes()),
            Err(error) => *self.write_error.borrow_mut() = Some(error.into()),
        }
    }

    /// With `--json`, prints one value of a stream as a single line.
    pub fn print_json_line<T: Serialize>(&self, value: &T) {
        if self.json {
            // The text form is empty because `print_event` ignores it with `--json`.
            self.print_event("info", value, "");
        }
    }

    /// Prints a log entry as a JSON line, for a collector that reads everything from stdout.
    pub fn print_json_log_line(line: &serde_json::Value) {
        // A log entry is JSON whatever the command's options, so print it through a temporary
        // printer in JSON mode, which needs no text form.
        Self::new(true).print_event(line["event"].as_str().unwrap_or_default(), line, "");
    }

    /// Prints a message for Docker Compose, which reads one JSON object per line.
    pub fn print_compose_message(&self, kind: &str, text: &str) {
        let [quoted_kind, text] =
            [kind, text].map(|text| serde_json::Value::from(text).to_string());
        let line = format!("{{\"type\":{quoted_kind},\"message\":{text}}}\n");
        self.write_raw(line.as_bytes());
    }

    /// Prints a command's outcome as one sentence, or with `--json` as a
    /// [`Self::print_compose_message`].
    pub fn print_outcome(&self, kind: &str, text: &str) {
        if self.json {
            self.print_compose_message(kind, text);
        } else {
            self.print_line(text);
        }
    }

    /// Finishes a command that runs until it is stopped. A signal is not an error for such a
    /// command, and only sets the exit status.
    pub fn convert_interrupt_to_exit_status(&self, outcome: Result<()>) -> Result<()> {
        match outcome {
            Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => {
                self.set_exit_status(u8::try_from(error.exit_code()).unwrap_or(1));
                Ok(())
            }
            outcome => outcome,
        }
    }

    pub fn print_dry_run_commands(&self, commands: Result<Vec<String>>) -> Result<()> {
        let commands = commands?;
        self.print_json(&commands);
        for command in &commands {
            self.print_line(command);
        }
        Ok(())
    }

    pub fn print_json_or_line<T: Serialize>(&self, value: &T, line: &str) {
        self.print_json(value);
        self.print_line(line);
    }

    /// Prints whether an object was created, added or removed. `verb` is `made`, `added` or
    /// `removed`.
    ///
    /// With `--json`, prints `object` with the extra field `"<verb>": <changed>`. Otherwise prints
    /// a status word followed by `description`, as in `created: netns blue`.
    pub fn print_created_or_removed_status(
        &self,
        verb: &str,
        changed: bool,
        mut object: serde_json::Value,
        description: &str,
    ) {
        object[verb] = changed.into();
        let word = match (changed, verb) {
            // Scripts read the JSON field `made`, so only the printed word is "created".
            (true, "made") => "created",
            (true, _) => verb,
            (false, "removed") => "not there",
            (false, _) => "there already",
        };
        self.print_json_or_line(&object, &format!("{word}: {description}"));
    }

    /// Prints whether an object was `made`, `added` or `removed`, like [`Self::print_created_or_removed_status`], for
    /// an object that has only a kind and a name, such as `bridge br0`.
    pub fn print_change_status_by_kind_and_name(
        &self,
        verb: &str,
        changed: bool,
        kind: &str,
        name: &str,
    ) {
        let object = serde_json::json!({ "name": name });
        self.print_created_or_removed_status(verb, changed, object, &format!("{kind} {name}"));
    }

    /// Prints `values` as JSON with `--json`, and otherwise as a table. `header` has the column
    /// names, separated by spaces.
    pub fn print_json_or_table<T: Serialize>(
        &self,
        header: &str,
        values: impl Iterator<Item = T>,
        row: impl Fn(&T) -> Vec<String>,
    ) {
        let values: Vec<T> = values.collect();
        self.print_json(&values);
        self.print_table(&split_column_names(header), values.iter().map(row));
    }

    /// Prints an indented property of the object named on an earlier line.
    pub fn print_field(&self, name: &str, value: impl Display) {
        self.print_line(&format!("  {name:<11} {value}"));
    }

    /// Prints a table like `print_table_to_fit`, with no optional columns.
    pub fn print_table(&self, header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        self.print_table_to_fit(header, &[], rows);
    }

    /// Prints a table that fits `COLUMNS` or the terminal, dropping empty columns and the
    /// `optional_columns` if necessary.
    ///
    /// Without `COLUMNS`, a pipe gets all columns and one line per row, because scripts split the
    /// lines into fields.
    pub fn print_table_to_fit(
        &self,
        header: &[&str],
        optional_columns: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) {
        if self.json {
            return;
        }
        let Some(max_width) = terminal_width() else {
            return self.print_built_table(&self.build_borderless_table(header, rows));
        };

        let mut layout = TableCells::new(header, self.escape_rows(rows));
        layout.drop_columns_to_fit(optional_columns, max_width);
        self.print_line(&layout.render_lines(max_width).join("\n"));
    }

    fn build_borderless_table(
        &self,
        header: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Table {
        let mut table = build_escaped_table(header, rows, self.colour);
        table.with(Style::empty()).with(Padding::new(0, COLUMN_GAP, 0, 0));
        table
    }

    /// Prints a table like `print_table_to_fit`, but also limits output to a pipe to 80 columns.
    ///
    /// It does so by dropping the `optional_columns` and shortening the longest cells. The first
    /// column stays whole, so that `grep` works.
    pub fn print_truncated_table(
        &self,
        header: &str,
        optional_columns: &str,
        rows: Vec<Vec<String>>,
    ) {
        let header = split_column_names(header);
        let optional_columns = split_column_names(optional_columns);
        // With a terminal or `COLUMNS`, the ordinary table is already limited in width.
        if terminal_width().is_some() {
            return self.print_table_to_fit(&header, &optional_columns, rows);
        }

        let mut layout = TableCells::new(&header, self.escape_rows(rows));
        layout.drop_columns_to_fit(&optional_columns, DEFAULT_TERMINAL_WIDTH);
        self.print_line(&layout.render_shortened_lines(DEFAULT_TERMINAL_WIDTH).join("\n"));
    }

    /// Escaping makes a cell longer, so it has to come before the layout measures the cells.
    fn escape_rows(
        &self,
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> impl Iterator<Item = Vec<String>> {
        let keep_colours = self.colour;
        rows.into_iter().map(move |row| {
            row.iter().map(|cell| escape_control_chars(cell, keep_colours).into_owned()).collect()
        })
    }

    /// Prints a table that is already laid out, without the padding at the end of each line.
    fn print_built_table(&self, table: &Table) {
        let text = table.to_string();
        let lines: Vec<_> = text.lines().map(str::trim_end).collect();
        self.print_line(&lines.join("\n"));
    }

    pub fn clear_screen(&self) {
        if !self.json && Self::is_terminal() {
            // The two escape sequences move the cursor to the top left and erase everything from
            // there.
            self.write_raw(b"\x1b[H\x1b[J");
        }
    }

    /// Prints a table with borders, centred column names and right-aligned cells.
    pub fn print_boxed_table(&self, header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        if self.json {
            return;
        }
        let keep_colours = false;
        let mut table = build_escaped_table(header, rows, keep_colours);
        table
            .with(Style::sharp())
            .modify(Rows::new(1..), Alignment::right())
            .modify(Rows::first(), Alignment::center());
        self.print_line(&table.to_string());
    }

    /// Prints arbitrary bytes: unchanged to a file or pipe, and with control characters escaped to
    /// a terminal.
    pub fn print_bytes(&self, bytes: &[u8]) {
        if Self::is_terminal() {
            self.write_raw(escape_as_plain_text(&String::from_utf8_lossy(bytes)).as_bytes());
        } else {
            self.write_raw(bytes);
        }
    }

    pub fn colourize(&self, colour: StatusColour, text: &str) -> String {
        if !self.colour {
            return text.to_owned();
        }
        let style = colour.ansi_style();
        format!("{style}{text}{style:#}")
    }

    /// Creates a progress bar on stderr. It is hidden with `--json`, if stderr is not a terminal,
    /// or if there are fewer than 8 items.
    pub fn progress_bar(&self, total: usize, message: &'static str) -> ProgressBar {
        if total < 8 || self.json || !io::stderr().is_terminal() {
            return ProgressBar::hidden();
        }
        let style = ProgressStyle::with_template("{msg} {wide_bar} {pos}/{len}");
        let bar = ProgressBar::new(total as u64).with_message(message);
        bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
    }

    /// Prints a progress message to stderr, such as which process a command is waiting for.
    pub fn print_notice(text: &str) {
        Self::print_to_stderr("info", text);
    }

    fn print_to_stderr(level: &str, text: &str) {
        let text = prefix_journal_priority(
            io::stderr(),
            level,
            format!("{}\n", escape_as_plain_text(text)),
        );
        // Ignore errors: if stderr is closed, there is nowhere to report that.
        let _ = io::stderr().write_all(text.as_bytes());
    }

    /// Returns whether a person is reading the output and can answer a prompt.
    pub fn is_interactive(&self) -> bool {
        !self.is_json()
            && Self::is_terminal()
            && io::stdin().is_terminal()
            && io::stderr().is_terminal()
    }

    pub fn prompt_yes_no(question: &str) -> bool {
        let mut answer = String::new();
        let prompted = write!(io::stderr().lock(), "{question} [y/N] ");
        if prompted.is_err() || io::stdin().read_line(&mut answer).is_err() {
            return false;
        }
        matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
    }

    pub fn print_warning(&self, text: &str) {
        Self::print_to_stderr("warning", &format!("warning: {text}"));
    }

    pub fn print_error(&self, error: &Error) {
        let hints = String::from_iter(error.hints().iter().flat_map(|hint| ["\nhint: ", hint]));
        Self::print_to_stderr("error", &format!("error: {error}{hints}"));
    }

    /// Sets the program's exit status for the case that no error occurs.
    pub fn set_exit_status(&self, status: u8) {
        self.exit_status.set(status);
    }

    pub fn exit_status(&self) -> u8 {
        self.exit_status.get()
    }

    /// Returns the error from writing the output, if any. A broken pipe is not an error.
    pub fn take_write_error(&self) -> Result<()> {
        match self.write_error.borrow_mut().take() {
            Some(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(Error::failed("cannot write the output").with_cause(error))
            }
            _ => Ok(()),
        }
    }
}

/// Escapes control characters, so that untrusted text, such as link names or an engine's messages,
/// cannot control a terminal.
///
/// Line breaks are kept. With `keep_colours`, whole words coloured by `ConsolePrinter::colourize`
/// are kept too.
fn escape_control_chars(text: &str, keep_colours: bool) -> Cow<'_, str> {
    let needs_escape = |c: char| c.is_control() && c != '\n';
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }

    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(index) = rest.find(needs_escape) {
        let (plain, from_control_char) = rest.split_at(index);
        out.push_str(plain);

        // A coloured word starts with the control character ESC. Copy the whole word, including the
        // code that resets the colour.
        if keep_colours && let Some(length) = leading_coloured_word_len(from_control_char) {
            let (word, after_word) = from_control_char.split_at(length);
            out.push_str(word);
            rest = after_word;
            continue;
        }

        // Any other control character is spelt out, as in `\t` or `\u{1b}`.
        let mut chars = from_control_char.chars();
        out.extend(chars.next().unwrap_or_default().escape_debug());
        rest = chars.as_str();
    }
    out.push_str(rest);
    Cow::Owned(out)
}

/// Escapes all control characters except line breaks, including those of colours.
fn escape_as_plain_text(text: &str) -> Cow<'_, str> {
    let keep_colours = false;
    escape_control_chars(text, keep_colours)
}

/// Prefixes each line with the syslog priority of `level`, if `stream` goes to the systemd journal
/// (sd-daemon(3)).
///
/// The stream's device and inode are compared, because a child process inherits `JOURNAL_STREAM`
/// even if its output goes elsewhere.
pub(crate) fn prefix_journal_priority(stream: impl AsFd, level: &str, text: String) -> String {
    // systemd sets `JOURNAL_STREAM` to `<DEVICE>:<INODE>` of the stream that leads to the journal.
    let is_this_stream =
        |id| fstat(stream).is_ok_and(|stat| format!("{}:{}", stat.st_dev, stat.st_ino) == id);
    if !std::env::var("JOURNAL_STREAM").is_ok_and(is_this_stream) {
        return text;
    }

    // The syslog priorities are 3 for an error, 4 for a warning and 6 for information. `level` is
    // either a log level or the name of an event.
    let prefix = |line: &str| match level {
        "error" | "failed" => "<3>",
        "warn" | "warning" | "contested" | "host-unreachable" => "<4>",
        // Untrusted text must not be able to choose its own priority.
        _ if line.trim_start().starts_with('<') => "<6>",
        _ => "",
    };
    let text = escape_as_plain_text(&text);
    String::from_iter(text.split_inclusive('\n').flat_map(|line| [prefix(line), line]))
}

/// Returns the length in bytes of the coloured word at the start of `text`, including its escape
/// sequences.
fn leading_coloured_word_len(text: &str) -> Option<usize> {
    StatusColour::ALL.into_iter().find_map(|colour| {
        let start_code = colour.ansi_style().to_string();
        let reset_code = format!("{:#}", colour.ansi_style());
        let after_start_code = text.strip_prefix(&start_code)?;
        // The word ends at the next control character, which must start the reset code. Otherwise
        // the colour could leak into the text that follows.
        let word_len = after_start_code.find(char::is_control)?;
        let is_closed = after_start_code.get(word_len..)?.starts_with(&reset_code);
        is_closed.then_some(start_code.len() + word_len + reset_code.len())
    })
}

/// Returns the width that tables must fit: `COLUMNS`, or else the terminal's width. Returns `None`
/// if `COLUMNS` has no valid width and stdout is not a terminal.
fn terminal_width() -> Option<usize> {
    if let Ok(text) = std::env::var("COLUMNS")
        && let Ok(width) = text.parse::<usize>()
        && width > 0
    {
        return Some(width);
    }
    if !ConsolePrinter::is_terminal() {
        return None;
    }

    match window_size() {
        Ok(size) if size.columns > 0 => Some(size.columns.into()),
        _ => Some(DEFAULT_TERMINAL_WIDTH),
    }
}

pub fn split_column_names(header: &str) -> Vec<&str> {
    header.split(' ').collect()
}

/// Builds a table with control characters escaped. Escaping happens before the columns are
/// measured, so that they stay aligned.
fn build_escaped_table(
    header: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
    keep_colours: bool,
) -> Table {
    let mut builder = Builder::default();
    builder.push_record(header.iter().copied());
    for row in rows {
        builder.push_record(
            row.iter().map(|cell| escape_control_chars(cell, keep_colours).into_owned()),
        );
    }
    builder.build()
}

#[cfg(test)]
mod tests {
    use super::{ConsolePrinter, StatusColour, escape_control_chars};

    #[test]
    fn control_characters_are_escaped_and_the_own_colours_are_not() {
        for (text, escaped) in [
            ("plain\nmore", "plain\nmore"),
            ("wéb …", "wéb …"),
            ("x\u{1b}[31;5mred", "x\\u{1b}[31;5mred"),
            ("a\r\tb\u{7f}\u{9b}2J", "a\\r\\tb\\u{7f}\\u{9b}2J"),
        ] {
            assert_eq!(escape_control_chars(text, false), escaped);
            assert_eq!(escape_control_chars(text, true), escaped);
        }

        let out = ConsolePrinter {
            json: false,
            colour: true,
            write_error: None.into(),
            exit_status: 0.into(),
        };
        for colour in StatusColour::ALL {
            let word = out.colourize(colour, "word");
            let text = format!("a {word}\u{7} {word}");
            assert_eq!(escape_control_chars(&text, true), format!("a {word}\\u{{7}} {word}"));
            assert!(!escape_control_chars(&text, false).contains(char::is_control));
        }
    }
}
