//! `netpipe kv watch`

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Parser};
use nix::sys::signal::Signal;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tonic::Streaming;

use super::changes::Changes;
use super::json::{etcd_key_value, header_fields, key_value};
use super::lease::AGAIN;
use super::prelude::*;
use super::run::{Program, Running};
use super::session::Signals;
use super::txn::words;
use super::value::{bytes, quoted, span};
use netpipe_base::file::{Durability, FileMode, NewFile};
use netpipe_spec::options::mistake;
use netpipe_spec::shown;
use netpipe_store::etcd::{is_about_token, open_stream, with_leader};
use netpipe_store::proto::etcdserverpb::watch_request::RequestUnion;
use netpipe_store::proto::mvccpb::event::EventType;
use netpipe_store::proto::mvccpb::{Event, KeyValue};

/// The pause before a reconnection, which grows from the first value to the last.
const PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];

/// The maximum number of new tokens for a watch.
const TOKENS: u32 = 5;

/// Print the changes of a key, or of the keys of a range, as they happen
///
/// Prints the type of each change (PUT or DELETE), the key and the value, on a line each. A COMMAND
/// runs for each change, with ETCD_WATCH_REVISION and, quoted, ETCD_WATCH_EVENT_TYPE,
/// ETCD_WATCH_KEY and ETCD_WATCH_VALUE in its environment. After a lost connection, the watch
/// continues at any endpoint without missing a change.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe kv watch config/ --prefix --rev 1
  netpipe kv watch leader -- logger 'there is a new leader'
  netpipe kv watch config/proxy --render proxy.conf --signal HUP -- proxy --file proxy.conf

Environment:
  ETCDCTL_WATCH_KEY, ETCDCTL_WATCH_RANGE_END
                            the defaults of KEY and RANGE_END")]
pub struct Watch {
    #[command(flatten)]
    what: What,
    /// Read commands from stdin, one per line: `watch [OPTION]... KEY [RANGE_END] [-- COMMAND]` and
    /// `progress`
    #[arg(short, long, conflicts_with = "key")]
    interactive: bool,
    #[command(flatten)]
    render: Render,
}

/// A watch, from the command line or a line of stdin.
#[derive(Debug, Clone, Args)]
struct What {
    /// The key, or the first of the range
    #[arg(env = "ETCDCTL_WATCH_KEY", required_unless_present = "interactive")]
    key: Option<OsString>,
    /// The first key after the range
    #[arg(env = "ETCDCTL_WATCH_RANGE_END", conflicts_with = "prefix")]
    range_end: Option<OsString>,
    /// The command to run for each change, and its arguments
    #[arg(last = true)]
    command: Vec<OsString>,
    /// Select all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Start at this revision; 0 means now
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    rev: i64,
    /// Print the previous value too
    #[arg(long)]
    prev_kv: bool,
    /// Print the revision periodically while nothing changes
    #[arg(long)]
    progress_notify: bool,
}

#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct Line {
    #[command(flatten)]
    what: What,
    /// Never set: it has `key` required here too.
    #[arg(long, hide = true)]
    interactive: bool,
}

impl What {
    fn request(&self) -> pb::WatchCreateRequest {
        let key = self.key.clone().map(bytes).unwrap_or_default();
        let end = self.range_end.clone().map(bytes);
        let (key, range_end) = span(key, end, self.prefix, false);
        pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            progress_notify: self.progress_notify,
            prev_kv: self.prev_kv,
            // Without it, the changes of one transaction may exceed the size of a message.
            fragment: true,
            ..pb::WatchCreateRequest::default()
        }
    }
}

impl Watch {
    /// Prints changes until the server or a signal ends it.
    pub async fn run(self, remote: Remote, printer: Printer<'_>) -> Result<()> {
        match (self.render.file(), self.interactive) {
            (Some(file), _) => {
                let range = self.what.request();
                let range = (range.key, range.range_end);
                let rendered = self
                    .render
                    .run(file, &remote, range, &self.what.command, printer);
                printer.out.exit_with(rendered.await?);
                Ok(())
            }
            (None, false) => watch(&remote, &self.what, mpsc::channel(1).1, printer).await,
            (None, true) => interact(&remote, printer).await,
        }
    }
}

fn lines_of_stdin() -> mpsc::Receiver<std::io::Result<String>> {
    let (sender, lines) = mpsc::channel(16);
    std::thread::spawn(move || {
        for line in std::io::stdin().lines() {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    lines
}

/// Runs the watches from stdin in parallel, until stdin and all watches have ended.
async fn interact(remote: &Remote, printer: Printer<'_>) -> Result<()> {
    let mut lines = lines_of_stdin();
    let mut asking = Vec::new();
    let mut watches = futures_util::stream::FuturesUnordered::new();
    loop {
        let line = tokio::select! {
            line = lines.recv() => line,
            Some(ended) = watches.next(), if !watches.is_empty() => {
                ended?;
                continue;
            }
        };
        let Some(line) = line else { break };
        let line = line.or_failed(|| "cannot read stdin".into())?;
        let words = words(line.trim()).unwrap_or_default();
        match words.split_first() {
            Some((word, [])) if word == "progress" => {
                asking.retain(|ask: &mpsc::Sender<()>| ask.try_send(()).is_ok());
            }
            Some((word, rest)) if word == "watch" => match Line::try_parse_from(rest) {
                Ok(Line { what, .. }) => {
                    let (sender, asked) = mpsc::channel(1);
                    asking.push(sender);
                    watches.push(async move { watch(remote, &what, asked, printer).await });
                }
                Err(error) => printer.out.warn(&mistake(&error)),
            },
            _ => {
                let text = format!("`{}` is neither `watch` nor `progress`", shown(&line));
                printer.out.warn(&text);
            }
        }
    }
    while let Some(ended) = watches.next().await {
        ended?;
    }
    Ok(())
}

/// Watches until the server ends the watch; each message on `asked` requests the revision.
async fn watch(
    remote: &Remote,
    what: &What,
    mut asked: mpsc::Receiver<()>,
    printer: Printer<'_>,
) -> Result<()> {
    let mut request = what.request();
    let mut pause = PAUSES[0];
    let mut tried = false;
    let mut shown = Shown::default();
    let mut refused = 0;
    loop {
        let seen = request.start_revision;
        let ended = follow(remote, what, &mut request, &mut shown, &mut asked, printer).await?;
        let broken = match ended {
            Broken::Unreached(error) if !tried => return Err(error),
            Broken::Refused(error) if refused == TOKENS => return Err(error),
            Broken::Refused(error) => {
                refused += 1;
                error
            }
            Broken::Unreached(error) | Broken::Lost(error) => error,
        };
        tried = true;
        tracing::info!("the watch continues on another endpoint: {broken}");
        pause = match request.start_revision == seen {
            true => (pause * 2).min(PAUSES[1]),
            false => PAUSES[0],
        };
        tokio::time::sleep(pause).await;
        // A server that was started anew may not know the token; what is wrong, the watch says.
        let _ = remote.authenticate().await;
    }
}

/// The reason why a stream ended, if a new one can replace it.
enum Broken {
    /// There was no connection.
    Unreached(Error),
    /// The connection was lost.
    Lost(Error),
    /// The token is no longer valid.
    Refused(Error),
}

impl Broken {
    fn ended() -> Self {
        Self::Lost(Error::unreachable("the server ended the watch"))
    }
}

/// The number of shown events of the last revision: after an interruption within a revision, the
/// next server sends all of it again.
#[derive(Debug, Default)]
struct Shown {
    revision: i64,
    events: usize,
}

impl Shown {
    /// How many of the first events from a revision on were shown already.
    fn since(&self, revision: i64) -> usize {
        match self.revision == revision {
            true => self.events,
            false => 0,
        }
    }

    fn note(&mut self, events: &[Event]) {
        for kv in events.iter().filter_map(|event| event.kv.as_ref()) {
            if kv.mod_revision != self.revision {
                *self = Self {
                    revision: kv.mod_revision,
                    events: 0,
                };
            }
            self.events += 1;
        }
    }
}

/// Opens a stream with this as the first request; more can be sent.
async fn open(
    remote: &Remote,
    request: &pb::WatchCreateRequest,
) -> Result<(mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>)> {
    let create = RequestUnion::CreateRequest(request.clone());
    let (sender, requests) = open_stream(message(create));
    let requests = with_leader(requests);
    let mut service = remote.watch();
    let opened = async {
        let opened = service.watch(requests).await;
        opened.map_err(|status| remote.refused(&status))
    };
    let answers = remote.in_time(opened).await?;
    Ok((sender, answers.into_inner()))
}

/// Watches on one stream, and keeps in `request` the revision at which the next one must start.
async fn follow(
    remote: &Remote,
    what: &What,
    request: &mut pb::WatchCreateRequest,
    shown: &mut Shown,
    asked: &mut mpsc::Receiver<()>,
    printer: Printer<'_>,
) -> Result<Broken> {
    let mut again = shown.since(request.start_revision);
    let (sender, mut answers) = match open(remote, request).await {
        Ok(opened) => opened,
        Err(error) => return Ok(Broken::Unreached(error)),
    };
    loop {
        let answer = tokio::select! {
            answer = answers.next() => answer,
            Some(()) = asked.recv() => {
                let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                let _ = sender.send(message(progress)).await;
                continue;
            }
        };
        let mut answer = match answer {
            Some(Ok(answer)) => answer,
            Some(Err(status)) => return Ok(Broken::Lost(remote.refused(&status))),
            None => return Ok(Broken::ended()),
        };
        if answer.canceled && remote.has_user() && is_about_token(&answer.cancel_reason) {
            return Ok(Broken::Refused(Error::failed(answer.cancel_reason)));
        }
        let tells = hear(&answer, request)?;
        let known = again.min(answer.events.len());
        answer.events.drain(..known);
        again -= known;
        shown.note(&answer.events);
        if tells && (known == 0 || !answer.events.is_empty()) {
            show(what, &answer, printer).await?;
        }
    }
}

fn message(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(union),
    }
}

/// Records the progress of a watch; returns whether there is something to show.
fn hear(answer: &pb::WatchResponse, request: &mut pb::WatchCreateRequest) -> Result<bool> {
    let revision = revision(answer.header);
    if answer.canceled {
        return Err(
            match (answer.compact_revision, answer.cancel_reason.as_str()) {
                (0, reason) => {
                    Error::failed(format!("the server ended the watch: {}", shown(reason)))
                }
                (compacted, _) => {
                    let text = "etcdserver: mvcc: required revision has been compacted";
                    Error::failed(text).hint(format!(
                        "the oldest revision that can be watched is {compacted}"
                    ))
                }
            },
        );
    }
    if answer.created {
        // Events between this answer and a broken connection are not to be missed.
        if request.start_revision <= 0 {
            request.start_revision = revision + 1;
        }
        return Ok(false);
    }
    let newest = answer.events.iter().filter_map(|event| event.kv.as_ref());
    let newest = newest.map(|kv| kv.mod_revision).max();
    // The rest of a fragmented revision starts with that revision again.
    let next = match (newest, answer.fragment) {
        (Some(newest), true) => newest,
        (Some(newest), false) => newest + 1,
        (None, _) => revision + 1,
    };
    request.start_revision = request.start_revision.max(next);
    Ok(true)
}

/// Prints an answer, and runs the command for each change in it.
async fn show(what: &What, answer: &pb::WatchResponse, printer: Printer<'_>) -> Result<()> {
    let revision = revision(answer.header);
    if answer.events.is_empty() && printer.is_simple() {
        printer.out.line(&format!("progress notify: {revision}"));
        return printer.out.check();
    }
    printer.print_next(answer)?;
    let Some(program) = what.command.split_first() else {
        return Ok(());
    };
    for event in &answer.events {
        let (key, value) = match &event.kv {
            Some(kv) => (quoted(&kv.key), quoted(&kv.value)),
            None => (quoted(b""), quoted(b"")),
        };
        let variables = [
            ("ETCD_WATCH_REVISION", revision.to_string().into()),
            (
                "ETCD_WATCH_EVENT_TYPE",
                format!("\"{}\"", kind(event)).into(),
            ),
            ("ETCD_WATCH_KEY", key.into()),
            ("ETCD_WATCH_VALUE", value.into()),
        ];
        Running::start(program, &variables)?.succeed().await?;
    }
    Ok(())
}

fn kind(event: &Event) -> &'static str {
    match event.r#type() {
        EventType::Put => "PUT",
        EventType::Delete => "DELETE",
    }
}

impl Answer for pb::WatchResponse {
    fn simple(&self, page: &mut Page) {
        for event in &self.events {
            page.line(kind(event));
            let kvs = event.prev_kv.iter().chain(&event.kv);
            kvs.for_each(|kv| page.key_value(kv));
        }
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.header);
        for event in &self.events {
            page.line(format!("\"Type\" : {}", kind(event)));
            let before = event.prev_kv.iter();
            before.for_each(|kv| page.key_value_fields("Prev", kv));
            let now = event.kv.iter();
            now.for_each(|kv| page.key_value_fields("", kv));
        }
    }

    fn etcd(&self, _hex: bool) -> Json {
        let events = self.events.iter().map(|event| {
            let [kv, before] =
                [&event.kv, &event.prev_kv].map(|kv| kv.as_ref().map(etcd_key_value));
            object! { "type": i64::from(event.r#type), "kv": kv, "prev_kv": before }.set()
        });
        object! {
            "Header": header_fields(self.header), "Events": Json::list(events),
            "CompactRevision": self.compact_revision, "Canceled": self.canceled,
            "Created": self.created,
        }
    }

    fn json(&self) -> Json {
        let events = self.events.iter().map(|event| {
            let [kv, before] = [&event.kv, &event.prev_kv].map(|kv| kv.as_ref().map(key_value));
            object! { "type": kind(event), "kv": kv, "prev_kv": before }
        });
        object! { "revision": revision(self.header), "events": Json::list(events) }
    }
}

#[derive(Debug, Args)]
pub struct Render {
    /// Write the value of KEY to this file and keep the file up to date, instead of printing
    /// changes. The values of several keys are written in key order. COMMAND starts when there is a
    /// value, and is signalled after each change
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["interactive", "rev", "prev_kv", "progress_notify"])]
    render: Option<PathBuf>,
    /// The signal that tells COMMAND to read the file again
    #[arg(long, value_name = "NAME", requires = "render", default_value = "HUP")]
    #[arg(value_parser = signal_name)]
    signal: Signal,
}

fn signal_name(text: &str) -> Result<Signal, String> {
    let name = text.strip_prefix("SIG").unwrap_or(text);
    format!("SIG{name}")
        .parse()
        .map_err(|_| "write the name of a signal, such as HUP or USR1".into())
}

impl Render {
    pub fn file(&self) -> Option<&Path> {
        self.render.as_deref()
    }

    /// Goes on until the program ends, and returns its status; without one, until a signal.
    pub async fn run(
        &self,
        file: &Path,
        remote: &Remote,
        range: (Vec<u8>, Vec<u8>),
        command: &[OsString],
        printer: Printer<'_>,
    ) -> Result<u8> {
        let mut signals = Signals::handle()?;
        let mut changes = Changes::new(remote, range);
        let mut reader = None;
        loop {
            tokio::select! {
                found = changes.next() => {
                    let renewed = match found {
                        Ok(found) => self.renew(file, &found.kvs, &mut reader, command).await,
                        Err(error) => Err(error),
                    };
                    match renewed {
                        // The program goes on with what it has.
                        Err(error) if reader.is_some() => {
                            printer.out.warn(&format!("{} is not updated: {error}", file.display()));
                            changes.begin_anew();
                            tokio::time::sleep(AGAIN).await;
                        }
                        renewed => renewed?,
                    }
                }
                signal = signals.next() => match &reader {
                    Some(reader) => reader.signal(signal),
                    None => return Err(Error::interrupted(signal as i32)),
                },
                status = Program::end_of(&mut reader) => return status,
            }
        }
    }

    /// Writes the file, and starts the program that reads it, or tells it.
    async fn renew(
        &self,
        file: &Path,
        kvs: &[KeyValue],
        reader: &mut Option<Program>,
        command: &[OsString],
    ) -> Result<()> {
        if kvs.is_empty() {
            return Ok(());
        }
        let changed = replace(file, &text(kvs));
        let changed = changed.or_failed(|| format!("cannot write {}", file.display()))?;
        match (reader.as_ref(), command.split_first()) {
            (None, Some(command)) => *reader = Some(Program::start(command, &[])?),
            (Some(program), _) if changed => program.tell(self.signal).await,
            _ => {}
        }
        Ok(())
    }
}

/// The values, each with a line break at its end.
fn text(kvs: &[KeyValue]) -> Vec<u8> {
    let mut text = Vec::new();
    for kv in kvs {
        text.extend_from_slice(&kv.value);
        if !kv.value.ends_with(b"\n") {
            text.push(b'\n');
        }
    }
    text
}

/// Puts a new file in the place of one that holds something else, so that whoever reads it has either
/// whole; returns whether there was anything to do.
fn replace(path: &Path, text: &[u8]) -> io::Result<bool> {
    let before = fs::read(path);
    if before.as_ref().is_ok_and(|before| before == text) {
        return Ok(false);
    }
    // What a link names is replaced, and not the link.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    // Nobody else can read the new file until it has the owner and the mode of the old one.
    let mut new = NewFile::create(&path, FileMode::Private)?;
    new.file.write_all(text)?;
    let old = fs::metadata(&path);
    if let Ok(old) = &old {
        std::os::unix::fs::fchown(&new.file, Some(old.uid()), Some(old.gid()))?;
    }
    let mode = old.map_or(0o644, |old| old.mode() & 0o7777);
    new.file.set_permissions(fs::Permissions::from_mode(mode))?;
    new.commit(Durability::Synced).map(|()| true)
}
