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

use crate::layout::Layout;
use netpipe_base::{Error, Kind, Result};

const USUAL_WIDTH: usize = 80;

#[derive(Debug)]
pub struct Output {
    json: bool,
    colour: bool,
    failure: RefCell<Option<io::Error>>,
    status: Cell<u8>,
}

/// The meaning of a word, which decides its colour on a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tone {
    Good,
    Warn,
    Bad,
}

impl Tone {
    const ALL: [Self; 3] = [Self::Good, Self::Warn, Self::Bad];

    fn style(self) -> anstyle::Style {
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
/// words in a colour of [`Output::toned`] where there are `colours`.
fn harmless(text: &str, colours: bool) -> Cow<'_, str> {
    let control = |c: char| c.is_control() && c != '\n';
    if !text.contains(control) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(control) {
        let (plain, more) = rest.split_at(at);
        out.push_str(plain);
        let length = match toned_word(more).filter(|_| colours) {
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
pub(crate) fn with_priority(stream: impl AsFd, level: &str, text: String) -> String {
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
    let text = harmless(&text, false);
    String::from_iter(text.split_inclusive('\n').flat_map(|it| [prefix(it), it]))
}

/// The length of the toned word that a text starts with.
fn toned_word(text: &str) -> Option<usize> {
    Tone::ALL.into_iter().find_map(|tone| {
        let (on, off) = (tone.style().to_string(), format!("{:#}", tone.style()));
        let word = text.strip_prefix(&on)?;
        let end = word.find(char::is_control)?;
        let closed = word.get(end..)?.starts_with(&off);
        closed.then_some(on.len() + end + off.len())
    })
}

/// Chooses the column to cut: the widest, but not the first, and none that is as narrow as a number.
struct Longest;

impl Peaker for Longest {
    fn peak(&mut self, _: &[usize], widths: &[usize]) -> Option<usize> {
        let long = (1..widths.len()).filter(|nth| widths[*nth] > 15);
        long.max_by_key(|nth| widths[*nth])
    }
}

/// The width that tables have to fit: COLUMNS, or the terminal's. A pipe has none.
fn width() -> Option<usize> {
    let set = std::env::var("COLUMNS").ok().and_then(|it| it.parse().ok());
    set.filter(|it| *it > 0).or_else(|| {
        let own = Output::is_terminal().then(window_size)?;
        let own = own.ok().map(|it| it.columns.into());
        Some(own.filter(|it| *it > 0).unwrap_or(USUAL_WIDTH))
    })
}

/// The heads of a table's columns, from one text.
pub fn columns(head: &str) -> Vec<&str> {
    head.split(' ').collect()
}

/// A table of harmless text: escaped before the columns are measured, so that they stay aligned.
fn built(head: &[&str], rows: impl IntoIterator<Item = Vec<String>>, colours: bool) -> Table {
    let mut builder = Builder::default();
    builder.push_record(head.iter().copied());
    for row in rows {
        builder.push_record(row.iter().map(|cell| harmless(cell, colours).into_owned()));
    }
    builder.build()
}

impl Output {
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

    pub fn raw(&self, bytes: &[u8]) {
        let written = io::stdout().lock().write_all(bytes);
        if let Err(error) = written {
            self.failure.borrow_mut().get_or_insert(error);
        }
    }

    /// Fails when the reader has closed the output, where SIGPIPE would end other programs: for
    /// commands that run until they are stopped.
    pub fn check(&self) -> Result<()> {
        match &*self.failure.borrow() {
            None => Ok(()),
            Some(_) => Err(Error::interrupted(libc::SIGPIPE)),
        }
    }

    pub fn line(&self, text: &str) {
        if !self.json {
            self.event("info", &(), text);
        }
    }

    /// One line in either format, which has the priority of `level` in the journal.
    pub fn event<T: Serialize>(&self, level: &str, value: &T, text: &str) {
        let line = match self.json {
            true => serde_json::to_string(value).unwrap_or_default(),
            false => harmless(text, self.colour).into_owned(),
        };
        self.raw(with_priority(io::stdout(), level, line + "\n").as_bytes());
    }

    pub fn json<T: Serialize>(&self, value: &T) {
        if !self.json {
            return;
        }
        match serde_json::to_string_pretty(value) {
            Ok(text) => self.raw(format!("{text}\n").as_bytes()),
            Err(error) => *self.failure.borrow_mut() = Some(error.into()),
        }
    }

    /// One of many values that come over time, an object a line.
    pub fn json_line<T: Serialize>(&self, value: &T) {
        if self.json {
            self.event("info", value, "");
        }
    }

    /// A line of the log, for a collector that reads everything from here.
    pub fn log_line(line: &serde_json::Value) {
        Self::new(true).event(line["event"].as_str().unwrap_or_default(), line, "");
    }

    /// A message to Compose, which reads a JSON object a line.
    pub fn message(&self, kind: &str, text: &str) {
        let [kind, text] = [kind, text].map(|text| serde_json::Value::from(text).to_string());
        let line = format!("{{\"type\":{kind},\"message\":{text}}}\n");
        self.raw(line.as_bytes());
    }

    /// The outcome of a command in one sentence; with `--json`, as a [`Self::message`].
    pub fn outcome(&self, kind: &str, text: &str) {
        match self.json {
            true => self.message(kind, text),
            false => self.line(text),
        }
    }

    /// The end of a command that runs until it is stopped: a signal is no error there, and only
    /// decides the exit status.
    pub fn until_stopped(&self, outcome: Result<()>) -> Result<()> {
        match outcome {
            Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => {
                self.exit_with(u8::try_from(error.exit_code()).unwrap_or(1));
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// The commands of a dry run.
    pub fn commands(&self, commands: Result<Vec<String>>) -> Result<()> {
        let commands = commands?;
        self.json(&commands);
        commands.iter().for_each(|command| self.line(command));
        Ok(())
    }

    /// A value for programs, and the same in a line for people.
    pub fn both<T: Serialize>(&self, value: &T, line: &str) {
        self.json(value);
        self.line(line);
    }

    /// Whether a thing was `made`, `added` or `removed`: in a field of that name beside its others,
    /// and in a word before `what` it is.
    pub fn done(&self, verb: &str, done: bool, mut thing: serde_json::Value, what: &str) {
        thing[verb] = done.into();
        let word = match (done, verb) {
            // Scripts read the field, so it keeps its name.
            (true, "made") => "created",
            (true, _) => verb,
            (false, "removed") => "not there",
            (false, _) => "there already",
        };
        self.both(&thing, &format!("{word}: {what}"));
    }

    /// [`Self::done`] for a thing that has only a kind and a name, such as `bridge br0`.
    pub fn done_named(&self, verb: &str, done: bool, kind: &str, name: &str) {
        let thing = serde_json::json!({ "name": name });
        self.done(verb, done, thing, &format!("{kind} {name}"));
    }

    /// Values for programs, and the same in a table for people.
    pub fn list<T: Serialize>(
        &self,
        head: &str,
        values: impl Iterator<Item = T>,
        row: impl Fn(&T) -> Vec<String>,
    ) {
        let values: Vec<T> = values.collect();
        self.json(&values);
        self.table(&columns(head), values.iter().map(row));
    }

    /// A property of the thing that was named in the line before.
    pub fn field(&self, name: &str, value: impl Display) {
        self.line(&format!("  {name:<11} {value}"));
    }

    pub fn table(&self, head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        self.table_sparing(head, &[], rows);
    }

    /// A table that fits COLUMNS or the terminal, if need be without the `spare` columns. Scripts split the lines of
    /// a pipe into fields, so a pipe gets all columns, and each row in one line.
    pub fn table_sparing(
        &self,
        head: &[&str],
        spare: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) {
        if self.json {
            return;
        }
        let Some(most) = width() else {
            return self.print(&self.plain(head, rows));
        };
        let escaped = |row: Vec<String>| {
            let cells = row.iter().map(|cell| harmless(cell, self.colour));
            cells.map(Cow::into_owned).collect()
        };
        let mut layout = Layout::new(head, rows.into_iter().map(escaped));
        layout.drop_columns(spare, most);
        self.line(&layout.lines(most).join("\n"));
    }

    fn plain(&self, head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> Table {
        let mut table = built(head, rows, self.colour);
        table.with(Style::empty()).with(Padding::new(0, 2, 0, 0));
        table
    }

    /// Like [`Self::table_sparing`], but a pipe gets 80 columns too: without the `spare` columns, and without the
    /// ends of the longest cells. The first column stays whole, for `grep`.
    pub fn fitted(&self, head: &str, spare: &str, rows: Vec<Vec<String>>) {
        let (head, spare) = (columns(head), columns(spare));
        if width().is_some() {
            return self.table_sparing(&head, &spare, rows);
        }
        let mut layout = Layout::new(&head, rows);
        layout.drop_columns(&spare, USUAL_WIDTH);
        let mut rows = layout.into_rows();
        let head = rows.remove(0);
        let mut table = self.plain(&Vec::from_iter(head.iter().map(String::as_str)), rows);
        // The last column's padding is not printed.
        let cut = Width::truncate(USUAL_WIDTH + 2).suffix("…");
        self.print(table.with(cut.priority(Longest)));
    }

    fn print(&self, table: &Table) {
        let text = table.to_string();
        let lines: Vec<_> = text.lines().map(str::trim_end).collect();
        self.line(&lines.join("\n"));
    }

    /// Begins at the top again, on a terminal.
    pub fn clear(&self) {
        if !self.json && Self::is_terminal() {
            self.raw(b"\x1b[H\x1b[J");
        }
    }

    pub fn boxed_table(&self, head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        if self.json {
            return;
        }
        let mut table = built(head, rows, false);
        table
            .with(Style::sharp())
            .modify(Rows::new(1..), Alignment::right())
            .modify(Rows::first(), Alignment::center());
        self.line(&table.to_string());
    }

    /// Bytes that may be anything: as they are to a file or a program, harmless to a terminal.
    pub fn bytes(&self, bytes: &[u8]) {
        match Self::is_terminal() {
            true => self.raw(harmless(&String::from_utf8_lossy(bytes), false).as_bytes()),
            false => self.raw(bytes),
        }
    }

    pub fn toned(&self, tone: Tone, text: &str) -> String {
        if !self.colour {
            return text.to_owned();
        }
        let style = tone.style();
        format!("{style}{text}{style:#}")
    }

    /// A bar on stderr for work that takes a while, shown only on a terminal.
    pub fn progress(&self, total: usize, what: &'static str) -> ProgressBar {
        if total < 8 || self.json || !io::stderr().is_terminal() {
            return ProgressBar::hidden();
        }
        let style = ProgressStyle::with_template("{msg} {wide_bar} {pos}/{len}");
        let bar = ProgressBar::new(total as u64).with_message(what);
        bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
    }

    /// Writes a line for people while a command is at work, such as the process that it waits for.
    pub fn notice(text: &str) {
        Self::to_stderr("info", text);
    }

    fn to_stderr(level: &str, text: &str) {
        let text = with_priority(io::stderr(), level, format!("{}\n", harmless(text, false)));
        // With stderr gone there is nowhere left to say so.
        let _ = io::stderr().write_all(text.as_bytes());
    }

    /// Whether a person reads the output and can answer.
    pub fn can_ask(&self) -> bool {
        !self.is_json()
            && Self::is_terminal()
            && io::stdin().is_terminal()
            && io::stderr().is_terminal()
    }

    /// Asks a question, and returns whether the answer is yes.
    pub fn confirm(question: &str) -> bool {
        let mut answer = String::new();
        let asked = write!(io::stderr().lock(), "{question} [y/N] ");
        asked
            .and_then(|()| io::stdin().read_line(&mut answer))
            .is_ok()
            && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
    }

    pub fn warn(&self, text: &str) {
        Self::to_stderr("warning", &format!("warning: {text}"));
    }

    pub fn error(&self, error: &Error) {
        let hints = String::from_iter(error.hints().iter().flat_map(|it| ["\nhint: ", it]));
        Self::to_stderr("error", &format!("error: {error}{hints}"));
    }

    /// Has the program exit with that status although nothing failed.
    pub fn exit_with(&self, status: u8) {
        self.status.set(status);
    }

    pub fn status(&self) -> u8 {
        self.status.get()
    }

    /// Tells whether everything could be written.
    pub fn finish(&self) -> Result<()> {
        match self.failure.borrow_mut().take() {
            Some(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(Error::failed("cannot write the output").because(error))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Output, Tone, harmless};

    #[test]
    fn control_characters_are_escaped_and_the_own_colours_are_not() {
        for (text, shown) in [
            ("plain\nmore", "plain\nmore"),
            ("wéb …", "wéb …"),
            ("x\u{1b}[31;5mred", "x\\u{1b}[31;5mred"),
            ("a\r\tb\u{7f}\u{9b}2J", "a\\r\\tb\\u{7f}\\u{9b}2J"),
        ] {
            assert_eq!(harmless(text, false), shown);
            assert_eq!(harmless(text, true), shown);
        }
        let out = Output {
            json: false,
            colour: true,
            failure: None.into(),
            status: 0.into(),
        };
        for tone in Tone::ALL {
            let word = out.toned(tone, "word");
            let text = format!("a {word}\u{7} {word}");
            assert_eq!(harmless(&text, true), format!("a {word}\\u{{7}} {word}"));
            assert!(!harmless(&text, false).contains(char::is_control));
        }
    }
}
