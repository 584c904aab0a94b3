//! Everything netpipe prints: tables and lines for people, JSON for programs. The only
//! writer to stdout.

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
use tabled::settings::peaker::Peaker;
use tabled::settings::{Alignment, Padding, Style, Width};

use crate::table_layout::HeaderAndRowCells;
use netpipe_base::{Error, ErrorKind, Result};

const DEFAULT_TERMINAL_WIDTH: usize = 80;

#[derive(Debug)]
pub struct ConsolePrinter {
    json: bool,
    colour: bool,
    failure: RefCell<Option<io::Error>>,
    status: Cell<u8>,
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

/// Text that cannot control a terminal. Names of links, kinds, and what an engine says are
/// others' to choose: every control character is escaped, but for line breaks, and for whole
/// words in a colour of [`ConsolePrinter::colourize`] where there are `colours`.
fn escape_control_chars(text: &str, colours: bool) -> Cow<'_, str> {
    let control = |c: char| c.is_control() && c != '\n';
    if !text.contains(control) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(control) {
        let (plain, more) = rest.split_at(at);
        out.push_str(plain);
        let length = match leading_coloured_word_len(more).filter(|_| colours) {
            Some(length) => {
                out.extend(more.get(..length));
                length
            }
            None => {
                let c = more.chars().next().unwrap_or_default();
                out.extend(c.escape_debug());
                c.len_utf8()
            }
        };
        rest = more.get(length..).unwrap_or_default();
    }
    out.push_str(rest);
    Cow::Owned(out)
}

/// Gives each line the priority of a level or an event, if the stream is the journal's: see sd-daemon(3). A child
/// process inherits the variable also when its output goes elsewhere.
pub(crate) fn prefix_journal_priority(stream: impl AsFd, level: &str, text: String) -> String {
    let is_it = |id| fstat(stream).is_ok_and(|it| format!("{}:{}", it.st_dev, it.st_ino) == id);
    if !std::env::var("JOURNAL_STREAM").is_ok_and(is_it) {
        return text;
    }
    let prefix = |line: &str| match level {
        "error" | "failed" => "<3>",
        "warn" | "warning" | "contested" | "host-unreachable" => "<4>",
        // Text from elsewhere must not choose its own priority.
        _ if line.trim_start().starts_with('<') => "<6>",
        _ => "",
    };
    let text = escape_control_chars(&text, false);
    String::from_iter(text.split_inclusive('\n').flat_map(|it| [prefix(it), it]))
}

/// The length of the toned word that a text starts with.
fn leading_coloured_word_len(text: &str) -> Option<usize> {
    StatusColour::ALL.into_iter().find_map(|tone| {
        let on = tone.ansi_style().to_string();
        let off = format!("{:#}", tone.ansi_style());
        let word = text.strip_prefix(&on)?;
        let end = word.find(char::is_control)?;
        let closed = word.get(end..)?.starts_with(&off);
        closed.then_some(on.len() + end + off.len())
    })
}

/// Chooses the column to cut: the widest, but not the first, and none that is as narrow as a number.
struct WidestColumnPicker;

impl Peaker for WidestColumnPicker {
    fn peak(&mut self, _: &[usize], widths: &[usize]) -> Option<usize> {
        let long = (1..widths.len()).filter(|nth| widths[*nth] > 15);
        long.max_by_key(|nth| widths[*nth])
    }
}

/// The width that tables have to fit: COLUMNS, or the terminal's. A pipe has none.
fn terminal_width() -> Option<usize> {
    let set = std::env::var("COLUMNS").ok().and_then(|it| it.parse().ok());
    set.filter(|it| *it > 0).or_else(|| {
        let own = ConsolePrinter::is_terminal().then(window_size)?;
        let own = own.ok().map(|it| it.columns.into());
        Some(own.filter(|it| *it > 0).unwrap_or(DEFAULT_TERMINAL_WIDTH))
    })
}

/// The heads of a table's columns, from one text.
pub fn split_column_names(head: &str) -> Vec<&str> {
    head.split(' ').collect()
}

/// A table of harmless text: escaped before the columns are measured, so that they stay aligned.
fn build_escaped_table(
    head: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
    colours: bool,
) -> Table {
    let mut builder = Builder::default();
    builder.push_record(head.iter().copied());
    for row in rows {
        builder.push_record(
            row.iter()
                .map(|cell| escape_control_chars(cell, colours).into_owned()),
        );
    }
    builder.build()
}

impl ConsolePrinter {
    pub fn new(json: bool) -> Self {
        let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let colour = !plain && !json && Self::is_terminal();
        Self {
            json,
            colour,
            failure: RefCell::new(None),
            status: Cell::new(0),
        }
    }

    pub fn is_terminal() -> bool {
        io::stdout().is_terminal()
    }

    /// Waits until the terminal is gone; false if that cannot be told.
    pub fn wait_for_hang_up() -> bool {
        let terminal = io::stdout();
        // A hang-up is told without being asked for.
        let mut watched = [PollFd::new(terminal.as_fd(), PollFlags::empty())];
        let wait = || poll(&mut watched, PollTimeout::NONE);
        std::iter::repeat_with(wait).find(|ended| *ended != Err(Errno::EINTR)) == Some(Ok(1))
    }

    pub fn is_json(&self) -> bool {
        self.json
    }

    pub fn write_raw(&self, bytes: &[u8]) {
        let written = io::stdout().lock().write_all(bytes);
        if let Err(error) = written {
            self.failure.borrow_mut().get_or_insert(error);
        }
    }

    /// Fails when the reader has closed the output, where SIGPIPE would end other programs: for
    /// commands that run until they are stopped.
    pub fn check_stdout_open(&self) -> Result<()> {
        match &*self.failure.borrow() {
            None => Ok(()),
            Some(_) => Err(Error::interrupted(libc::SIGPIPE)),
        }
    }

    pub fn print_line(&self, text: &str) {
        if !self.json {
            self.print_event("info", &(), text);
        }
    }

    /// One line in either format, which has the priority of `level` in the journal.
    pub fn print_event<T: Serialize>(&self, level: &str, value: &T, text: &str) {
        let line = if self.json {
            serde_json::to_string(value).unwrap_or_default()
        } else {
            escape_control_chars(text, self.colour).into_owned()
        };
        self.write_raw(prefix_journal_priority(io::stdout(), level, line + "\n").as_bytes());
    }

    pub fn print_json<T: Serialize>(&self, value: &T) {
        if !self.json {
            return;
        }
        match serde_json::to_string_pretty(value) {
            Ok(text) => self.write_raw(format!("{text}\n").as_bytes()),
            Err(error) => *self.failure.borrow_mut() = Some(error.into()),
        }
    }

    /// One of many values that come over time, an object a line.
    pub fn print_json_line<T: Serialize>(&self, value: &T) {
        if self.json {
            self.print_event("info", value, "");
        }
    }

    /// A line of the log, for a collector that reads everything from here.
    pub fn print_json_log_line(line: &serde_json::Value) {
        Self::new(true).print_event(line["event"].as_str().unwrap_or_default(), line, "");
    }

    /// A message to Compose, which reads a JSON object a line.
    pub fn print_compose_message(&self, kind: &str, text: &str) {
        let [kind, text] = [kind, text].map(|text| serde_json::Value::from(text).to_string());
        let line = format!("{{\"type\":{kind},\"message\":{text}}}\n");
        self.write_raw(line.as_bytes());
    }

    /// The outcome of a command in one sentence; with `--json`, as a [`Self::print_compose_message`].
    pub fn print_outcome(&self, kind: &str, text: &str) {
        if self.json {
            self.print_compose_message(kind, text)
        } else {
            self.print_line(text)
        }
    }

    /// The end of a command that runs until it is stopped: a signal is no error there, and only
    /// decides the exit status.
    pub fn set_status_if_interrupted(&self, outcome: Result<()>) -> Result<()> {
        match outcome {
            Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => {
                self.set_exit_status(u8::try_from(error.exit_code()).unwrap_or(1));
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// The commands of a dry run.
    pub fn print_dry_run_commands(&self, commands: Result<Vec<String>>) -> Result<()> {
        let commands = commands?;
        self.print_json(&commands);
        commands.iter().for_each(|command| self.print_line(command));
        Ok(())
    }

    /// A value for programs, and the same in a line for people.
    pub fn print_json_or_line<T: Serialize>(&self, value: &T, line: &str) {
        self.print_json(value);
        self.print_line(line);
    }

    /// Whether a thing was `made`, `added` or `removed`: in a field of that name beside its others,
    /// and in a word before `what` it is.
    pub fn print_change(&self, verb: &str, done: bool, mut thing: serde_json::Value, what: &str) {
        thing[verb] = done.into();
        let word = match (done, verb) {
            // Scripts read the field, so it keeps its name.
            (true, "made") => "created",
            (true, _) => verb,
            (false, "removed") => "not there",
            (false, _) => "there already",
        };
        self.print_json_or_line(&thing, &format!("{word}: {what}"));
    }

    /// [`Self::print_change`] for a thing that has only a kind and a name, such as `bridge br0`.
    pub fn print_named_change(&self, verb: &str, done: bool, kind: &str, name: &str) {
        let thing = serde_json::json!({ "name": name });
        self.print_change(verb, done, thing, &format!("{kind} {name}"));
    }

    /// Values for programs, and the same in a table for people.
    pub fn print_json_or_table<T: Serialize>(
        &self,
        head: &str,
        values: impl Iterator<Item = T>,
        row: impl Fn(&T) -> Vec<String>,
    ) {
        let values: Vec<T> = values.collect();
        self.print_json(&values);
        self.print_table(&split_column_names(head), values.iter().map(row));
    }

    /// A property of the thing that was named in the line before.
    pub fn print_field(&self, name: &str, value: impl Display) {
        self.print_line(&format!("  {name:<11} {value}"));
    }

    pub fn print_table(&self, head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        self.print_table_to_fit(head, &[], rows);
    }

    /// A table that fits COLUMNS or the terminal, if need be without the `spare` columns. Scripts split the lines of
    /// a pipe into fields, so a pipe gets all columns, and each row in one line.
    pub fn print_table_to_fit(
        &self,
        head: &[&str],
        spare: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) {
        if self.json {
            return;
        }
        let Some(most) = terminal_width() else {
            return self.print_built_table(&self.build_borderless_table(head, rows));
        };
        let escaped = |row: Vec<String>| {
            let cells = row
                .iter()
                .map(|cell| escape_control_chars(cell, self.colour));
            cells.map(Cow::into_owned).collect()
        };
        let mut layout = HeaderAndRowCells::new(head, rows.into_iter().map(escaped));
        layout.drop_columns_to_fit(spare, most);
        self.print_line(&layout.render_lines(most).join("\n"));
    }

    fn build_borderless_table(
        &self,
        head: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Table {
        let mut table = build_escaped_table(head, rows, self.colour);
        table.with(Style::empty()).with(Padding::new(0, 2, 0, 0));
        table
    }

    /// Like [`Self::print_table_to_fit`], but a pipe gets 80 columns too: without the `spare` columns, and without the
    /// ends of the longest cells. The first column stays whole, for `grep`.
    pub fn print_truncated_table(&self, head: &str, spare: &str, rows: Vec<Vec<String>>) {
        let head = split_column_names(head);
        let spare = split_column_names(spare);
        if terminal_width().is_some() {
            return self.print_table_to_fit(&head, &spare, rows);
        }
        let mut layout = HeaderAndRowCells::new(&head, rows);
        layout.drop_columns_to_fit(&spare, DEFAULT_TERMINAL_WIDTH);
        let mut rows = layout.into_rows();
        let head = rows.remove(0);
        let mut table =
            self.build_borderless_table(&Vec::from_iter(head.iter().map(String::as_str)), rows);
        // The last column's padding is not printed.
        let cut = Width::truncate(DEFAULT_TERMINAL_WIDTH + 2).suffix("…");
        self.print_built_table(table.with(cut.priority(WidestColumnPicker)));
    }

    fn print_built_table(&self, table: &Table) {
        let text = table.to_string();
        let lines: Vec<_> = text.lines().map(str::trim_end).collect();
        self.print_line(&lines.join("\n"));
    }

    /// Begins at the top again, on a terminal.
    pub fn clear_screen(&self) {
        if !self.json && Self::is_terminal() {
            self.write_raw(b"\x1b[H\x1b[J");
        }
    }

    pub fn print_boxed_table(&self, head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        if self.json {
            return;
        }
        let mut table = build_escaped_table(head, rows, false);
        table
            .with(Style::sharp())
            .modify(Rows::new(1..), Alignment::right())
            .modify(Rows::first(), Alignment::center());
        self.print_line(&table.to_string());
    }

    /// Bytes that may be anything: as they are to a file or a program, harmless to a terminal.
    pub fn print_bytes(&self, bytes: &[u8]) {
        if Self::is_terminal() {
            self.write_raw(escape_control_chars(&String::from_utf8_lossy(bytes), false).as_bytes())
        } else {
            self.write_raw(bytes)
        }
    }

    pub fn colourize(&self, tone: StatusColour, text: &str) -> String {
        if !self.colour {
            return text.to_owned();
        }
        let style = tone.ansi_style();
        format!("{style}{text}{style:#}")
    }

    /// A bar on stderr for work that takes a while, shown only on a terminal.
    pub fn progress_bar(&self, total: usize, what: &'static str) -> ProgressBar {
        if total < 8 || self.json || !io::stderr().is_terminal() {
            return ProgressBar::hidden();
        }
        let style = ProgressStyle::with_template("{msg} {wide_bar} {pos}/{len}");
        let bar = ProgressBar::new(total as u64).with_message(what);
        bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
    }

    /// Writes a line for people while a command is at work, such as the process that it waits for.
    pub fn print_notice(text: &str) {
        Self::print_to_stderr("info", text);
    }

    fn print_to_stderr(level: &str, text: &str) {
        let text = prefix_journal_priority(
            io::stderr(),
            level,
            format!("{}\n", escape_control_chars(text, false)),
        );
        // With stderr gone there is nowhere left to say so.
        let _ = io::stderr().write_all(text.as_bytes());
    }

    /// Whether a person reads the output and can answer.
    pub fn is_interactive(&self) -> bool {
        !self.is_json()
            && Self::is_terminal()
            && io::stdin().is_terminal()
            && io::stderr().is_terminal()
    }

    /// Asks a question, and returns whether the answer is yes.
    pub fn prompt_yes_no(question: &str) -> bool {
        let mut answer = String::new();
        let asked = write!(io::stderr().lock(), "{question} [y/N] ");
        asked
            .and_then(|()| io::stdin().read_line(&mut answer))
            .is_ok()
            && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
    }

    pub fn print_warning(&self, text: &str) {
        Self::print_to_stderr("warning", &format!("warning: {text}"));
    }

    pub fn print_error(&self, error: &Error) {
        let hints = String::from_iter(error.hints().iter().flat_map(|it| ["\nhint: ", it]));
        Self::print_to_stderr("error", &format!("error: {error}{hints}"));
    }

    /// Has the program exit with that status although nothing failed.
    pub fn set_exit_status(&self, status: u8) {
        self.status.set(status);
    }

    pub fn exit_status(&self) -> u8 {
        self.status.get()
    }

    /// Tells whether everything could be written.
    pub fn take_write_error(&self) -> Result<()> {
        match self.failure.borrow_mut().take() {
            Some(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(Error::failed("cannot write the output").with_cause(error))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ConsolePrinter, StatusColour, escape_control_chars};

    #[test]
    fn control_characters_are_escaped_and_the_own_colours_are_not() {
        for (text, shown) in [
            ("plain\nmore", "plain\nmore"),
            ("wéb …", "wéb …"),
            ("x\u{1b}[31;5mred", "x\\u{1b}[31;5mred"),
            ("a\r\tb\u{7f}\u{9b}2J", "a\\r\\tb\\u{7f}\\u{9b}2J"),
        ] {
            assert_eq!(escape_control_chars(text, false), shown);
            assert_eq!(escape_control_chars(text, true), shown);
        }
        let out = ConsolePrinter {
            json: false,
            colour: true,
            failure: None.into(),
            status: 0.into(),
        };
        for tone in StatusColour::ALL {
            let word = out.colourize(tone, "word");
            let text = format!("a {word}\u{7} {word}");
            assert_eq!(
                escape_control_chars(&text, true),
                format!("a {word}\\u{{7}} {word}")
            );
            assert!(!escape_control_chars(&text, false).contains(char::is_control));
        }
    }
}
