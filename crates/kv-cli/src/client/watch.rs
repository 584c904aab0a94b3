//! `netpipe kv watch`: prints the changes of keys as they happen, or keeps a file up to date with
//! their values.
//!
//! A watch must neither miss nor repeat a change when its server fails, so `WatchPosition`
//! remembers where to resume at another server.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Parser};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tonic::Streaming;

use super::child_process::SpawnedCommand;
use super::json::{header_to_json, kv_to_etcdctl_json, kv_to_netpipe_json};
use super::prelude::*;
use super::txn::split_quoted_args;
use super::value_format::{build_key_range, format_go_quoted, os_string_into_bytes};
use super::watch_render::RenderToFileArgs;
use netpipe_spec::escape_and_truncate;
use netpipe_spec::options::format_clap_error;
use netpipe_store::etcd::{
    is_auth_token_error_text, new_channel_with_first_request, request_requiring_leader,
};
use netpipe_store::proto::etcdserverpb::watch_request::RequestUnion;
use netpipe_store::proto::mvccpb::Event;
use netpipe_store::proto::mvccpb::event::EventType;

/// The delay before reconnecting. It doubles, up to the maximum, while the watch makes no progress.
const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(50);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// How many times in total a watch may retry with a new auth token.
const MAX_TOKEN_REFRESHES: u32 = 5;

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
  netpipe kv watch config/proxy --render proxy.conf --signal HUP \\
    -- proxy --file proxy.conf

Environment:
  ETCDCTL_WATCH_KEY, ETCDCTL_WATCH_RANGE_END
                            the defaults of KEY and RANGE_END")]
pub struct KvWatchArgs {
    #[command(flatten)]
    args: WatchRequestArgs,
    /// Read commands from stdin, one per line: `watch [OPTION]... KEY [RANGE_END] [-- COMMAND]` and
    /// `progress`
    #[arg(short, long, conflicts_with = "key")]
    interactive: bool,
    #[command(flatten)]
    render: RenderToFileArgs,
}

/// A watch, from the command line or a line of stdin.
#[derive(Debug, Clone, Args)]
struct WatchRequestArgs {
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
struct InteractiveWatchLine {
    #[command(flatten)]
    args: WatchRequestArgs,
    /// Never set: it has `key` required here too.
    // `required_unless_present` of `key` names this option, so it must exist here too.
    #[arg(long, hide = true)]
    interactive: bool,
}

impl WatchRequestArgs {
    fn to_request(&self) -> pb::WatchCreateRequest {
        let key = self.key.clone().map_or_default(os_string_into_bytes);
        let end = self.range_end.clone().map(os_string_into_bytes);
        // The `false` turns off `--from-key`, which a watch does not have.
        let (key, range_end) = build_key_range(key, end, self.prefix, false);
        pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            progress_notify: self.progress_notify,
            prev_kv: self.prev_kv,
            // Allow fragments, or the events of one transaction could exceed the maximum message
            // size.
            fragment: true,
            ..pb::WatchCreateRequest::default()
        }
    }
}

impl KvWatchArgs {
    pub async fn run(self, remote: KvServerConnection, printer: ResponsePrinter<'_>) -> Result<()> {
        match (self.render.output_path(), self.interactive) {
            (Some(file), _) => {
                let range = self.args.to_request();
                let range = (range.key, range.range_end);
                let rendered = self.render.keep_file_updated(
                    file,
                    &remote,
                    range,
                    &self.args.command,
                    printer,
                );
                printer.out.set_exit_status(rendered.await?);
                Ok(())
            }
            (None, false) => {
                // The sender is dropped at once, because only stdin can ask for progress.
                let (_, no_progress_requests) = mpsc::channel(1);
                watch_with_reconnect(&remote, &self.args, no_progress_requests, printer).await
            }
            (None, true) => run_interactive_watches(&remote, printer).await,
        }
    }
}

/// Reads stdin in a thread, because reading blocks. The channel closes at the end of the input.
fn spawn_stdin_reader() -> mpsc::Receiver<std::io::Result<String>> {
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
async fn run_interactive_watches(
    remote: &KvServerConnection,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let mut lines = spawn_stdin_reader();
    let mut progress_senders = Vec::new();
    let mut watches = futures_util::stream::FuturesUnordered::new();

    loop {
        // A watch that fails ends them all.
        let line = tokio::select! {
            line = lines.recv() => line,
            Some(result) = watches.next(), if !watches.is_empty() => {
                result?;
                continue;
            }
        };
        let Some(line) = line else { break };
        let line = line.or_fail_with(|| "cannot read stdin".into())?;

        match parse_interactive_line(&line) {
            Ok(InteractiveCommand::Progress) => {
                progress_senders.retain(|sender: &mpsc::Sender<()>| sender.try_send(()).is_ok());
            }
            Ok(InteractiveCommand::Watch(args)) => {
                let (sender, progress_requests) = mpsc::channel(1);
                progress_senders.push(sender);
                watches.push(async move {
                    watch_with_reconnect(remote, &args, progress_requests, printer).await
                });
            }
            Err(warning) => printer.out.print_warning(&warning),
        }
    }

    // Stdin has ended, but the watches go on.
    while let Some(result) = watches.next().await {
        result?;
    }
    Ok(())
}

enum InteractiveCommand {
    Progress,
    Watch(WatchRequestArgs),
}

/// Parses a line of stdin. The error is a warning for the user.
fn parse_interactive_line(line: &str) -> Result<InteractiveCommand, String> {
    let words = split_quoted_args(line.trim()).unwrap_or_default();
    match words.split_first() {
        Some((word, [])) if word == "progress" => Ok(InteractiveCommand::Progress),
        Some((word, rest)) if word == "watch" => {
            let parsed = InteractiveWatchLine::try_parse_from(rest)
                .map_err(|error| format_clap_error(&error))?;
            Ok(InteractiveCommand::Watch(parsed.args))
        }
        _ => Err(format!("`{}` is neither `watch` nor `progress`", escape_and_truncate(line))),
    }
}

/// Runs a watch, and reconnects whenever the connection is lost. Each message on
/// `progress_requests` asks the server for its current revision.
///
/// A stream can end in these ways:
///
/// - The very first connection fails. That is an error, as when the address is wrong.
/// - A later connection fails or is lost, as when a server restarts. The watch tries again.
/// - The auth token is refused. The watch gets a new one, up to `MAX_TOKEN_REFRESHES` times.
/// - The server cancels the watch for another reason, such as compaction. That is an error.
async fn watch_with_reconnect(
    remote: &KvServerConnection,
    args: &WatchRequestArgs,
    mut progress_requests: mpsc::Receiver<()>,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let mut position =
        WatchPosition { request: args.to_request(), printed: PrintedEventCount::default() };
    let mut delay = MIN_RECONNECT_DELAY;
    let mut has_connected = false;
    let mut token_refreshes = 0;

    loop {
        let previous_revision = position.request.start_revision;
        let end_reason =
            watch_until_disconnected(remote, args, &mut position, &mut progress_requests, printer)
                .await?;

        let cause = match end_reason {
            StreamEndReason::ConnectFailed(error) if !has_connected => return Err(error),
            StreamEndReason::Refused(error) if token_refreshes == MAX_TOKEN_REFRESHES => {
                return Err(error);
            }
            StreamEndReason::Refused(error) => {
                token_refreshes += 1;
                error
            }
            StreamEndReason::ConnectFailed(error) | StreamEndReason::Lost(error) => error,
        };

        has_connected = true;
        tracing::info!("the watch continues on another endpoint: {cause}");
        delay = if position.request.start_revision == previous_revision {
            (delay * 2).min(MAX_RECONNECT_DELAY)
        } else {
            MIN_RECONNECT_DELAY
        };
        tokio::time::sleep(delay).await;
        // Authenticate again, because a restarted server may not know the token. Ignore errors: the
        // next watch attempt reports them.
        let _ = remote.authenticate().await;
    }
}

/// Why a watch stream ended, in the cases where a new stream can replace it.
enum StreamEndReason {
    ConnectFailed(Error),
    Lost(Error),
    /// The auth token is no longer valid.
    Refused(Error),
}

impl StreamEndReason {
    fn closed_by_server() -> Self {
        Self::Lost(Error::unreachable("the server ended the watch"))
    }
}

/// Where a watch must resume after its stream has ended.
struct WatchPosition {
    /// The request for the next stream. Its `start_revision` advances with the responses.
    request: pb::WatchCreateRequest,
    printed: PrintedEventCount,
}

impl WatchPosition {
    fn advance_past(&mut self, response: &pb::WatchResponse) {
        let start_revision = &mut self.request.start_revision;
        // `created` marks the server's confirmation of the watch, which is not about any change.
        if !response.created {
            *start_revision = (*start_revision).max(first_revision_to_come(response));
        } else if *start_revision <= 0 {
            // Pin "now" to a revision, so that no event is missed if the connection breaks after
            // this response.
            *start_revision = header_revision(response.header) + 1;
        }
    }
}

/// How many events of the latest revision have been printed. If the connection breaks within a
/// revision, the next server sends that whole revision again.
#[derive(Debug, Default)]
struct PrintedEventCount {
    revision: i64,
    events: usize,
}

impl PrintedEventCount {
    fn count_at_revision(&self, revision: i64) -> usize {
        if self.revision == revision { self.events } else { 0 }
    }

    fn count_printed_events(&mut self, events: &[Event]) {
        for kv in events.iter().filter_map(|event| event.kv.as_ref()) {
            if kv.mod_revision != self.revision {
                *self = Self { revision: kv.mod_revision, events: 0 };
            }
            self.events += 1;
        }
    }
}

/// Opens a watch stream with `request` as its first message. Returns the sender for further
/// requests, and the responses.
async fn open_watch_stream(
    remote: &KvServerConnection,
    request: &pb::WatchCreateRequest,
) -> Result<(mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>)> {
    let create = RequestUnion::CreateRequest(request.clone());
    let (request_sender, requests) = new_channel_with_first_request(union_to_watch_request(create));
    let requests = request_requiring_leader(requests);
    let mut service = remote.watch();
    let opened = async {
        let opened = service.watch(requests).await;
        opened.map_err(|status| remote.status_to_error(&status))
    };
    let responses = remote.with_request_timeout(opened).await?;
    Ok((request_sender, responses.into_inner()))
}

/// Watches on one stream until it ends, and keeps `position` up to date for the next stream.
async fn watch_until_disconnected(
    remote: &KvServerConnection,
    args: &WatchRequestArgs,
    position: &mut WatchPosition,
    progress_requests: &mut mpsc::Receiver<()>,
    printer: ResponsePrinter<'_>,
) -> Result<StreamEndReason> {
    // If the new stream starts at a revision that was partly printed, its first events are repeats.
    let mut events_to_skip = position.printed.count_at_revision(position.request.start_revision);
    let (request_sender, mut responses) = match open_watch_stream(remote, &position.request).await {
        Ok(opened) => opened,
        Err(error) => return Ok(StreamEndReason::ConnectFailed(error)),
    };

    loop {
        let response = tokio::select! {
            response = responses.next() => response,
            Some(()) = progress_requests.recv() => {
                let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                let _ = request_sender.send(union_to_watch_request(progress)).await;
                continue;
            }
        };
        let mut response = match response {
            Some(Ok(response)) => response,
            Some(Err(status)) => return Ok(StreamEndReason::Lost(remote.status_to_error(&status))),
            None => return Ok(StreamEndReason::closed_by_server()),
        };

        if response.canceled {
            if remote.has_user() && is_auth_token_error_text(&response.cancel_reason) {
                return Ok(StreamEndReason::Refused(Error::failed(response.cancel_reason)));
            }
            return Err(cancellation_error(&response));
        }
        position.advance_past(&response);

        let duplicate_count = events_to_skip.min(response.events.len());
        response.events.drain(..duplicate_count);
        events_to_skip -= duplicate_count;
        position.printed.count_printed_events(&response.events);

        // Do not print the server's confirmation of the watch, or a response whose events were all
        // dropped as repeats. A response that came without events is a progress report, and is
        // printed.
        let had_only_duplicates = duplicate_count > 0 && response.events.is_empty();
        if !response.created && !had_only_duplicates {
            print_events_and_run_command(args, &response, printer).await?;
        }
    }
}

fn union_to_watch_request(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(union) }
}

/// Returns the lowest revision that may still have events after this response.
fn first_revision_to_come(response: &pb::WatchResponse) -> i64 {
    let kvs = response.events.iter().filter_map(|event| event.kv.as_ref());
    // A response without events reports progress: nothing has changed up to the revision in its
    // header.
    let Some(newest) = kvs.map(|kv| kv.mod_revision).max() else {
        return header_revision(response.header) + 1;
    };
    // After a fragment, the rest of that revision is still to come.
    if response.fragment { newest } else { newest + 1 }
}

fn cancellation_error(response: &pb::WatchResponse) -> Error {
    let oldest_revision = response.compact_revision;
    // If a watch starts at a revision that has been compacted, the server cancels it and reports
    // the oldest revision that it still has. Zero means that the server cancelled for another
    // reason.
    if oldest_revision == 0 {
        return Error::failed(format!(
            "the server ended the watch: {}",
            escape_and_truncate(&response.cancel_reason)
        ));
    }

    let text = "etcdserver: mvcc: required revision has been compacted";
    Error::failed(text)
        .with_hint(format!("the oldest revision that can be watched is {oldest_revision}"))
}

/// Prints a response, and runs the command once for each event in it. Fails if the command fails.
async fn print_events_and_run_command(
    args: &WatchRequestArgs,
    response: &pb::WatchResponse,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let revision = header_revision(response.header);
    if response.events.is_empty() && printer.is_simple_format() {
        printer.out.print_line(&format!("progress notify: {revision}"));
        return printer.out.check_stdout_open();
    }

    printer.print_stream_item(response)?;
    let Some(program) = args.command.split_first() else {
        return Ok(());
    };
    for event in &response.events {
        let (key, value) = match &event.kv {
            Some(kv) => (format_go_quoted(&kv.key), format_go_quoted(&kv.value)),
            None => (format_go_quoted(b""), format_go_quoted(b"")),
        };
        let variables = [
            ("ETCD_WATCH_REVISION", revision.to_string().into()),
            ("ETCD_WATCH_EVENT_TYPE", format!("\"{}\"", event_type_name(event)).into()),
            ("ETCD_WATCH_KEY", key.into()),
            ("ETCD_WATCH_VALUE", value.into()),
        ];
        SpawnedCommand::start(program, &variables)?.wait_for_success().await?;
    }
    Ok(())
}

fn event_type_name(event: &Event) -> &'static str {
    match event.r#type() {
        EventType::Put => "PUT",
        EventType::Delete => "DELETE",
    }
}

impl PrintableResponse for pb::WatchResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        for event in &self.events {
            output.push_line(event_type_name(event));
            for kv in event.prev_kv.iter().chain(&event.kv) {
                output.push_key_value(kv);
            }
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        for event in &self.events {
            output.push_line(format!("\"Type\" : {}", event_type_name(event)));
            if let Some(kv) = &event.prev_kv {
                output.push_key_value_fields("Prev", kv);
            }
            if let Some(kv) = &event.kv {
                output.push_key_value_fields("", kv);
            }
        }
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let events = self.events.iter().map(|event| {
            let [kv, prev_kv] =
                [&event.kv, &event.prev_kv].map(|kv| kv.as_ref().map(kv_to_etcdctl_json));
            json_object! { "type": i64::from(event.r#type), "kv": kv, "prev_kv": prev_kv }
                .without_default_fields()
        });
        json_object! {
            "Header": header_to_json(self.header), "Events": OrderedJson::from_items(events),
            "CompactRevision": self.compact_revision, "Canceled": self.canceled,
            "Created": self.created,
        }
    }

    fn to_json(&self) -> OrderedJson {
        let events = self.events.iter().map(|event| {
            let [kv, prev_kv] =
                [&event.kv, &event.prev_kv].map(|kv| kv.as_ref().map(kv_to_netpipe_json));
            json_object! { "type": event_type_name(event), "kv": kv, "prev_kv": prev_kv }
        });
        json_object! { "revision": header_revision(self.header), "events": OrderedJson::from_items(events) }
    }
}
