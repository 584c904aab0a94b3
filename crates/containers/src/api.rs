//! Requests to a container engine through bollard, in the version of the API that both know.
//!
//! bollard's models are Docker's, with closed lists of states. Podman has more states, so a field
//! that a model rejects is left out, and the rest of the answer is used.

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

/// The newest version of Docker's API whose answers are known to be read right.
const MAX_API_VERSION: ClientVersion = ClientVersion {
    major_version: 1,
    minor_version: 52,
};

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The most bytes of an answer; that about one container has some 10 KiB.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The most bytes of an event, which includes all labels.
const MAX_EVENT_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) enum EngineApiError {
    /// The engine answered with an error.
    Refused {
        status: u16,
        message: String,
    },
    Silent,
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
            Error::DockerResponseServerError {
                status_code: status,
                message,
            } => {
                let message = message.trim().to_owned();
                Self::Refused { status, message }
            }
            Error::RequestTimeoutError => Self::Silent,
            // Callers look for the system's error among the causes.
            Error::IOError { err } => Self::from_cause(err),
            other => Self::from_cause(other),
        }
    }
}

pub(super) type EngineApiResult<T> = Result<T, EngineApiError>;

/// A container in an engine's list.
pub(super) struct ContainerListEntry {
    pub summary: ContainerSummary,
    /// The engine's own word for the state, which bollard's model may lack.
    pub state: String,
}

/// The result of the first request.
#[derive(Debug, Default, Clone, Copy)]
struct NegotiatedApi {
    /// None if a proxy hides it.
    version: Option<ClientVersion>,
    is_podman: bool,
}

#[derive(Debug)]
pub(super) struct EngineApiClient {
    socket: PathBuf,
    version: Option<SystemVersion>,
    dialect: Option<NegotiatedApi>,
}

impl EngineApiClient {
    pub(super) fn new(socket: &Path) -> Self {
        Self {
            socket: socket.to_owned(),
            version: None,
            dialect: None,
        }
    }

    /// The engine's version, asked once.
    pub(super) async fn version(&mut self) -> EngineApiResult<&SystemVersion> {
        if self.version.is_none() {
            let client =
                HttpTransport::new(&self.socket, None, MAX_RESPONSE_BYTES).bollard_client()?;
            self.version = Some(
                with_timeout(
                    REQUEST_TIMEOUT,
                    request_with_lenient_parsing(client.version()),
                )
                .await?,
            );
        }
        Ok(self.version.get_or_insert_default())
    }

    pub(super) async fn major_version(&mut self) -> EngineApiResult<Option<u32>> {
        let version = self.version().await?.version.as_deref();
        Ok(version.and_then(|text| text.split('.').next()?.parse().ok()))
    }

    pub(super) async fn is_podman(&mut self) -> EngineApiResult<bool> {
        Ok(self.negotiated_api().await?.is_podman)
    }

    /// Makes a request whose answer is one object.
    pub(super) async fn request_object<T: DeserializeOwned>(
        &mut self,
        request: impl AsyncFnOnce(Docker) -> Result<T, Error>,
    ) -> EngineApiResult<T> {
        let client = self.bollard_client().await?;
        with_timeout(
            REQUEST_TIMEOUT,
            request_with_lenient_parsing(request(client)),
        )
        .await
    }

    pub(super) async fn inspect_container(
        &mut self,
        name: &str,
    ) -> EngineApiResult<ContainerInspectResponse> {
        let request = async |client: Docker| client.inspect_container(name, None).await;
        match self.request_object(request).await? {
            found @ ContainerInspectResponse {
                id: Some(_),
                name: Some(_),
                state: Some(_),
                ..
            } => Ok(found),
            _ => Err(EngineApiError::from_cause(anyhow::anyhow!(
                "no container in the answer"
            ))),
        }
    }

    /// The containers that pass the filters, running or not.
    pub(super) async fn list_all_containers(
        &mut self,
        only: &[(&str, &[&str])],
    ) -> EngineApiResult<Vec<ContainerListEntry>> {
        self.list_containers(true, only).await
    }

    /// The same, but without `all` only the running containers.
    pub(super) async fn list_containers(
        &mut self,
        all: bool,
        only: &[(&str, &[&str])],
    ) -> EngineApiResult<Vec<ContainerListEntry>> {
        let options = ListContainersOptions {
            all,
            filters: build_query_filter_map(only),
            ..Default::default()
        };
        let client = self.bollard_client().await?;
        let typed = |summary: ContainerSummary| ContainerListEntry {
            state: summary.state.map(|it| it.to_string()).unwrap_or_default(),
            summary,
        };
        let untyped = |one: Value| {
            let state = one["State"].as_str().unwrap_or_default().to_owned();
            parse_skipping_invalid_fields(one).map(|summary| ContainerListEntry { summary, state })
        };
        let request = async {
            match client.list_containers(Some(options)).await {
                Ok(all) => Ok(all.into_iter().map(typed).collect()),
                Err(error) => reparse_rejected_json::<Vec<_>>(error)?
                    .into_iter()
                    .map(untyped)
                    .collect(),
            }
        };
        with_timeout(REQUEST_TIMEOUT, request).await
    }

    pub(super) async fn list_images(&mut self) -> EngineApiResult<Vec<ImageSummary>> {
        let client = self.bollard_client().await?;
        // The model requires fields that Podman 3 leaves out when they are empty.
        let untyped = |mut one: Value| ImageSummary {
            id: one["Id"].as_str().unwrap_or_default().to_owned(),
            size: one["Size"].as_i64().unwrap_or_default(),
            repo_tags: (one.get_mut("RepoTags"))
                .and_then(|tags| serde_json::from_value(tags.take()).ok())
                .unwrap_or_default(),
            ..ImageSummary::default()
        };
        let request = async {
            let all = client.list_images(None::<ListImagesOptions>).await;
            all.or_else(|error| {
                Ok(reparse_rejected_json::<Vec<_>>(error)?
                    .into_iter()
                    .map(untyped)
                    .collect())
            })
        };
        with_timeout(REQUEST_TIMEOUT, request).await
    }

    /// Returns once the engine has accepted the request. The stream has no deadline.
    pub(super) async fn stream_events(
        &mut self,
        options: EventsOptions,
    ) -> EngineApiResult<impl Stream<Item = EngineApiResult<EventMessage>> + Unpin + use<>> {
        let version = self.negotiated_api().await?.version;
        let exchange = HttpTransport::new(&self.socket, version, MAX_EVENT_BYTES);
        // The stream sends its request when it is first polled.
        let mut events = Box::pin(exchange.bollard_client()?.events(Some(options)).peekable());
        let accepted = async {
            tokio::select! {
                () = exchange.accepted.notified() => Ok(()),
                refusal = events.as_mut().next_if(Result::is_err) => match refusal {
                    Some(Err(error)) => Err(error.into()),
                    _ => Ok(()),
                },
            }
        };
        with_timeout(REQUEST_TIMEOUT, accepted).await?;
        Ok(events.map(move |event| {
            exchange.set_read_limit(MAX_EVENT_BYTES);
            Ok(event?)
        }))
    }

    async fn bollard_client(&mut self) -> EngineApiResult<Docker> {
        let version = self.negotiated_api().await?.version;
        Ok(HttpTransport::new(&self.socket, version, MAX_RESPONSE_BYTES).bollard_client()?)
    }

    async fn negotiated_api(&mut self) -> EngineApiResult<NegotiatedApi> {
        if self.dialect.is_none() {
            self.dialect = Some(self.negotiate_api_version().await?);
        }
        Ok(self.dialect.unwrap_or_default())
    }

    /// Tries the headers of a ping first: to answer `/version`, Docker runs other programs.
    async fn negotiate_api_version(&mut self) -> EngineApiResult<NegotiatedApi> {
        let exchange = HttpTransport::new(&self.socket, None, MAX_RESPONSE_BYTES);
        let ping = async { Ok(exchange.bollard_client()?.ping().await?) };
        if let Err(EngineApiError::Silent) = with_timeout(REQUEST_TIMEOUT, ping).await {
            return Err(EngineApiError::Silent);
        }
        let header = |name| exchange.headers.get()?.get(name)?.to_str().ok();
        let mut dialect = NegotiatedApi {
            version: header("api-version").and_then(newest_common_api_version),
            is_podman: header("libpod-api-version").is_some(),
        };
        if dialect.version.is_none() {
            match self.version().await {
                Ok(found) => {
                    let mut parts = found.components.iter().flatten();
                    dialect.is_podman |= parts.any(|part| part.name == "Podman Engine");
                    dialect.version = found
                        .api_version
                        .as_deref()
                        .and_then(newest_common_api_version);
                }
                Err(EngineApiError::Silent) => return Err(EngineApiError::Silent),
                Err(_) => {}
            }
        }
        Ok(dialect)
    }
}

/// The newest version that both know, given the engine's newest.
fn newest_common_api_version(text: &str) -> Option<ClientVersion> {
    let (major, minor) = text.split_once('.')?;
    let version = ClientVersion {
        major_version: major.parse().ok()?,
        minor_version: minor.parse().ok()?,
    };
    Some(if version < MAX_API_VERSION {
        version
    } else {
        MAX_API_VERSION
    })
}

pub(super) fn build_query_filter_map(
    all: &[(&str, &[&str])],
) -> Option<HashMap<String, Vec<String>>> {
    let owned = |values: &[&str]| values.iter().map(ToString::to_string).collect();
    let all = all
        .iter()
        .map(|(key, values)| (key.to_string(), owned(values)));
    Some(all.collect()).filter(|all: &HashMap<_, _>| !all.is_empty())
}

/// A time since 1970, as `since` and `until` take it.
pub(super) fn format_unix_timestamp(time: Duration) -> String {
    format!("{}.{:09}", time.as_secs(), time.subsec_nanos())
}

pub(super) async fn with_timeout<T>(
    time: Duration,
    request: impl Future<Output = EngineApiResult<T>>,
) -> EngineApiResult<T> {
    let answer = tokio::time::timeout(time, request).await;
    answer.unwrap_or(Err(EngineApiError::Silent))
}

async fn request_with_lenient_parsing<T: DeserializeOwned>(
    request: impl Future<Output = Result<T, Error>>,
) -> EngineApiResult<T> {
    request
        .await
        .or_else(|error| parse_skipping_invalid_fields(reparse_rejected_json(error)?))
}

/// The answer that a model has rejected, if that is the error.
fn reparse_rejected_json<T: DeserializeOwned>(error: Error) -> EngineApiResult<T> {
    match error {
        Error::JsonDataError { contents, .. } => {
            serde_json::from_str(&contents).map_err(EngineApiError::from_cause)
        }
        other => Err(other.into()),
    }
}

/// Reads an object without the fields that the model rejects. All of the model's are optional.
pub(super) fn parse_skipping_invalid_fields<T: DeserializeOwned>(
    mut answer: Value,
) -> EngineApiResult<T> {
    // From bytes, as bollard does: `from_value` would compile each model a second time.
    let read = |value: &Value| serde_json::from_slice::<T>(value.to_string().as_bytes());
    read(&answer).or_else(|_| {
        if let Value::Object(fields) = &mut answer {
            remove_invalid_fields(fields, &|value| read(value).is_ok());
        }
        read(&answer).map_err(EngineApiError::from_cause)
    })
}

/// Removes the innermost fields that do not fit.
fn remove_invalid_fields(fields: &mut Map<String, Value>, fits: &dyn Fn(&Value) -> bool) {
    fields.retain(|name, value| {
        let fits = |value: &Value| fits(&json!({ name: value }));
        if fits(value) {
            return true;
        }
        if let Value::Object(inner) = value {
            remove_invalid_fields(inner, &fits);
        }
        fits(value)
    });
}

/// bollard's connection to an engine's socket. Its own transport reads answers of any size, sends no
/// version of the API, and shows no headers.
///
/// One request and its answer.
struct HttpTransport {
    socket: PathBuf,
    /// Without one, an engine takes its own newest.
    version: Option<ClientVersion>,
    /// How many more bytes may be read.
    allowance: AtomicUsize,
    headers: OnceLock<HeaderMap>,
    /// Notified when the head of a successful answer arrives.
    accepted: Notify,
}

impl HttpTransport {
    fn new(socket: &Path, version: Option<ClientVersion>, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            socket: socket.to_owned(),
            version,
            allowance: limit.into(),
            headers: OnceLock::new(),
            accepted: Notify::new(),
        })
    }

    /// Sets how many bytes may be read from now on.
    fn set_read_limit(&self, bytes: usize) {
        self.allowance.store(bytes, Relaxed);
    }

    fn bollard_client(self: &Arc<Self>) -> Result<Docker, Error> {
        let exchange = Arc::clone(self);
        Docker::connect_with_custom_transport(
            move |request| Arc::clone(&exchange).send_request(request),
            Some("http://docker"),
            REQUEST_TIMEOUT.as_secs(),
            bollard::API_DEFAULT_VERSION,
        )
    }

    async fn send_request(
        self: Arc<Self>,
        mut request: BollardRequest,
    ) -> Result<Response<Incoming>, Error> {
        let path = request.uri().path_and_query();
        let path = path.map_or("/", |path| path.as_str());
        *request.uri_mut() = match self.version {
            Some(version) => format!("/v{version}{path}").parse()?,
            None => path.parse()?,
        };
        let host = HeaderValue::from_static("docker");
        request.headers_mut().insert(HOST, host);

        let (read, write) = match UnixStream::connect(&self.socket).await {
            // The listener's queue is full.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return Err(Error::RequestTimeoutError);
            }
            stream => stream?.into_split(),
        };
        let stream = tokio::io::join(SizeLimitedReader(read, Arc::clone(&self)), write);
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let answer = sender.send_request(request).await?;
        self.headers.get_or_init(|| answer.headers().clone());
        if answer.status().is_success() {
            self.accepted.notify_one();
        }
        Ok(answer)
    }
}

/// Fails once the allowance is used up.
struct SizeLimitedReader(OwnedReadHalf, Arc<HttpTransport>);

impl AsyncRead for SizeLimitedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let allowance = self.1.allowance.load(Relaxed);
        if allowance == 0 {
            return Poll::Ready(Err(io::Error::other("the answer is too long")));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(context, buffer))?;
        let read = buffer.filled().len() - before;
        self.1.set_read_limit(allowance.saturating_sub(read));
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
        for (engine, used) in [("1.9", "1.9"), ("1.41", "1.41"), ("1.100", "1.52")] {
            assert_eq!(common(engine).as_deref(), Some(used));
        }
        assert_eq!(common("latest"), None);
    }

    #[test]
    fn only_the_fields_that_a_model_rejects_are_lost() {
        let answer = json!({
            "Id": "4f",
            "State": { "Status": "unknown", "Pid": 7, "Health": { "Status": "reset" } },
            "Config": { "Entrypoint": "sh", "StopSignal": 15, "Labels": { "a": "b" } },
            "HostConfig": { "RestartPolicy": { "Name": "never" }, "Dns": ["10.0.0.1"] },
        });
        let found: ContainerInspectResponse = parse_skipping_invalid_fields(answer).unwrap();
        let state = found.state.unwrap();
        assert_eq!((state.status, state.pid), (None, Some(7)));
        assert_eq!(found.config.unwrap().labels.unwrap()["a"], "b");
        assert_eq!(found.host_config.unwrap().dns.unwrap(), ["10.0.0.1"]);
        assert!(parse_skipping_invalid_fields::<ContainerInspectResponse>(json!("text")).is_err());
    }
}
