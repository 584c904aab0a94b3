//! Counts the gRPC calls to `netpipe kv serve` by method and status code, for `/metrics`.
//!
//! The counters of all methods are created at startup, so counting needs no lock. A streaming call
//! gets its status long after its response has begun, so it is counted when its body ends.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use http_body::{Body, Frame};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tonic::codegen::Bytes;
use tonic::{Code, Status};

use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};
use netpipe_store::proto::FILE_DESCRIPTOR_SET;

/// The names of the gRPC codes, indexed by number, as Prometheus's Go library writes them.
const GRPC_CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The counters of each gRPC method, by the method's path.
pub struct GrpcCallCounters(HashMap<String, Arc<GrpcMethodCounters>>);

impl GrpcCallCounters {
    pub fn new() -> Self {
        // Ignore a decoding error here: `JsonGateway::new` reports it.
        let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap_or_default();
        let mut methods = HashMap::new();
        for service in pool.services() {
            for method in service.methods() {
                let counters = GrpcMethodCounters::new(&method);
                let path = format!("/{}/{}", counters.service, counters.name);
                methods.insert(path, Arc::new(counters));
            }
        }
        Self(methods)
    }

    pub fn find_method(&self, path: &str) -> Option<Arc<GrpcMethodCounters>> {
        self.0.get(path).map(Arc::clone)
    }

    pub fn wrap_body_to_count_final_status(
        body: tonic::body::Body,
        method: Arc<GrpcMethodCounters>,
    ) -> impl Body<Data = Bytes, Error = Status> + Send {
        MeteredStreamBody { body, method: Some(method) }
    }

    pub fn write_metrics(&self, text: &mut MetricsTextBuilder) {
        let mut methods: Vec<_> = self.0.values().collect();
        methods.sort_by(|a, b| (&a.service, &a.name).cmp(&(&b.service, &b.name)));
        write_handled_counts(text, &methods);
        write_started_counts(text, &methods);
    }
}

fn write_handled_counts(text: &mut MetricsTextBuilder, methods: &[&Arc<GrpcMethodCounters>]) {
    text.write_header(
        MetricKind::Counter,
        "grpc_server_handled_total",
        "Total number of RPCs completed on the server, regardless of success or failure.",
    );
    for method in methods {
        for (code, count) in GRPC_CODE_NAMES.iter().zip(&method.handled) {
            let count = count.load(Ordering::Relaxed);
            text.write_sample("grpc_server_handled_total", &method.labels(code), count);
        }
    }
}

fn write_started_counts(text: &mut MetricsTextBuilder, methods: &[&Arc<GrpcMethodCounters>]) {
    text.write_header(
        MetricKind::Counter,
        "grpc_server_started_total",
        "Total number of RPCs started on the server.",
    );
    let no_code = "";
    for method in methods {
        let count = method.started.load(Ordering::Relaxed);
        text.write_sample("grpc_server_started_total", &method.labels(no_code), count);
    }
}

pub struct GrpcMethodCounters {
    service: String,
    name: String,
    kind: &'static str,
    /// Whether the response is a stream, which can fail after it has started.
    pub is_server_streaming: bool,
    started: AtomicU64,
    /// The number of finished calls, indexed by gRPC code.
    handled: [AtomicU64; GRPC_CODE_NAMES.len()],
}

impl GrpcMethodCounters {
    fn new(method: &MethodDescriptor) -> Self {
        let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
            (true, true) => "bidi_stream",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (false, false) => "unary",
        };
        Self {
            service: method.parent_service().full_name().to_owned(),
            name: method.name().to_owned(),
            kind,
            is_server_streaming: method.is_server_streaming(),
            started: AtomicU64::new(0),
            handled: Default::default(),
        }
    }

    /// Returns the method's labels. An empty `code` omits the label `grpc_code`.
    fn labels(&self, code: &str) -> MetricLabels {
        MetricLabels::from_pairs(&[
            ("grpc_code", code),
            ("grpc_method", &self.name),
            ("grpc_service", &self.service),
            ("grpc_type", self.kind),
        ])
    }

    pub fn record_started(&self) {
        self.started.fetch_add(1, Ordering::Relaxed);
    }

    pub fn record_handled(&self, code: Code) {
        if let Some(count) = self.handled.get(code as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A streaming body that counts its final status. A client that disconnects counts as `Canceled`.
struct MeteredStreamBody {
    body: tonic::body::Body,
    /// The counters to update; `None` once the status has been counted.
    method: Option<Arc<GrpcMethodCounters>>,
}

impl MeteredStreamBody {
    fn record_stream_end(&mut self, code: Code) {
        if let Some(method) = self.method.take() {
            method.record_handled(code);
        }
    }
}

impl Body for MeteredStreamBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        match &frame {
            Poll::Ready(None) => self.record_stream_end(Code::Ok),
            Poll::Ready(Some(Err(status))) => self.record_stream_end(status.code()),
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
                    self.record_stream_end(status.code());
                }
            }
            Poll::Pending => {}
        }
        frame
    }
}

impl Drop for MeteredStreamBody {
    fn drop(&mut self) {
        self.record_stream_end(Code::Cancelled);
    }
}
