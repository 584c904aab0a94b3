//! The HTTP server in one asker. Its socket identifies the asker, so a request has no credentials.
//!
//! Lists and events are rendered as the client reads them, so a client that does not read costs little memory.

mod answers;
mod filters;
#[cfg(test)]
mod properties;
mod request;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures_util::stream::{self, BoxStream, StreamExt as _};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Discovery;
use super::index::{PATIENCE, Unknown};
use super::view::{Container, View};
use filters::Filters;
use netpipe_spec::{listed, shown};
use netpipe_sys::lock::locked;
use request::{LONGEST, Refusal, Request};

/// The connections of one asker, and the further ones that are being refused.
const CONNECTIONS: usize = 64;
const REFUSED: usize = 8;

/// The time after which a connection without a request is closed, and the same for one that is refused.
const IDLE: Duration = Duration::from_secs(30);
const SOON: Duration = Duration::from_secs(1);

/// How long a request waits until the agent knows the asker's containers.
const WAITS: Duration = Duration::from_secs(8);

/// A request with one of these headers was relayed, so a mistaken route would publish all labels.
const OF_PROXIES: [&str; 4] = ["forwarded", "via", "x-forwarded-for", "x-real-ip"];

type Body = UnsyncBoxBody<Bytes, Infallible>;

struct Asker {
    discovery: Arc<Discovery>,
    short_id: String,
}

/// The connections end with this future.
pub(super) async fn serve(listener: TcpListener, discovery: Arc<Discovery>, short_id: String) {
    let asker = Arc::new(Asker {
        discovery,
        short_id,
    });
    let (mut served, mut refused) = (JoinSet::new(), JoinSet::new());
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // There are too many descriptors, which takes a while to change.
            tokio::time::sleep(SOON).await;
            continue;
        };
        let _ = stream.set_nodelay(true);
        while served.try_join_next().is_some() {}
        let (asker, has_room) = (Arc::clone(&asker), served.len() < CONNECTIONS);
        let service = service_fn(move |request| respond(Arc::clone(&asker), request, has_room));
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE)
            .max_buf_size(2 * LONGEST)
            .keep_alive(has_room)
            .serve_connection(TokioIo::new(stream), service);
        if has_room {
            served.spawn(connection);
            continue;
        }
        refused.spawn(timeout(SOON, connection));
        if refused.len() > REFUSED {
            refused.join_next().await;
        }
    }
}

async fn respond(
    asker: Arc<Asker>,
    request: hyper::Request<Incoming>,
    has_room: bool,
) -> Result<Response<Body>, Infallible> {
    // One asker's requests do not keep the others waiting.
    tokio::task::yield_now().await;
    let target = request.uri().path_and_query().map_or("", |it| it.as_str());
    let is_relayed = OF_PROXIES
        .iter()
        .any(|it| request.headers().contains_key(*it));
    let parsed = match Request::parse(request.method(), target) {
        _ if !has_room => {
            let text = format!(
                "this container has {CONNECTIONS} connections to netpipe's discovery already"
            );
            Err(Refusal(StatusCode::TOO_MANY_REQUESTS, text))
        }
        _ if is_relayed => {
            let text = "netpipe's discovery does not answer requests that a proxy has forwarded";
            Err(Refusal(StatusCode::FORBIDDEN, text.into()))
        }
        parsed => parsed,
    };
    let kind = match parsed {
        Ok(Request::Ping) => "text/plain; charset=utf-8",
        _ => "application/json",
    };
    let answer = async { asker.answer(parsed?).await }.await;
    let (status, body) = match answer {
        Ok(body) => (StatusCode::OK, body),
        Err(Refusal(status, text)) => (status, whole(&json!({"message": text}))),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    for (name, value) in [
        (CONTENT_TYPE.as_str(), kind),
        ("api-version", answers::API_VERSION),
        ("ostype", "linux"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

fn whole(value: &Value) -> Body {
    Full::from(format!("{value}\n")).boxed_unsync()
}

fn streamed(parts: BoxStream<'static, String>) -> Body {
    let parts = parts.filter(|text| std::future::ready(!text.is_empty()));
    StreamBody::new(parts.map(|text| Ok(Frame::data(text.into())))).boxed_unsync()
}

fn since_1970() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl Asker {
    async fn answer(self: Arc<Self>, request: Request) -> Result<Body, Refusal> {
        Ok(match request {
            Request::Ping => Full::from("OK").boxed_unsync(),
            Request::Version => whole(&answers::version()),
            Request::Info => whole(&answers::info(self.read(|it| it.listed.len()).await?)),
            Request::Containers { filters, limit } => {
                let all = self.read(View::list).await?;
                streamed(list(all, filters, limit))
            }
            Request::Container(name) => {
                let found = self.read(|view| find(view, &name)).await??;
                whole(&answers::inspected(&found))
            }
            Request::Networks(filters) => {
                let all = self.read(|view| view.networks.clone()).await?;
                let all = all.values().filter(|link| filters.pass_network(link));
                whole(&all.map(|link| answers::network(link, &[])).collect())
            }
            Request::Network(name) => {
                let (all, containers) = self.read(|it| (it.networks.clone(), it.list())).await?;
                let named = all.values().find(|link| link.name == name);
                let by_id = || {
                    all.values()
                        .find(|it| answers::network_id(it).starts_with(&name))
                };
                let missing = || {
                    Refusal(
                        StatusCode::NOT_FOUND,
                        format!("network {} not found", shown(&name)),
                    )
                };
                whole(&answers::network(
                    named.or_else(by_id).ok_or_else(missing)?,
                    &containers,
                ))
            }
            Request::Events {
                filters,
                since,
                until,
            } => {
                let first = self.read(|view| view.subscribe(since)).await?;
                streamed(self.events(first, filters, until))
            }
        })
    }

    /// Reads the asker's view, once that is complete. Traefik and Prometheus keep their last list after an error, and
    /// drop it for an empty one.
    async fn read<T>(&self, read: impl FnOnce(&mut View) -> T) -> Result<T, Refusal> {
        let (mut changed, began) = (self.discovery.changed.subscribe(), Instant::now());
        loop {
            let unknown = {
                let index = &mut locked(&self.discovery.state).index;
                match index.settle(&self.short_id, Instant::now()) {
                    Ok(view) => return Ok(read(view)),
                    Err(unknown) => unknown,
                }
            };
            let Some(left) = WAITS.checked_sub(began.elapsed()) else {
                let text = format!("netpipe does not know the containers yet: {}", why(unknown));
                return Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, text));
            };
            let _ = timeout(left.min(PATIENCE), changed.changed()).await;
        }
    }

    /// The events from the change with the number `first` on. If the client falls too far behind, the stream ends, which
    /// has it list the containers again.
    fn events(
        self: Arc<Self>,
        first: usize,
        filters: Filters,
        until: Option<Duration>,
    ) -> BoxStream<'static, String> {
        let state = (self.discovery.changed.subscribe(), self, filters, first);
        let next = move |(mut changed, asker, filters, number): (
            tokio::sync::watch::Receiver<()>,
            Arc<Self>,
            Filters,
            usize,
        )| async move {
            let change = loop {
                let known = {
                    let index = &mut locked(&asker.discovery.state).index;
                    let view = index.view(&asker.short_id).filter(|it| it.is_settled)?;
                    view.change(number).ok()?.cloned()
                };
                if let Some(change) = known {
                    break Some(change).filter(|it| until.is_none_or(|until| it.time <= until))?;
                }
                let left = until.map_or(Duration::MAX, |until| until.saturating_sub(since_1970()));
                timeout(left, changed.changed()).await.ok()?.ok()?;
            };
            let actions = answers::actions(&change).iter();
            let actions = actions.filter(|action| filters.pass_event(&change.container, action));
            let lines = actions.map(|action| format!("{}\n", answers::event(&change, action)));
            Some((
                lines.collect::<String>(),
                (changed, asker, filters, number + 1),
            ))
        };
        stream::unfold(state, next).boxed()
    }
}

fn why(unknown: Unknown) -> String {
    match unknown {
        Unknown::Records => "the store is unreachable".into(),
        Unknown::Asker => {
            "this container is in no network of netpipe's, or its engine has not reported its start"
                .into()
        }
        Unknown::Hosts(hosts) => format!(
            "there is no description of those on {}, which needs a running agent of this release, the store, and for \
             Podman also podman.socket",
            listed(hosts.iter().map(|host| format!("`{}`", shown(host))))
        ),
    }
}

fn list(all: Vec<Arc<Container>>, filters: Filters, limit: usize) -> BoxStream<'static, String> {
    let (now, mut count) = (since_1970().as_secs().cast_signed(), 0);
    let items = stream::iter(all).then(|container| async {
        tokio::task::coop::consume_budget().await;
        container
    });
    let items = items.map(move |container| {
        if count == limit || !filters.pass_container(&container) {
            return String::new();
        }
        count += 1;
        let separator = if count > 1 { "," } else { "" };
        format!("{separator}{}", answers::summary(&container, now))
    });
    let [start, end] = ["[", "]\n"].map(|text| stream::iter([text.to_owned()]));
    start.chain(items).chain(end).boxed()
}

/// As in Docker, a name comes before the start of an id. Hosts may have containers of the same name.
fn find(view: &View, text: &str) -> Result<Arc<Container>, Refusal> {
    let is_unlisted = |own: &&Arc<Container>| view.listed.keys().all(|(_, id)| *id != own.about.id);
    let all = || {
        view.listed
            .values()
            .chain(view.own.iter().filter(is_unlisted))
    };
    let mut found = Vec::from_iter(all().filter(|it| it.about.name == text));
    if found.is_empty() {
        found.extend(all().filter(|it| it.about.id.starts_with(text)));
    }
    match found[..] {
        [] => Err(Refusal(
            StatusCode::NOT_FOUND,
            format!("No such container: {}", shown(text)),
        )),
        [one] => Ok(Arc::clone(one)),
        // The containers of cloned hosts.
        [first, ..] if first.about.id == text => Ok(Arc::clone(first)),
        _ => Err(Refusal::bad(format!(
            "`{}` matches several containers: pass a full id",
            shown(text)
        ))),
    }
}
