//! etcd's JSON gateway: POST of a message as JSON to `/v3/…` makes the call of gRPC, in the
//! process (grpc-gateway).

mod codec;
mod request_body;
mod response_stream;
mod routes;

use std::convert::Infallible;
use std::future::poll_fn;

use futures_util::StreamExt as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde::Serialize;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::Service;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::http::{self, StatusCode, header};
use tonic::{Code, Request, Status};

pub use self::codec::DynamicCodec;
use self::codec::message_to_json;
use self::request_body::JsonMessageReader;
use self::response_stream::JsonLinesBody;
use super::request_router::RouterHttpResponse;
use netpipe_base::ResultExt as _;
use netpipe_store::proto::FILE_DESCRIPTOR_SET;

pub struct JsonGateway {
    interface: DescriptorPool,
}

impl JsonGateway {
    pub fn new() -> netpipe_base::Result<Self> {
        let interface = DescriptorPool::decode(FILE_DESCRIPTOR_SET)
            .or_fail_with(|| "cannot read the description of etcd's interface".into())?;
        Ok(Self { interface })
    }

    /// Answers a request by the call of gRPC that its path stands for; none has more than `longest` bytes.
    pub async fn handle_request<S: InProcessGrpcService>(
        &self,
        service: &S,
        longest: usize,
        request: http::Request<Body>,
    ) -> RouterHttpResponse {
        let Some(call) = routes::http_path_to_grpc_method(request.uri().path()) else {
            return grpc_status_to_json_response(&Status::not_found("Not Found"));
        };
        if request.method() != http::Method::POST {
            return grpc_status_to_json_response(&Status::unimplemented("Method Not Allowed"));
        }
        let Some(method) = self.find_method(call) else {
            return grpc_status_to_json_response(&Status::not_found("Not Found"));
        };
        match call_grpc_with_json_request(service, longest, call, &method, request).await {
            Ok(answer) => answer,
            Err(status) => grpc_status_to_json_response(&status),
        }
    }

    pub fn find_method(&self, call: &str) -> Option<MethodDescriptor> {
        let (service, name) = call.get(1..)?.split_once('/')?;
        let service = self.interface.get_service_by_name(service)?;
        service.methods().find(|method| method.name() == name)
    }
}

/// Whoever answers calls of gRPC in this process.
pub trait InProcessGrpcService:
    Service<http::Request<Body>, Response = RouterHttpResponse, Error = Infallible, Future: Send>
    + Clone
    + Send
    + Sync
{
}

impl<S> InProcessGrpcService for S where
    S: Service<
            http::Request<Body>,
            Response = RouterHttpResponse,
            Error = Infallible,
            Future: Send,
        > + Clone
        + Send
        + Sync
{
}

async fn call_grpc_with_json_request<S: InProcessGrpcService>(
    service: &S,
    longest: usize,
    call: &'static str,
    method: &MethodDescriptor,
    request: http::Request<Body>,
) -> Result<RouterHttpResponse, Status> {
    let (head, body) = request.into_parts();
    // In base64, and with names around it.
    let most = 2 * longest;
    let mut source = JsonMessageReader::new(body, method.input(), most);
    let first = poll_fn(|cx| source.poll_message(cx)).await;
    let mut client = Grpc::new(service.clone()).max_decoding_message_size(usize::MAX);
    let path = PathAndQuery::from_static(call);
    let codec = DynamicCodec {
        reads: method.output(),
    };
    if method.is_client_streaming() {
        // The message of an error is Go's there, and no status.
        let first = first.map_err(Status::unknown)?;
        let messages = futures_util::stream::iter(first).chain(source);
        let answers =
            client.streaming(grpc_request_with_auth_headers(messages, &head), path, codec);
        return Ok(build_streaming_response(answers.await?.into_inner()).await);
    }
    let message = first
        .map_err(Status::invalid_argument)?
        .unwrap_or_else(|| DynamicMessage::new(method.input()));
    if method.is_server_streaming() {
        let answers =
            client.server_streaming(grpc_request_with_auth_headers(message, &head), path, codec);
        return Ok(build_streaming_response(answers.await?.into_inner()).await);
    }
    let answer = client
        .unary(grpc_request_with_auth_headers(message, &head), path, codec)
        .await?;
    Ok(json_response(
        StatusCode::OK,
        message_to_json(answer.get_ref())?,
    ))
}

/// A call with what the request's head says of who asks: the token, and the connection.
fn grpc_request_with_auth_headers<T>(message: T, head: &http::request::Parts) -> Request<T> {
    let mut request = Request::new(message);
    *request.extensions_mut() = head.extensions.clone();
    // The connection's certificate is then not taken for that of who asks.
    let through = tonic::metadata::MetadataValue::from_static("*/*");
    request.metadata_mut().insert("grpcgateway-accept", through);
    for name in ["authorization", "token"] {
        let value = head.headers.get(name).and_then(|value| value.to_str().ok());
        if let Some(value) = value.and_then(|value| value.parse().ok()) {
            request.metadata_mut().insert(name, value);
        }
    }
    request
}

/// The head of the answer comes with the first message, and tells if that is an error.
async fn build_streaming_response(
    mut answers: tonic::Streaming<DynamicMessage>,
) -> RouterHttpResponse {
    let first = answers.message().await;
    let status = match &first {
        Err(refused) => grpc_code_to_http_status(refused.code()),
        Ok(_) => StatusCode::OK,
    };
    let mut answer = RouterHttpResponse::new(Body::new(JsonLinesBody::new(first, answers)));
    *answer.status_mut() = status;
    let json = header::HeaderValue::from_static("application/json");
    answer.headers_mut().insert(header::CONTENT_TYPE, json);
    answer
}

/// An error as grpc-gateway writes it: version 1, which etcd 3.4 has, has the text twice, and
/// version 2 has it once.
#[derive(Serialize)]
struct JsonErrorBody<'a> {
    error: &'a str,
    code: i32,
    message: &'a str,
}

fn grpc_status_to_json_response(status: &Status) -> RouterHttpResponse {
    let body = serde_json::to_string(&JsonErrorBody {
        error: status.message(),
        code: status.code() as i32,
        message: status.message(),
    });
    json_response(
        grpc_code_to_http_status(status.code()),
        body.unwrap_or_default(),
    )
}

/// The status of HTTP that stands for a code (grpc-gateway: `HTTPStatusFromCode`).
fn grpc_code_to_http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

pub fn json_response(status: StatusCode, body: String) -> RouterHttpResponse {
    response_with_content_type(status, "application/json", body)
}

pub fn text_response(status: StatusCode, body: impl Into<String>) -> RouterHttpResponse {
    response_with_content_type(status, "text/plain; charset=utf-8", body.into())
}

/// An answer whose body is there as a whole.
pub fn response_with_content_type(
    status: StatusCode,
    kind: &'static str,
    body: String,
) -> RouterHttpResponse {
    let mut answer = RouterHttpResponse::new(Body::new(body));
    *answer.status_mut() = status;
    let kind = header::HeaderValue::from_static(kind);
    answer.headers_mut().insert(header::CONTENT_TYPE, kind);
    answer
}
