//! The HTTP server in one asker. Its socket identifies the asker, so a request has no credentials.
//!
//! Lists and events are rendered as the client reads them, so a client that does not read costs little memory.

mod answers;
mod filters;
#[cfg(test)]
mod properties;
mod refusal;
mod request;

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

use super::Discovery;
use super::index::PATIENCE;
use super::view::{Change, Container, Link, View};
use answers::network_id;
use netpipe_base::{locked, since_epoch};
use netpipe_spec::shown;
use netpipe_sys::unanswered::Unanswered;
use refusal::Refusal;
use request::{LONGEST, Request};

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

const JSON: &str = "application/json";

type Http = hyper::Request<Incoming>;
type Body = UnsyncBoxBody<Bytes, Infallible>;

/// The asker with this short id.
#[derive(Clone)]
pub(super) struct Asker(pub Arc<Discovery>, pub String);

impl Asker {
    /// The connections end with this future.
    pub(super) async fn serve(self, listener: TcpListener) {
        let (mut served, mut refused) = (JoinSet::new(), JoinSet::new());
        let mut left = Unanswered::inherited(&self.1);
        let mut accept = async || {
            if let Some(stream) = left.next() {
                return Ok(stream);
            }
            let stream = listener.accept().await?.0.into_std()?;
            let _ = stream.set_nodelay(true);
            Unanswered::new(&self.1, stream)
        };
        loop {
            let Ok(stream) = accept().await else {
                // There are too many descriptors, which takes a while to change.
                tokio::time::sleep(SOON).await;
                continue;
            };
            while served.try_join_next().is_some() {}
            let (asker, has_room) = (self.clone(), served.len() < CONNECTIONS);
            let service = service_fn(move |request| asker.clone().respond(request, has_room));
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(IDLE)
                .max_buf_size(2 * LONGEST)
                .keep_alive(has_room)
                .serve_connection(TokioIo::new(stream), service);
            match has_room {
                true => served.spawn(connection),
                false => refused.spawn(timeout(SOON, connection)),
            };
            if refused.len() > REFUSED {
                refused.join_next().await;
            }
        }
    }

    async fn respond(self, http: Http, has_room: bool) -> hyper::http::Result<Response<Body>> {
        let target = http.uri().path_and_query().map_or("", |it| it.as_str());
        let is_relayed = OF_PROXIES.iter().any(|it| http.headers().contains_key(*it));
        let full = || format!("this container has {CONNECTIONS} connections to discovery already");
        let relayed = || "discovery answers no request that a proxy has forwarded".into();
        let (kind, answer) = match Request::parse(http.method(), target) {
            _ if !has_room => (JSON, Err(Refusal(StatusCode::TOO_MANY_REQUESTS, full()))),
            _ if is_relayed => (JSON, Err(Refusal(StatusCode::FORBIDDEN, relayed()))),
            Ok(Request::Ping) => ("text/plain", self.answer(Request::Ping).await),
            Ok(request) => (JSON, self.answer(request).await),
            Err(refusal) => (JSON, Err(refusal)),
        };
        let (status, body) = match answer {
            Ok(body) => (StatusCode::OK, body),
            Err(Refusal(status, text)) => (status, whole(&json!({"message": text}))),
        };
        let head = Response::builder().header("content-type", kind);
        let head = head.header("api-version", answers::API_VERSION);
        head.header("ostype", "linux").status(status).body(body)
    }

    async fn answer(self, request: Request) -> Result<Body, Refusal> {
        Ok(match request {
            Request::Ping => Full::from("OK").boxed_unsync(),
            Request::Version => whole(&answers::version()),
            Request::Info => whole(&answers::info(self.read(|it| it.listed.len()).await?)),
            Request::Containers(filters, limit, all) => {
                let mut all = self.read(|it| it.list(filters.wants_unready(all))).await?;
                all.retain(|container| filters.pass_container(container));
                let now = since_epoch().as_secs().cast_signed();
                let each = (0..limit).zip(all).map(move |(nth, container)| {
                    let separator = if nth > 0 { "," } else { "" };
                    format!("{separator}{}", answers::summary(&container, now))
                });
                let [start, end] = ["[", "]\n"].map(|text| std::iter::once(text.to_owned()));
                streamed(stream::iter(start.chain(each).chain(end)))
            }
            Request::Container(name) => {
                let found = self.read(|view| find(view, &name)).await??;
                whole(&answers::inspected(&found))
            }
            Request::Image(name) => {
                let image = |view: &mut View| view.all().find_map(|it| answers::image(it, &name));
                let found = self.read(image).await?;
                whole(&found.ok_or_else(|| Refusal::missing("image", &name))?)
            }
            Request::Networks(filters) => {
                let all = self.read(|view| view.networks.clone()).await?;
                let all = all.values().filter(|link| filters.pass_network(link));
                whole(&all.map(|link| answers::network(link, &[])).collect())
            }
            Request::Network(name) => {
                let (all, containers) = self
                    .read(|it| (it.networks.clone(), it.list(false)))
                    .await?;
                let is_it = |it: &&Arc<Link>| it.name == name || network_id(it).starts_with(&name);
                let found = all.values().filter(is_it).max_by_key(|it| it.name == name);
                let found = found.ok_or_else(|| Refusal::missing("network", &name))?;
                whole(&answers::network(found, &containers))
            }
            Request::Events(filters, [since, until]) => {
                let first = self.read(|view| view.subscribe(since)).await?;
                let next = move |nth| self.clone().change(nth, until);
                streamed(stream::unfold(first, next).map(move |change| {
                    let all = answers::actions(&change).iter();
                    let all = all.filter(|action| filters.pass_event(&change.container, action));
                    String::from_iter(all.map(|it| format!("{}\n", answers::event(&change, it))))
                }))
            }
        })
    }

    /// Reads the asker's view, once that is complete. Traefik and Prometheus keep their last list after an error, and
    /// drop it for an empty one.
    async fn read<T>(&self, read: impl FnOnce(&mut View) -> T) -> Result<T, Refusal> {
        let (mut changed, began) = (self.0.changed.subscribe(), Instant::now());
        loop {
            let why = match locked(&self.0.state).index.settle(&self.1, Instant::now()) {
                Ok(view) => return Ok(read(view)),
                Err(why) => format!("netpipe does not know the containers yet: {why}"),
            };
            let left = WAITS.checked_sub(began.elapsed());
            let left = left.ok_or(Refusal(StatusCode::SERVICE_UNAVAILABLE, why))?;
            let _ = timeout(left.min(PATIENCE), changed.changed()).await;
        }
    }

    /// Waits for the change with a number, and returns it with the next number. There is none after the time `until`,
    /// or for a client that is too far behind, which then lists the containers again.
    async fn change(self, nth: usize, until: Option<Duration>) -> Option<(Change, usize)> {
        let (mut changed, until) = (self.0.changed.subscribe(), until.unwrap_or(Duration::MAX));
        let known = || {
            let index = &mut locked(&self.0.state).index;
            let view = index.view(&self.1).filter(|it| it.is_settled)?;
            view.change(nth).map(Option::<&Change>::cloned)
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

fn whole(value: &Value) -> Body {
    Full::from(format!("{value}\n")).boxed_unsync()
}

fn streamed(parts: impl Stream<Item = String> + Send + 'static) -> Body {
    let parts = parts.filter(|text| std::future::ready(!text.is_empty()));
    StreamBody::new(parts.map(|text| Ok(Frame::data(text.into())))).boxed_unsync()
}

/// As in Docker, a name comes before the start of an id. Hosts may have containers of the same name.
fn find(view: &View, text: &str) -> Result<Arc<Container>, Refusal> {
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
        return Err(Refusal::missing("container", text));
    };
    let is_one = found.iter().all(|it| it.about.id == first.about.id);
    let several = || Refusal::bad(format!("`{}` matches several containers", shown(text)));
    is_one.then(|| Arc::clone(first)).ok_or_else(several)
}
