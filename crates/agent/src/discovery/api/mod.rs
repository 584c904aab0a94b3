//! Serves a read-only imitation of Docker's HTTP API to one container.
//!
//! The listening socket is inside the client's network namespace, so the socket alone tells who is
//! asking, and requests carry no credentials. All answers come from the client's view. Lists and
//! events are rendered only as the client reads them, so a client that does not read costs little
//! memory.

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
use super::view::{
    ContainerChange, DiscoveredContainer, DiscoveredNetworkEndpoint, DiscoveryClientView,
};
use error::DiscoveryApiError;
use netpipe_base::{lock_ignoring_poison, since_epoch};
use netpipe_spec::escape_and_truncate;
use netpipe_sys::fd_store_connection::ConnectionKeptAcrossRestart;
use request::{DiscoveryRequest, MAX_URI_BYTES};
use responses::hash_network_name_to_id;

const MAX_CONNECTIONS_PER_CLIENT: usize = 64;
/// The maximum number of connections per client that exceed the limit and are being rejected.
const MAX_REJECTED_CONNECTIONS: usize = 8;

/// How long a connection may stay open without sending a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a connection over the limit may take to get its error. Also the pause after a failed
/// `accept`.
const REJECTED_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request waits for the client's view to become complete.
const VIEW_READY_TIMEOUT: Duration = Duration::from_secs(8);

/// Headers that mark a request as relayed by a proxy. Such requests are rejected, because a
/// misconfigured route would publish all containers' labels.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "via", "x-forwarded-for", "x-real-ip"];

const JSON_CONTENT_TYPE: &str = "application/json";

type HttpRequest = hyper::Request<Incoming>;
type ResponseBody = UnsyncBoxBody<Bytes, Infallible>;

#[derive(Clone)]
pub(super) struct DiscoveryClientHandler {
    pub server: Arc<DiscoveryServer>,
    /// The client container's short ID.
    pub client_id: String,
}

impl DiscoveryClientHandler {
    /// Accepts and serves connections. Dropping the future closes them all.
    pub(super) async fn serve(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        let mut rejections = JoinSet::new();
        let mut inherited =
            ConnectionKeptAcrossRestart::claim_inherited_connections(&self.client_id);

        loop {
            // Serve the connections that the previous agent left open before any new one.
            let accepted = match inherited.next() {
                Some(stream) => Ok(stream),
                None => self.accept(&listener).await,
            };
            let Ok(stream) = accepted else {
                // Probably out of file descriptors, so pause instead of spinning.
                tokio::time::sleep(REJECTED_CONNECTION_TIMEOUT).await;
                continue;
            };

            // Reap the closed connections, so that only open ones count towards the limit.
            while connections.try_join_next().is_some() {}
            let handler = self.clone();
            // A connection over the limit is served too, but briefly: it gets one "too many
            // requests" error and is closed.
            let has_room = connections.len() < MAX_CONNECTIONS_PER_CLIENT;
            let service =
                service_fn(move |request| handler.clone().handle_http_request(request, has_room));
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(IDLE_TIMEOUT)
                .max_buf_size(2 * MAX_URI_BYTES)
                .keep_alive(has_room)
                .serve_connection(TokioIo::new(stream), service);

            if has_room {
                connections.spawn(connection)
            } else {
                rejections.spawn(timeout(REJECTED_CONNECTION_TIMEOUT, connection))
            };
            // A client that keeps opening connections must not pile up rejections either, so
            // accepting pauses until one of them has ended.
            if rejections.len() > MAX_REJECTED_CONNECTIONS {
                rejections.join_next().await;
            }
        }
    }

    /// Accepts a connection, and puts it in the file descriptor store so that it survives a restart
    /// of the agent.
    async fn accept(&self, listener: &TcpListener) -> std::io::Result<ConnectionKeptAcrossRestart> {
        let (stream, _) = listener.accept().await?;
        let stream = stream.into_std()?;
        let _ = stream.set_nodelay(true);
        ConnectionKeptAcrossRestart::register_in_fd_store(&self.client_id, stream)
    }

    /// Answers one request. `has_room` is false on a connection that exceeds the client's limit.
    async fn handle_http_request(
        self,
        http_request: HttpRequest,
        has_room: bool,
    ) -> hyper::http::Result<Response<ResponseBody>> {
        let request = parse_request_if_within_limits(&http_request, has_room);
        let content_type = match request {
            Ok(DiscoveryRequest::Ping) => "text/plain",
            _ => JSON_CONTENT_TYPE,
        };
        let result = match request {
            Ok(request) => self.build_response_body(request).await,
            Err(error) => Err(error),
        };

        let (status, body) = match result {
            Ok(body) => (StatusCode::OK, body),
            Err(DiscoveryApiError(status, text)) => (status, json_body(&json!({"message": text}))),
        };
        Response::builder()
            .header("content-type", content_type)
            .header("api-version", responses::API_VERSION)
            .header("ostype", "linux")
            .status(status)
            .body(body)
    }

    async fn build_response_body(
        self,
        request: DiscoveryRequest,
    ) -> Result<ResponseBody, DiscoveryApiError> {
        Ok(match request {
            DiscoveryRequest::Ping => Full::from("OK").boxed_unsync(),
            DiscoveryRequest::Version => json_body(&responses::version_json()),
            DiscoveryRequest::Info => json_body(&responses::system_info_json(
                self.read_view_when_ready(|view| view.listed.len()).await?,
            )),
            DiscoveryRequest::Containers(filters, limit, list_all) => {
                let mut containers = self
                    .read_view_when_ready(|view| {
                        view.list_containers_and_save_event_cursor(
                            filters.includes_unready_containers(list_all),
                        )
                    })
                    .await?;
                containers.retain(|container| filters.matches_container(container));

                container_list_body(containers, limit)
            }
            DiscoveryRequest::Container(name) => self.build_container_inspect_body(&name).await?,
            DiscoveryRequest::Image(name) => self.build_image_inspect_body(&name).await?,
            DiscoveryRequest::Networks(filters) => self.build_network_list_body(&filters).await?,
            DiscoveryRequest::Network(name) => self.build_network_inspect_body(&name).await?,
            DiscoveryRequest::Events(filters, [since, until]) => {
                let first_number =
                    self.read_view_when_ready(|view| view.subscription_start_index(since)).await?;
                let wait_for_next =
                    move |number| self.clone().wait_for_next_container_change(number, until);
                let changes = stream::unfold(first_number, wait_for_next);
                streaming_body(changes.map(move |change| format_event_lines(&change, &filters)))
            }
        })
    }

    async fn build_container_inspect_body(
        &self,
        name: &str,
    ) -> Result<ResponseBody, DiscoveryApiError> {
        let search_result =
            self.read_view_when_ready(|view| find_container_by_name_or_id(view, name)).await?;
        // The `?` above covers a view that is not ready. This `?` covers a name that matches no
        // container, or several.
        let container = search_result?;
        Ok(json_body(&responses::container_inspect_json(&container)))
    }

    async fn build_image_inspect_body(
        &self,
        name: &str,
    ) -> Result<ResponseBody, DiscoveryApiError> {
        let find_image = |view: &mut DiscoveryClientView| {
            view.all_containers()
                .find_map(|container| responses::image_json_if_matching(container, name))
        };
        match self.read_view_when_ready(find_image).await? {
            Some(image) => Ok(json_body(&image)),
            None => Err(DiscoveryApiError::not_found("image", name)),
        }
    }

    async fn build_network_list_body(
        &self,
        filters: &filters::DockerFilters,
    ) -> Result<ResponseBody, DiscoveryApiError> {
        let networks = self.read_view_when_ready(|view| view.networks.clone()).await?;
        let no_containers = [];
        let list: Value = networks
            .values()
            .filter(|link| filters.matches_network(link))
            .map(|link| responses::network_json(link, &no_containers))
            .collect();
        Ok(json_body(&list))
    }

    async fn build_network_inspect_body(
        &self,
        name: &str,
    ) -> Result<ResponseBody, DiscoveryApiError> {
        let with_unready = false;
        let (networks, containers) = self
            .read_view_when_ready(|view| {
                (view.networks.clone(), view.list_containers_and_save_event_cursor(with_unready))
            })
            .await?;

        let has_id_prefix = |link: &&Arc<DiscoveredNetworkEndpoint>| {
            hash_network_name_to_id(link).starts_with(name)
        };
        let link = networks
            .values()
            .rfind(|link| link.name == name)
            .or_else(|| networks.values().rfind(has_id_prefix))
            .ok_or_else(|| DiscoveryApiError::not_found("network", name))?;
        Ok(json_body(&responses::network_json(link, &containers)))
    }

    /// Waits until the client's view is complete, and then passes it to `read`.
    ///
    /// After `VIEW_READY_TIMEOUT` the request fails, rather than being answered from a partial
    /// view. Traefik and Prometheus keep their last container list after an error, but they would
    /// accept an incomplete list as the truth.
    async fn read_view_when_ready<T>(
        &self,
        read: impl FnOnce(&mut DiscoveryClientView) -> T,
    ) -> Result<T, DiscoveryApiError> {
        let mut changed = self.server.changed.subscribe();
        let started = Instant::now();
        loop {
            let reason = match lock_ignoring_poison(&self.server.state)
                .index
                .try_mark_view_complete(&self.client_id, Instant::now())
            {
                Ok(view) => return Ok(read(view)),
                Err(reason) => format!("netpipe has not loaded the container list yet: {reason}"),
            };

            let remaining = VIEW_READY_TIMEOUT.checked_sub(started.elapsed());
            let remaining =
                remaining.ok_or(DiscoveryApiError(StatusCode::SERVICE_UNAVAILABLE, reason))?;
            // Check again after `MISSING_LISTING_TIMEOUT` even if nothing changes, because the view
            // then stops waiting for containers that no host has described.
            let _ = timeout(remaining.min(MISSING_LISTING_TIMEOUT), changed.changed()).await;
        }
    }

    /// Waits for the change with sequence number `number`, and returns it with the next number.
    ///
    /// `None` ends the client's event stream. That happens when the time `until` has passed, when
    /// the client's view is gone, or when the client has read so slowly that the change has dropped
    /// out of the history.
    async fn wait_for_next_container_change(
        self,
        number: usize,
        until: Option<Duration>,
    ) -> Option<(ContainerChange, usize)> {
        let mut changed = self.server.changed.subscribe();
        let until = until.unwrap_or(Duration::MAX);
        // The lookup has three results:
        //
        // - `None`: the view is gone or incomplete, or the history no longer has the change.
        // - `Some(None)`: the change has not happened yet.
        // - `Some(Some(change))`: the change is there.
        let find_change = || {
            let index = &mut lock_ignoring_poison(&self.server.state).index;
            let view = index.client_view_mut(&self.client_id).filter(|view| view.is_settled)?;
            view.get_change_by_sequence_number(number).map(Option::<&ContainerChange>::cloned)
        };

        loop {
            if let Some(change) = find_change()? {
                return (change.time <= until).then_some((change, number + 1));
            }
            let remaining = until.saturating_sub(since_epoch());
            timeout(remaining, changed.changed()).await.ok()?.ok()?;
        }
    }
}

fn parse_request_if_within_limits(
    http_request: &HttpRequest,
    has_room: bool,
) -> Result<DiscoveryRequest, DiscoveryApiError> {
    if !has_room {
        let message = format!(
            "this container already has {MAX_CONNECTIONS_PER_CLIENT} connections to discovery"
        );
        return Err(DiscoveryApiError(StatusCode::TOO_MANY_REQUESTS, message));
    }
    let is_relayed =
        PROXY_HEADERS.iter().any(|header| http_request.headers().contains_key(*header));
    if is_relayed {
        let message = "discovery refuses requests that a proxy has forwarded";
        return Err(DiscoveryApiError(StatusCode::FORBIDDEN, message.into()));
    }

    let target = http_request.uri().path_and_query().map_or("", |path| path.as_str());
    DiscoveryRequest::parse(http_request.method(), target)
}

fn container_list_body(containers: Vec<Arc<DiscoveredContainer>>, limit: usize) -> ResponseBody {
    let now = since_epoch().as_secs().cast_signed();
    let summaries =
        containers.into_iter().take(limit).enumerate().map(move |(index, container)| {
            let separator = if index > 0 { "," } else { "" };
            let summary = responses::container_summary_json(&container, now);
            format!("{separator}{summary}")
        });
    let [opening_bracket, closing_bracket] =
        ["[", "]\n"].map(|text| std::iter::once(text.to_owned()));
    streaming_body(stream::iter(opening_bracket.chain(summaries).chain(closing_bracket)))
}

fn format_event_lines(change: &ContainerChange, filters: &filters::DockerFilters) -> String {
    responses::change_to_docker_event_actions(change)
        .iter()
        .filter(|action| filters.matches_event(&change.container, action))
        .map(|action| format!("{}\n", responses::container_event_json(change, action)))
        .collect()
}

fn json_body(value: &Value) -> ResponseBody {
    Full::from(format!("{value}\n")).boxed_unsync()
}

/// Builds a body that sends each of `parts` as it becomes available. Empty parts, as for a change
/// whose events were all filtered out, are skipped.
fn streaming_body(parts: impl Stream<Item = String> + Send + 'static) -> ResponseBody {
    let parts = parts.filter(|text| std::future::ready(!text.is_empty()));
    StreamBody::new(parts.map(|text| Ok(Frame::data(text.into())))).boxed_unsync()
}

/// Finds a container by its name or, failing that, by an ID prefix, as Docker does. Fails if
/// several match: different hosts may have containers of the same name.
fn find_container_by_name_or_id(
    view: &DiscoveryClientView,
    name_or_id: &str,
) -> Result<Arc<DiscoveredContainer>, DiscoveryApiError> {
    let containers = view.listed.values().chain(&view.client).chain(view.unready.values());
    let mut matching = Vec::from_iter(
        containers.clone().filter(|container| container.description.name == name_or_id),
    );
    if matching.is_empty() {
        matching.extend(
            containers.filter(|container| container.description.id.starts_with(name_or_id)),
        );
    }

    let Some(first) = matching.first() else {
        return Err(DiscoveryApiError::not_found("container", name_or_id));
    };
    // The client's own container can match twice, as `view.client` and in one of the lists, so
    // compare IDs instead of counting matches.
    let is_unique =
        matching.iter().all(|container| container.description.id == first.description.id);
    if !is_unique {
        return Err(DiscoveryApiError::bad_request(format!(
            "`{}` matches several containers",
            escape_and_truncate(name_or_id)
        )));
    }
    Ok(Arc::clone(first))
}
