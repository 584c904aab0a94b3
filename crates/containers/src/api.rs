//! Sends requests to a container engine through bollard, in the newest API version that both sides
//! support. Each has a timeout and a size limit, so that a broken engine cannot hang netpipe.
//!
//! bollard's models have closed enums, and one of Podman's additional states would make the whole
//! response unreadable. So a field that a model rejects is dropped, and the rest is used.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bollard::errors::Error;
use bollard::models::{
    ContainerInspectResponse, ContainerSummary, EventMessage, ImageSummary, SystemVersion,
};
use bollard::query_parameters::{EventsOptions, ListContainersOptions, ListImagesOptions};
use bollard::{BollardRequest, ClientVersion, Docker};
use futures_util::{Stream, StreamExt};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue};
use hyper::{HeaderMap, Response};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::Notify;

/// The newest Docker API version whose responses netpipe is known to parse correctly.
const MAX_API_VERSION: ClientVersion = ClientVersion { major_version: 1, minor_version: 52 };

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum size of a response. A response about one container is around 10 KiB.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The maximum size of one event, which includes all of the container's labels.
const MAX_EVENT_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) enum EngineApiError {
    /// The engine responded with an HTTP error status.
    Refused { status: u16, message: String },
    /// The engine did not respond in time, or its event stream ended.
    NoResponse,
    /// The connection failed, or the response could not be parsed.
    Broken(anyhow::Error),
}

impl EngineApiError {
    pub(super) fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { status: 404, .. })
    }

    pub(super) fn from_cause(error: impl Into<anyhow::Error>) -> Self {
        Self::Broken(error.into())
    }
}

impl From<Error> for EngineApiError {
    fn from(error: Error) -> Self {
        match error {
            Error::DockerResponseServerError { status_code: status, message } => {
                let message = message.trim().to_owned();
                Self::Refused { status, message }
            }
            Error::RequestTimeoutError => Self::NoResponse,
            Error::IOError { err } => Self::from_cause(err),
            other => Self::from_cause(other),
        }
    }
}

pub(super) type EngineApiResult<T> = Result<T, EngineApiError>;

type QueryFilters<'a> = &'a [(&'a str, &'a [&'a str])];

pub(super) struct ContainerListEntry {
    pub summary: ContainerSummary,
    /// The container's state as the engine reported it, which may be a state that bollard's model
    /// lacks.
    pub state: String,
}

impl ContainerListEntry {
    fn from_summary(summary: ContainerSummary) -> Self {
        let state = summary.state.map(|state| state.to_string());
        Self { summary, state: state.unwrap_or_default() }
    }

    /// Parses one entry of a list that bollard's model has rejected, dropping any invalid fields.
    fn from_json(entry: Value) -> EngineApiResult<Self> {
        let state = entry["State"].as_str().unwrap_or_default().to_owned();
        let summary = parse_skipping_invalid_fields(entry)?;
        Ok(Self { summary, state })
    }
}

#[derive(Debug, Default, Clone, Copy)]
struct NegotiatedApi {
    /// The API version to use; `None` if a proxy hides the engine's version.
    version: Option<ClientVersion>,
    is_podman: bool,
}

/// An asynchronous client for one engine. It opens a new connection for each request.
#[derive(Debug)]
pub(super) struct EngineApiClient {
    socket: PathBuf,
    version: Option<SystemVersion>,
    /// The engine's API version and kind, or `None` until the first request that needs them.
    negotiated: Option<NegotiatedApi>,
}

impl EngineApiClient {
    pub(super) fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned(), version: None, negotiated: None }
    }

    /// Returns the engine's version information, which is requested only once.
    pub(super) async fn version(&mut self) -> EngineApiResult<&SystemVersion> {
        let version = match self.version.take() {
            Some(cached) => cached,
            None => self.request_version().await?,
        };
        Ok(self.version.insert(version))
    }

    async fn request_version(&self) -> EngineApiResult<SystemVersion> {
        // Put no API version (`None`) in the URL, because the negotiation of that version may
        // itself depend on this request.
        let transport = HttpTransport::new(&self.socket, None, MAX_RESPONSE_BYTES);
        let client = transport.bollard_client()?;
        let request = request_with_lenient_parsing(client.version());
        with_timeout(REQUEST_TIMEOUT, request).await
    }

    /// Returns the major number of the engine's release, such as 27 for Docker 27.3.1. This is not
    /// the API version.
    pub(super) async fn major_version(&mut self) -> EngineApiResult<Option<u32>> {
        let version = self.version().await?.version.as_deref();
        Ok(version.and_then(|text| text.split('.').next()?.parse().ok()))
    }

    pub(super) async fn is_podman(&mut self) -> EngineApiResult<bool> {
        Ok(self.negotiated_api().await?.is_podman)
    }

    /// Runs a bollard call whose response is a single JSON object, with a timeout and lenient
    /// parsing.
    pub(super) async fn request_json_object_with_timeout<T: DeserializeOwned>(
        &mut self,
        call: impl AsyncFnOnce(Docker) -> Result<T, Error>,
    ) -> EngineApiResult<T> {
        let client = self.bollard_client().await?;
        with_timeout(REQUEST_TIMEOUT, request_with_lenient_parsing(call(client))).await
    }

    pub(super) async fn inspect_container(
        &mut self,
        name: &str,
    ) -> EngineApiResult<ContainerInspectResponse> {
        request_container(self.bollard_client().await?, name).await
    }

    /// Inspects a container in the engine's own API version, which saves a short command the round
    /// trip of a negotiation. Runs `while_waiting` between the request and the response.
    pub(super) async fn find_container(
        &self,
        name: &str,
        while_waiting: impl Future<Output = ()>,
    ) -> EngineApiResult<ContainerInspectResponse> {
        let transport = HttpTransport::new(&self.socket, None, MAX_RESPONSE_BYTES);
        let side_task = async {
            transport.sent.notified().await;
            while_waiting.await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            response = request_container(transport.bollard_client()?, name) => response,
            never = side_task => never,
        }
    }

    pub(super) async fn list_all_containers(
        &mut self,
        filters: QueryFilters<'_>,
    ) -> EngineApiResult<Vec<ContainerListEntry>> {
        let include_stopped = true;
        self.list_containers(include_stopped, filters).await
    }

    pub(super) async fn list_containers(
        &mut self,
        include_stopped: bool,
        filters: QueryFilters<'_>,
    ) -> EngineApiResult<Vec<ContainerListEntry>> {
        let options = ListContainersOptions {
            all: include_stopped,
            filters: build_query_filter_map(filters),
            ..Default::default()
        };

        let client = self.bollard_client().await?;
        let list = async {
            match client.list_containers(Some(options)).await {
                Ok(summaries) => {
                    Ok(summaries.into_iter().map(ContainerListEntry::from_summary).collect())
                }
                // One entry with an unknown value makes bollard reject the whole list. Parse the
                // list again, one entry at a time.
                Err(error) => reparse_rejected_json::<Vec<_>>(error)?
                    .into_iter()
                    .map(ContainerListEntry::from_json)
                    .collect(),
            }
        };
        with_timeout(REQUEST_TIMEOUT, list).await
    }

    pub(super) async fn list_images(&mut self) -> EngineApiResult<Vec<ImageSummary>> {
        let client = self.bollard_client().await?;
        // Fall back to parsing by hand: bollard's model requires fields that Podman 3 omits when
        // they are empty.
        let image_from_json = |mut image: Value| ImageSummary {
            id: image["Id"].as_str().unwrap_or_default().to_owned(),
            size: image["Size"].as_i64().unwrap_or_default(),
            repo_tags: (image.get_mut("RepoTags"))
                .and_then(|tags| serde_json::from_value(tags.take()).ok())
                .unwrap_or_default(),
            ..ImageSummary::default()
        };

        let list = async {
            let result = client.list_images(None::<ListImagesOptions>).await;
            result.or_else(|error| {
                Ok(reparse_rejected_json::<Vec<_>>(error)?
                    .into_iter()
                    .map(image_from_json)
                    .collect())
            })
        };
        with_timeout(REQUEST_TIMEOUT, list).await
    }

    /// Subscribes to the engine's events, and returns once the engine has accepted the request. The
    /// returned stream has no timeout.
    pub(super) async fn stream_events(
        &mut self,
        options: EventsOptions,
    ) -> EngineApiResult<impl Stream<Item = EngineApiResult<EventMessage>> + Unpin + use<>> {
        let version = self.negotiated_api().await?.version;
        let transport = HttpTransport::new(&self.socket, version, MAX_EVENT_BYTES);

        // Poll the event stream until the engine accepts or refuses the subscription. bollard sends
        // the request only when the stream is first polled.
        let mut events = Box::pin(transport.bollard_client()?.events(Some(options)).peekable());
        let accepted = async {
            tokio::select! {
                // The transport signals a successful response, even if no event follows. An
                // error is taken from the stream, whereas a first event stays in it.
                () = transport.accepted.notified() => Ok(()),
                refusal = events.as_mut().next_if(Result::is_err) => match refusal {
                    Some(Err(error)) => Err(error.into()),
                    _ => Ok(()),
                },
            }
        };
        with_timeout(REQUEST_TIMEOUT, accepted).await?;

        Ok(events.map(move |event| {
            // The size limit applies to each event, not to the whole stream.
            transport.set_read_limit(MAX_EVENT_BYTES);
            Ok(event?)
        }))
    }

    async fn bollard_client(&mut self) -> EngineApiResult<Docker> {
        let version = self.negotiated_api().await?.version;
        Ok(HttpTransport::new(&self.socket, version, MAX_RESPONSE_BYTES).bollard_client()?)
    }

    async fn negotiated_api(&mut self) -> EngineApiResult<NegotiatedApi> {
        if let Some(negotiated) = self.negotiated {
            return Ok(negotiated);
        }
        let negotiated = self.negotiate_api_version().await?;
        self.negotiated = Some(negotiated);
        Ok(negotiated)
    }

    /// Determines the API version, and whether the engine is Podman. `/version` is only the
    /// fallback, because Docker runs external programs to answer it.
    async fn negotiate_api_version(&mut self) -> EngineApiResult<NegotiatedApi> {
        let from_ping = self.read_api_version_from_ping().await?;
        if from_ping.version.is_some() {
            return Ok(from_ping);
        }

        // The ping named no version, perhaps because a proxy has removed the header. If `/version`
        // is refused too, requests are sent without a version.
        let system_version = match self.version().await {
            Ok(system_version) => system_version,
            Err(EngineApiError::NoResponse) => return Err(EngineApiError::NoResponse),
            Err(_) => return Ok(from_ping),
        };
        let mut components = system_version.components.iter().flatten();
        let has_podman_component = components.any(|component| component.name == "Podman Engine");
        let api_version = system_version.api_version.as_deref();
        Ok(NegotiatedApi {
            version: api_version.and_then(newest_common_api_version),
            is_podman: from_ping.is_podman || has_podman_component,
        })
    }

    /// Reads the response headers of `/_ping`. Fails only if the engine does not respond.
    async fn read_api_version_from_ping(&self) -> EngineApiResult<NegotiatedApi> {
        let transport = HttpTransport::new(&self.socket, None, MAX_RESPONSE_BYTES);
        let ping = async { Ok(transport.bollard_client()?.ping().await?) };
        // Ignore every failure but `NoResponse`, such as a proxy that refuses the ping. Even a
        // refusal may have the headers, and without them the caller falls back on `/version`.
        if let Err(EngineApiError::NoResponse) = with_timeout(REQUEST_TIMEOUT, ping).await {
            return Err(EngineApiError::NoResponse);
        }

        Ok(NegotiatedApi {
            version: transport.response_header("api-version").and_then(newest_common_api_version),
            is_podman: transport.response_header("libpod-api-version").is_some(),
        })
    }
}

async fn request_container(
    client: Docker,
    name: &str,
) -> EngineApiResult<ContainerInspectResponse> {
    let request = request_with_lenient_parsing(client.inspect_container(name, None));
    let container = with_timeout(REQUEST_TIMEOUT, request).await?;

    // Lenient parsing turns any JSON object into a response.
    if container.id.is_none() || container.name.is_none() || container.state.is_none() {
        let cause = anyhow::anyhow!("the engine's response has no container");
        return Err(EngineApiError::from_cause(cause));
    }
    Ok(container)
}

fn newest_common_api_version(engine_version: &str) -> Option<ClientVersion> {
    let (major, minor) = engine_version.split_once('.')?;
    let version =
        ClientVersion { major_version: major.parse().ok()?, minor_version: minor.parse().ok()? };
    Some(if version < MAX_API_VERSION { version } else { MAX_API_VERSION })
}

pub(super) fn build_query_filter_map(
    filters: QueryFilters<'_>,
) -> Option<HashMap<String, Vec<String>>> {
    let map: HashMap<_, _> = filters
        .iter()
        .map(|(key, values)| {
            let values: Vec<String> = values.iter().map(ToString::to_string).collect();
            (key.to_string(), values)
        })
        .collect();
    (!map.is_empty()).then_some(map)
}

/// Formats a time since the Unix epoch for the API's `since` and `until` parameters.
pub(super) fn format_unix_timestamp(time: Duration) -> String {
    format!("{}.{:09}", time.as_secs(), time.subsec_nanos())
}

pub(super) async fn with_timeout<T>(
    timeout: Duration,
    request: impl Future<Output = EngineApiResult<T>>,
) -> EngineApiResult<T> {
    let result = tokio::time::timeout(timeout, request).await;
    result.unwrap_or(Err(EngineApiError::NoResponse))
}

/// Awaits a bollard call. If its model rejects the response, parses the response again without the
/// offending fields.
async fn request_with_lenient_parsing<T: DeserializeOwned>(
    request: impl Future<Output = Result<T, Error>>,
) -> EngineApiResult<T> {
    request.await.or_else(|error| parse_skipping_invalid_fields(reparse_rejected_json(error)?))
}

/// If `error` means that bollard's model rejected a response, parses that response as `T`. Passes
/// any other error on.
fn reparse_rejected_json<T: DeserializeOwned>(error: Error) -> EngineApiResult<T> {
    match error {
        Error::JsonDataError { contents, .. } => {
            serde_json::from_str(&contents).map_err(EngineApiError::from_cause)
        }
        other => Err(other.into()),
    }
}

/// Parses a response, dropping any fields that the model rejects. This works only for a model whose
/// fields are all optional.
pub(super) fn parse_skipping_invalid_fields<T: DeserializeOwned>(
    mut response: Value,
) -> EngineApiResult<T> {
    // Parse from bytes, as bollard does: `from_value` would compile a second copy of each model's
    // deserialiser.
    let parse = |value: &Value| serde_json::from_slice::<T>(value.to_string().as_bytes());
    parse(&response).or_else(|_| {
        if let Value::Object(fields) = &mut response {
            remove_invalid_fields(fields, &|value| parse(value).is_ok());
        }
        parse(&response).map_err(EngineApiError::from_cause)
    })
}

/// Removes the innermost fields that make the object `fields` invalid. `is_valid` is called with
/// objects that have only one of the fields each, and returns whether the model accepts them.
fn remove_invalid_fields(fields: &mut Map<String, Value>, is_valid: &dyn Fn(&Value) -> bool) {
    fields.retain(|name, value| {
        // Test the field in an object of its own. In a recursive call, `is_valid` adds the
        // enclosing objects, so the model sees a document such as
        // `{"State": {"Status": "unknown"}}`.
        let is_valid_field = |value: &Value| is_valid(&json!({ name: value }));
        if is_valid_field(value) {
            return true;
        }
        if let Value::Object(inner) = value {
            remove_invalid_fields(inner, &is_valid_field);
        }
        is_valid_field(value)
    });
}

/// A custom bollard transport for one request to an engine's socket. bollard's built-in transport
/// has no limit on the response size, always sends an API version, and does not expose headers.
struct HttpTransport {
    socket: PathBuf,
    /// The API version to request. With `None`, the engine uses its newest version.
    version: Option<ClientVersion>,
    /// How many more bytes of the response may be read.
    remaining_bytes: AtomicUsize,
    headers: OnceLock<HeaderMap>,
    /// Notified when the request has been written.
    sent: Notify,
    /// Notified when the headers of a successful response arrive.
    accepted: Notify,
}

impl HttpTransport {
    fn new(socket: &Path, version: Option<ClientVersion>, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            socket: socket.to_owned(),
            version,
            remaining_bytes: limit.into(),
            headers: OnceLock::new(),
            sent: Notify::new(),
            accepted: Notify::new(),
        })
    }

    fn response_header(&self, name: &str) -> Option<&str> {
        self.headers.get()?.get(name)?.to_str().ok()
    }

    fn set_read_limit(&self, bytes: usize) {
        self.remaining_bytes.store(bytes, Relaxed);
    }

    fn bollard_client(self: &Arc<Self>) -> Result<Docker, Error> {
        let transport = Arc::clone(self);
        // The address and the default version are placeholders: `send_request` drops the one, and
        // replaces the other with this transport's version, which may be none.
        Docker::connect_with_custom_transport(
            move |request| Arc::clone(&transport).send_request(request),
            Some("http://docker"),
            REQUEST_TIMEOUT.as_secs(),
            bollard::API_DEFAULT_VERSION,
        )
    }

    /// Retries while the listener's queue is full, until the request's timeout. The kernel has no
    /// event for room in that queue (`unix_stream_connect`).
    async fn connect(&self) -> io::Result<UnixStream> {
        loop {
            match UnixStream::connect(&self.socket).await {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    tokio::time::sleep(CONNECT_RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    /// Connects to the engine's socket and sends `request`. Returns when the headers have arrived;
    /// bollard reads the body.
    async fn send_request(
        self: Arc<Self>,
        mut request: BollardRequest,
    ) -> Result<Response<Incoming>, Error> {
        // Rewrite the URL to a path with the API version in front, such as
        // `/v1.41/containers/json`. HTTP/1.1 requires a `Host` header, even on a Unix socket.
        let path = request.uri().path_and_query();
        let path = path.map_or("/", |path| path.as_str());
        let placeholder = format!("/v{}", bollard::API_DEFAULT_VERSION);
        let path = path.strip_prefix(&placeholder).unwrap_or(path);
        *request.uri_mut() = match self.version {
            Some(version) => format!("/v{version}{path}").parse()?,
            None => path.parse()?,
        };
        let host = HeaderValue::from_static("docker");
        request.headers_mut().insert(HOST, host);

        let (reader, writer) = self.connect().await?.into_split();
        let reader = SizeLimitedReader { socket: reader, transport: Arc::clone(&self) };

        // Speak HTTP on the socket. The spawned task does the connection's reading and writing.
        let stream = tokio::io::join(reader, writer);
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);

        let response = sender.send_request(request);
        // Let the connection's task write the request.
        tokio::task::yield_now().await;
        self.sent.notify_one();

        let response = response.await?;
        // Record what bollard does not pass on: the headers for the ping, and the success for the
        // event stream.
        self.headers.get_or_init(|| response.headers().clone());
        if response.status().is_success() {
            self.accepted.notify_one();
        }
        Ok(response)
    }
}

struct SizeLimitedReader {
    socket: OwnedReadHalf,
    transport: Arc<HttpTransport>,
}

impl AsyncRead for SizeLimitedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let allowance = self.transport.remaining_bytes.load(Relaxed);
        if allowance == 0 {
            return Poll::Ready(Err(io::Error::other("the engine's response is too large")));
        }

        let filled_before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        let bytes_read = buffer.filled().len() - filled_before;
        self.transport.set_read_limit(allowance.saturating_sub(bytes_read));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use bollard::models::ContainerInspectResponse;
    use serde_json::json;

    use super::{newest_common_api_version, parse_skipping_invalid_fields};

    #[test]
    fn the_older_version_is_used() {
        let common = |text| newest_common_api_version(text).map(|version| version.to_string());
        for (engine, expected) in [("1.9", "1.9"), ("1.41", "1.41"), ("1.100", "1.52")] {
            assert_eq!(common(engine).as_deref(), Some(expected));
        }
        assert_eq!(common("latest"), None);
    }

    #[test]
    fn only_the_fields_that_a_model_rejects_are_lost() {
        let response = json!({
            "Id": "4f",
            "State": { "Status": "unknown", "Pid": 7, "Health": { "Status": "reset" } },
            "Config": { "Entrypoint": "sh", "StopSignal": 15, "Labels": { "a": "b" } },
            "HostConfig": { "RestartPolicy": { "Name": "never" }, "Dns": ["10.0.0.1"] },
        });

        let container: ContainerInspectResponse = parse_skipping_invalid_fields(response).unwrap();
        let state = container.state.unwrap();
        assert_eq!((state.status, state.pid), (None, Some(7)));
        assert_eq!(container.config.unwrap().labels.unwrap()["a"], "b");
        assert_eq!(container.host_config.unwrap().dns.unwrap(), ["10.0.0.1"]);
        assert!(parse_skipping_invalid_fields::<ContainerInspectResponse>(json!("text")).is_err());
    }
}
