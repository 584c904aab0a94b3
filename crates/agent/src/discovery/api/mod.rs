//! The HTTP server in one asker. Its socket identifies the asker, so a request has no credentials.
//!
//! Lists and events are rendered as the client reads them, so a client that does not read costs little memory.

mod error;
mod filters;
#[cfg(test)]
mod properties;
mod request;
mod responses;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{self, Stream, StreamExt as _};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::DiscoveryServer;
use super::index::MISSING_LISTING_TIMEOUT;
use super::view::{ContainerChange, DiscoveredContainer, DiscoveredLink, DiscoveryClientView};
use error::DiscoveryApiError;
use netpipe_base::{lock_ignoring_poison, since_epoch};
use netpipe_spec::escape_and_truncate;
use netpipe_sys::fd_store_connection::ConnectionKeptAcrossRestart;
use request::{DiscoveryRequest, MAX_URI_BYTES};
use responses::hash_network_name_to_id;

/// The connections of one asker, and the further ones that are being refused.
const MAX_CONNECTIONS_PER_CLIENT: usize = 64;
const MAX_REJECTED_CONNECTIONS: usize = 8;

/// The time after which a connection without a request is closed, and the same for one that is refused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const REJECTED_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request waits until the agent knows the asker's containers.
const VIEW_READY_TIMEOUT: Duration = Duration::from_secs(8);

/// A request with one of these headers was relayed, so a mistaken route would publish all labels.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "via", "x-forwarded-for", "x-real-ip"];

const JSON_CONTENT_TYPE: &str = "application/json";

type HttpRequest = hyper::Request<Incoming>;
type ResponseBody = UnsyncBoxBody<Bytes, Infallible>;

/// The asker with this short id.
#[derive(Clone)]
pub(super) struct DiscoveryClientHandler(pub Arc<DiscoveryServer>, pub String);

impl DiscoveryClientHandler {
    /// The connections end with this future.
    pub(super) async fn serve(self, listener: TcpListener) {
        let mut served = JoinSet::new();
        let mut refused = JoinSet::new();
        let mut left = ConnectionKeptAcrossRestart::claim_inherited(&self.1);
        let mut accept = async || {
            if let Some(stream) = left.next() {
                return Ok(stream);
            }
            let stream = listener.accept().await?.0.into_std()?;
            let _ = stream.set_nodelay(true);
            ConnectionKeptAcrossRestart::register_in_fd_store(&self.1, stream)
        };
        loop {
            let Ok(stream) = accept().await else {
                // There are too many descriptors, which takes a while to change.
                tokio::time::sleep(REJECTED_CONNECTION_TIMEOUT).await;
                continue;
            };
            while served.try_join_next().is_some() {}
            let asker = self.clone();
            let has_room = served.len() < MAX_CONNECTIONS_PER_CLIENT;
            let service =
                service_fn(move |request| asker.clone().handle_http_request(request, has_room));
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(IDLE_TIMEOUT)
                .max_buf_size(2 * MAX_URI_BYTES)
                .keep_alive(has_room)
                .serve_connection(TokioIo::new(stream), service);
            if has_room {
                served.spawn(connection)
            } else {
                refused.spawn(timeout(REJECTED_CONNECTION_TIMEOUT, connection))
            };
            if refused.len() > MAX_REJECTED_CONNECTIONS {
                refused.join_next().await;
            }
        }
    }

    async fn handle_http_request(
        self,
        http: HttpRequest,
        has_room: bool,
    ) -> hyper::http::Result<Response<ResponseBody>> {
        let target = http.uri().path_and_query().map_or("", |it| it.as_str());
        let is_relayed = PROXY_HEADERS
            .iter()
            .any(|it| http.headers().contains_key(*it));
        let full = || {
            format!(
                "this container has {MAX_CONNECTIONS_PER_CLIENT} connections to discovery already"
            )
        };
        let relayed = || "discovery answers no request that a proxy has forwarded".into();
        let (kind, answer) = match DiscoveryRequest::parse(http.method(), target) {
            _ if !has_room => (
                JSON_CONTENT_TYPE,
                Err(DiscoveryApiError(StatusCode::TOO_MANY_REQUESTS, full())),
            ),
            _ if is_relayed => (
                JSON_CONTENT_TYPE,
                Err(DiscoveryApiError(StatusCode::FORBIDDEN, relayed())),
            ),
            Ok(DiscoveryRequest::Ping) => (
                "text/plain",
                self.build_response_body(DiscoveryRequest::Ping).await,
            ),
            Ok(request) => (JSON_CONTENT_TYPE, self.build_response_body(request).await),
            Err(refusal) => (JSON_CONTENT_TYPE, Err(refusal)),
        };
        let (status, body) = match answer {
            Ok(body) => (StatusCode::OK, body),
            Err(DiscoveryApiError(status, text)) => (status, json_body(&json!({"message": text}))),
        };
        let head = Response::builder().header("content-type", kind);
        let head = head.header("api-version", responses::API_VERSION);
        head.header("ostype", "linux").status(status).body(body)
    }

    async fn build_response_body(
        self,
        request: DiscoveryRequest,
    ) -> Result<ResponseBody, DiscoveryApiError> {
        Ok(match request {
            DiscoveryRequest::Ping => Full::from("OK").boxed_unsync(),
            DiscoveryRequest::Version => json_body(&responses::version_json()),
            DiscoveryRequest::Info => json_body(&responses::system_info_json(
                self.read_view_when_ready(|it| it.listed.len()).await?,
            )),
            DiscoveryRequest::Containers(filters, limit, all) => {
                let mut all = self
                    .read_view_when_ready(|it| {
                        it.list_and_save_cursor(filters.includes_unready(all))
                    })
                    .await?;
                all.retain(|container| filters.matches_container(container));
                let now = since_epoch().as_secs().cast_signed();
                let each = (0..limit).zip(all).map(move |(nth, container)| {
                    let separator = if nth > 0 { "," } else { "" };
                    format!(
                        "{separator}{}",
                        responses::container_summary_json(&container, now)
                    )
                });
                let [start, end] = ["[", "]\n"].map(|text| std::iter::once(text.to_owned()));
                streaming_body(stream::iter(start.chain(each).chain(end)))
            }
            DiscoveryRequest::Container(name) => {
                let found = self
                    .read_view_when_ready(|view| find_container_by_name_or_id(view, &name))
                    .await??;
                json_body(&responses::container_inspect_json(&found))
            }
            DiscoveryRequest::Image(name) => {
                let image = |view: &mut DiscoveryClientView| {
                    view.all_containers()
                        .find_map(|it| responses::image_json_if_matching(it, &name))
                };
                let found = self.read_view_when_ready(image).await?;
                json_body(&found.ok_or_else(|| DiscoveryApiError::not_found("image", &name))?)
            }
            DiscoveryRequest::Networks(filters) => {
                let all = self
                    .read_view_when_ready(|view| view.networks.clone())
                    .await?;
                let all = all.values().filter(|link| filters.matches_network(link));
                json_body(&all.map(|link| responses::network_json(link, &[])).collect())
            }
            DiscoveryRequest::Network(name) => {
                let (all, containers) = self
                    .read_view_when_ready(|it| {
                        (it.networks.clone(), it.list_and_save_cursor(false))
                    })
                    .await?;
                let is_it = |it: &&Arc<DiscoveredLink>| {
                    it.name == name || hash_network_name_to_id(it).starts_with(&name)
                };
                let found = all.values().filter(is_it).max_by_key(|it| it.name == name);
                let found = found.ok_or_else(|| DiscoveryApiError::not_found("network", &name))?;
                json_body(&responses::network_json(found, &containers))
            }
            DiscoveryRequest::Events(filters, [since, until]) => {
                let first = self
                    .read_view_when_ready(|view| view.subscription_start_index(since))
                    .await?;
                let next = move |nth| self.clone().wait_for_change(nth, until);
                streaming_body(stream::unfold(first, next).map(move |change| {
                    let all = responses::change_to_docker_event_actions(&change).iter();
                    let all = all.filter(|action| filters.matches_event(&change.container, action));
                    String::from_iter(
                        all.map(|it| format!("{}\n", responses::container_event_json(&change, it))),
                    )
                }))
            }
        })
    }

    /// Reads the asker's view, once that is complete. Traefik and Prometheus keep their last list after an error, and
    /// drop it for an empty one.
    async fn read_view_when_ready<T>(
        &self,
        read: impl FnOnce(&mut DiscoveryClientView) -> T,
    ) -> Result<T, DiscoveryApiError> {
        let mut changed = self.0.changed.subscribe();
        let began = Instant::now();
        loop {
            let why = match lock_ignoring_poison(&self.0.state)
                .index
                .try_mark_view_complete(&self.1, Instant::now())
            {
                Ok(view) => return Ok(read(view)),
                Err(why) => format!("netpipe does not know the containers yet: {why}"),
            };
            let left = VIEW_READY_TIMEOUT.checked_sub(began.elapsed());
            let left = left.ok_or(DiscoveryApiError(StatusCode::SERVICE_UNAVAILABLE, why))?;
            let _ = timeout(left.min(MISSING_LISTING_TIMEOUT), changed.changed()).await;
        }
    }

    /// Waits for the change with a number, and returns it with the next number. There is none after the time `until`,
    /// or for a client that is too far behind, which then lists the containers again.
    async fn wait_for_change(
        self,
        nth: usize,
        until: Option<Duration>,
    ) -> Option<(ContainerChange, usize)> {
        let mut changed = self.0.changed.subscribe();
        let until = until.unwrap_or(Duration::MAX);
        let known = || {
            let index = &mut lock_ignoring_poison(&self.0.state).index;
            let view = index.client_view_mut(&self.1).filter(|it| it.is_settled)?;
            view.get_change(nth).map(Option::<&ContainerChange>::cloned)
        };
        loop {
            if let Some(change) = known()? {
                return (change.time <= until).then_some((change, nth + 1));
            }
            let left = until.saturating_sub(since_epoch());
            timeout(left, changed.changed()).await.ok()?.ok()?;
        }
    }
}

fn json_body(value: &Value) -> ResponseBody {
    Full::from(format!("{value}\n")).boxed_unsync()
}

fn streaming_body(parts: impl Stream<Item = String> + Send + 'static) -> ResponseBody {
    let parts = parts.filter(|text| std::future::ready(!text.is_empty()));
    StreamBody::new(parts.map(|text| Ok(Frame::data(text.into())))).boxed_unsync()
}

/// As in Docker, a name comes before the start of an id. Hosts may have containers of the same name.
fn find_container_by_name_or_id(
    view: &DiscoveryClientView,
    text: &str,
) -> Result<Arc<DiscoveredContainer>, DiscoveryApiError> {
    let all = view
        .listed
        .values()
        .chain(&view.own)
        .chain(view.unready.values());
    let mut found = Vec::from_iter(all.clone().filter(|it| it.about.name == text));
    if found.is_empty() {
        found.extend(all.filter(|it| it.about.id.starts_with(text)));
    }
    let Some(first) = found.first() else {
        return Err(DiscoveryApiError::not_found("container", text));
    };
    let is_one = found.iter().all(|it| it.about.id == first.about.id);
    let several = || {
        DiscoveryApiError::bad_request(format!(
            "`{}` matches several containers",
            escape_and_truncate(text)
        ))
    };
    is_one.then(|| Arc::clone(first)).ok_or_else(several)
}
