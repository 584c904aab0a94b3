//! etcd's JSON gateway (grpc-gateway), for clients such as `curl` that do not speak gRPC.
//!
//! The gateway converts the JSON, and calls the gRPC service within this process. It works from the
//! protobuf descriptors of etcd's API, so it has no code for individual methods.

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
    descriptors: DescriptorPool,
}

impl JsonGateway {
    pub fn new() -> netpipe_base::Result<Self> {
        let descriptors = DescriptorPool::decode(FILE_DESCRIPTOR_SET)
            .or_fail_with(|| "cannot read the description of etcd's interface".into())?;
        Ok(Self { descriptors })
    }

    /// Handles an HTTP request by making the gRPC call that its path maps to. `max_message_bytes`
    /// is the limit for a message in protobuf's encoding; its JSON may be twice as large.
    pub async fn handle_request<S: InProcessGrpcService>(
        &self,
        service: &S,
        max_message_bytes: usize,
        request: http::Request<Body>,
    ) -> RouterHttpResponse {
        let Some(grpc_path) = routes::http_path_to_grpc_method(request.uri().path()) else {
            return grpc_status_to_json_response(&Status::not_found("Not Found"));
        };
        if request.method() != http::Method::POST {
            return grpc_status_to_json_response(&Status::unimplemented("Method Not Allowed"));
        }
        let Some(method) = self.find_method(grpc_path) else {
            return grpc_status_to_json_response(&Status::not_found("Not Found"));
        };

        match call_grpc_with_json_request(service, max_message_bytes, grpc_path, &method, request)
            .await
        {
            Ok(response) => response,
            Err(status) => grpc_status_to_json_response(&status),
        }
    }

    /// Returns the descriptor of the method at a path such as `/etcdserverpb.KV/Put`, or `None` if
    /// etcd's API has no such method.
    pub fn find_method(&self, grpc_path: &str) -> Option<MethodDescriptor> {
        let (service, name) = grpc_path.get(1..)?.split_once('/')?;
        let service = self.descriptors.get_service_by_name(service)?;
        service.methods().find(|method| method.name() == name)
    }
}

/// A service that handles gRPC calls in this process. This trait is only an alias for its bounds,
/// which the blanket implementation below must repeat.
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
    max_message_bytes: usize,
    grpc_path: &'static str,
    method: &MethodDescriptor,
    request: http::Request<Body>,
) -> Result<RouterHttpResponse, Status> {
    let (head, body) = request.into_parts();
    // Allow twice the size: JSON adds base64 encoding and field names.
    let max_json_bytes = 2 * max_message_bytes;
    let mut reader = JsonMessageReader::new(body, method.input(), max_json_bytes);
    let first_message = poll_fn(|cx| reader.poll_message(cx)).await;

    let mut client = Grpc::new(service.clone()).max_decoding_message_size(usize::MAX);
    let path = PathAndQuery::from_static(grpc_path);
    let codec = DynamicCodec { decode_type: method.output() };

    if method.is_client_streaming() {
        // For streams, etcd's gateway returns a plain Go error, which maps to `Unknown`.
        let first_message = first_message.map_err(Status::unknown)?;
        // `first_message` is `None` for an empty body, and then adds nothing to the stream.
        let messages = futures_util::stream::iter(first_message).chain(reader);
        let request = grpc_request_with_auth_headers(messages, &head);
        let responses = client.streaming(request, path, codec).await?;
        return Ok(build_streaming_response(responses.into_inner()).await);
    }

    // The method takes a single request message. An empty body stands for a message with default
    // values.
    let message = first_message
        .map_err(Status::invalid_argument)?
        .unwrap_or_else(|| DynamicMessage::new(method.input()));
    let request = grpc_request_with_auth_headers(message, &head);
    if method.is_server_streaming() {
        let responses = client.server_streaming(request, path, codec).await?;
        return Ok(build_streaming_response(responses.into_inner()).await);
    }

    let response = client.unary(request, path, codec).await?;
    Ok(json_response(StatusCode::OK, message_to_json(response.get_ref())?))
}

fn grpc_request_with_auth_headers<T>(message: T, head: &http::request::Parts) -> Request<T> {
    let mut request = Request::new(message);
    *request.extensions_mut() = head.extensions.clone();

    // Mark the call as coming from the gateway, so that the connection's certificate does not
    // identify the user.
    let any_media_type = tonic::metadata::MetadataValue::from_static("*/*");
    request.metadata_mut().insert("grpcgateway-accept", any_media_type);

    for name in ["authorization", "token"] {
        let value = head.headers.get(name).and_then(|value| value.to_str().ok());
        if let Some(value) = value.and_then(|value| value.parse().ok()) {
            request.metadata_mut().insert(name, value);
        }
    }
    request
}

/// Builds the response to a streaming call. Waits for the first message, so that an immediate error
/// sets the HTTP status.
async fn build_streaming_response(
    mut responses: tonic::Streaming<DynamicMessage>,
) -> RouterHttpResponse {
    let first_message = responses.message().await;
    let status = match &first_message {
        Err(error) => grpc_code_to_http_status(error.code()),
        Ok(_) => StatusCode::OK,
    };

    let mut response =
        RouterHttpResponse::new(Body::new(JsonLinesBody::new(first_message, responses)));
    *response.status_mut() = status;
    let content_type = header::HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// The JSON body of an error. It has the message in two fields, to suit clients of both
/// grpc-gateway 1 (etcd 3.4) and grpc-gateway 2.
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
    json_response(grpc_code_to_http_status(status.code()), body.unwrap_or_default())
}

/// Maps a gRPC code to an HTTP status (grpc-gateway: `HTTPStatusFromCode`).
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

pub fn response_with_content_type(
    status: StatusCode,
    content_type: &'static str,
    body: String,
) -> RouterHttpResponse {
    let mut response = RouterHttpResponse::new(Body::new(body));
    *response.status_mut() = status;
    let content_type = header::HeaderValue::from_static(content_type);
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}
