//! The plain HTTP endpoints of `netpipe kv serve`: health checks, metrics and the version.
//!
//! The answers have etcd's formats (`server/etcdserver/api/etcdhttp`). `/livez` needs just a local
//! read, and `/readyz` a linearizable one, so a member that is cut off from its cluster is live but
//! not ready. `/health` also fails on any alarm.

use std::convert::Infallible;
use std::task::{Context, Poll};

use serde_json::json;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Request, StatusCode, header};
use tonic::codegen::{BoxFuture, Service};

use super::gateway::{self, text_response};
use super::request_router::RouterHttpResponse;
use super::{CLUSTER_VERSION, ETCD_VERSION, EtcdServices};
use crate::state_machine::AlarmKind;

#[derive(Clone, Copy)]
enum HealthCheck {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVENESS_CHECKS: [HealthCheck; 1] = [HealthCheck::SerializableRead];

const READINESS_CHECKS: [HealthCheck; 4] = [
    HealthCheck::DataCorruption,
    HealthCheck::SerializableRead,
    HealthCheck::LinearizableRead,
    HealthCheck::NonLearner,
];

impl HealthCheck {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }
}

pub async fn handle_monitoring_request(
    services: &EtcdServices,
    request: &Parts,
) -> RouterHttpResponse {
    let path = request.uri.path();
    let is_endpoint = matches!(path, "/health" | "/version" | "/metrics" | "/livez" | "/readyz");
    if is_endpoint && request.method != Method::GET {
        return only_get_allowed_response();
    }

    let query = HealthQueryParams::from_request(request);
    match path {
        "/health" => handle_health_request(services, &query).await,
        "/version" => version_response(services),
        "/metrics" => text_response(StatusCode::OK, services.format_metrics()),
        "/livez" => handle_livez_or_readyz(services, &LIVENESS_CHECKS, &query).await,
        "/readyz" => handle_livez_or_readyz(services, &READINESS_CHECKS, &query).await,
        _ => match parse_health_check_from_url_path(path) {
            Some(check) => handle_livez_or_readyz(services, &[check], &query).await,
            None => not_found_response(),
        },
    }
}

/// Returns the check that `/livez/NAME` or `/readyz/NAME` selects, if there is such a check.
fn parse_health_check_from_url_path(path: &str) -> Option<HealthCheck> {
    let (checks, rest) = match path.strip_prefix("/livez/") {
        Some(rest) => (LIVENESS_CHECKS.as_slice(), rest),
        None => (READINESS_CHECKS.as_slice(), path.strip_prefix("/readyz/")?),
    };
    let name = rest.split('/').next()?;
    checks.iter().copied().find(|check| check.name() == name)
}

fn only_get_allowed_response() -> RouterHttpResponse {
    let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    let get = header::HeaderValue::from_static("GET");
    response.headers_mut().insert(header::ALLOW, get);
    response
}

/// The service for a port that serves only health checks and metrics (etcd:
/// `--listen-metrics-urls`).
#[derive(Clone)]
pub struct MetricsPortService(pub EtcdServices);

impl Service<Request<Body>> for MetricsPortService {
    type Response = RouterHttpResponse;
    type Error = Infallible;
    type Future = BoxFuture<RouterHttpResponse, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let services = self.0.clone();
        Box::pin(async move {
            let (head, _) = request.into_parts();
            Ok(match head.uri.path() {
                // This port is only for health checks and metrics.
                "/version" => not_found_response(),
                _ => handle_monitoring_request(&services, &head).await,
            })
        })
    }
}

fn not_found_response() -> RouterHttpResponse {
    text_response(StatusCode::NOT_FOUND, "404 page not found\n")
}

struct HealthQueryParams<'a> {
    /// The checks or alarms to ignore, from `?exclude=NAME`.
    excluded: Vec<&'a str>,
    /// Whether `/health` only needs a local read, which works without a leader.
    serializable: bool,
    verbose: bool,
}

impl<'a> HealthQueryParams<'a> {
    fn from_request(request: &'a Parts) -> Self {
        let fields: Vec<(&str, &str)> = request
            .uri
            .query()
            .unwrap_or_default()
            .split('&')
            .map(|field| field.split_once('=').unwrap_or((field, "")))
            .collect();

        let values = |name: &'static str| {
            fields.iter().filter(move |(field, _)| *field == name).map(|(_, value)| *value)
        };
        Self {
            excluded: values("exclude").collect(),
            serializable: values("serializable").next() == Some("true"),
            verbose: values("verbose").next().is_some(),
        }
    }
}

async fn handle_health_request(
    services: &EtcdServices,
    query: &HealthQueryParams<'_>,
) -> RouterHttpResponse {
    let outcome = check_alarms_and_readability(services, query).await;
    services.health_counters.record_result(outcome.is_ok());
    match outcome {
        Ok(()) => text_response(StatusCode::OK, r#"{"health":"true","reason":""}"#),
        Err(reason) => {
            let body = json!({ "health": "false", "reason": reason });
            text_response(StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n"))
        }
    }
}

async fn check_alarms_and_readability(
    services: &EtcdServices,
    query: &HealthQueryParams<'_>,
) -> Result<(), String> {
    for alarm in services.node.state_machine().alarms() {
        let name = alarm_name(alarm.kind);
        if !query.excluded.contains(&name) {
            return Err(format!("ALARM {name}"));
        }
    }

    if !query.serializable && services.node.leader().is_none() {
        return Err("RAFT NO LEADER".into());
    }
    check_store_readable(services, query.serializable)
        .await
        .map_err(|error| format!("RANGE ERROR:{error}"))
}

async fn check_store_readable(services: &EtcdServices, serializable: bool) -> Result<(), String> {
    let machine = services
        .linearize_read_unless_serializable(serializable)
        .await
        .map_err(|error| error.text().to_owned())?;
    machine.with_reader(|reader| Ok(reader.revision())).map(drop).map_err(|error| error.to_string())
}

pub fn alarm_name(kind: AlarmKind) -> &'static str {
    match kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    }
}

async fn handle_livez_or_readyz(
    services: &EtcdServices,
    checks: &[HealthCheck],
    query: &HealthQueryParams<'_>,
) -> RouterHttpResponse {
    let mut report = String::new();
    let mut failed = false;
    for &check in checks {
        let name = check.name();
        if query.excluded.contains(&name) {
            continue;
        }
        match run_health_check(services, check).await {
            Ok(()) => report.push_str(&format!("[+]{name} ok\n")),
            Err(error) => {
                failed = true;
                report.push_str(&format!("[-]{name} failed: {error}\n"));
            }
        }
    }

    if failed {
        return text_response(StatusCode::SERVICE_UNAVAILABLE, report + "\n");
    }
    if !query.verbose {
        report.clear();
    }
    text_response(StatusCode::OK, report + "ok\n")
}

async fn run_health_check(services: &EtcdServices, check: HealthCheck) -> Result<(), String> {
    match check {
        HealthCheck::DataCorruption => {
            let alarms = services.node.state_machine().alarms();
            let corrupt = alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt);
            if corrupt { Err("alarm activated: CORRUPT".into()) } else { Ok(()) }
        }
        HealthCheck::NonLearner if services.is_learner() => Err("not supported for learner".into()),
        HealthCheck::NonLearner => Ok(()),
        HealthCheck::SerializableRead | HealthCheck::LinearizableRead => {
            let serializable = matches!(check, HealthCheck::SerializableRead);
            check_store_readable(services, serializable).await
        }
    }
}

fn version_response(services: &EtcdServices) -> RouterHttpResponse {
    let has_leader = services.node.leader().is_some();
    let cluster = if has_leader { CLUSTER_VERSION } else { "not_decided" };
    let body = format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{cluster}"}}"#);
    gateway::json_response(StatusCode::OK, body)
}
