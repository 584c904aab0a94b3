//! Restricts the clients of `netpipe kv proxy --namespace` to the keys under a prefix.
//!
//! All of etcd's messages use the same field names for keys: `key`, `range_end`, `keys`, and `name`
//! for a lock or election. So they are decoded by reflection, and one walk over their fields
//! handles every call.

use std::task::{Context, Poll};

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use prost_reflect::{DynamicMessage, MethodDescriptor, ReflectMessage as _, Value};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::{Request, Response, Status, Streaming, client, server};

use crate::EtcdError;
use crate::service::{DynamicCodec, InProcessGrpcService, RouterHttpResponse};
use netpipe_store::etcd::KeyNamespace;

/// The calls whose messages contain keys. As in etcd's proxy, the keys in role permissions are not
/// rewritten.
const NAMESPACED_METHOD_PREFIXES: [&str; 5] = [
    "/etcdserverpb.KV/",
    "/etcdserverpb.Watch/",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/v3lockpb.Lock/",
    "/v3electionpb.Election/",
];

pub fn grpc_method_needs_key_prefixing(path: &str) -> bool {
    NAMESPACED_METHOD_PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

/// Handles one gRPC call within a key namespace: adds the namespace's prefix to the request's keys,
/// and passes the call to `inner`, which has access to all keys.
#[derive(Clone)]
pub struct NamespacedCall<S> {
    pub namespace: KeyNamespace,
    pub inner: S,
    pub method: MethodDescriptor,
    pub path: PathAndQuery,
}

type MessageStream = BoxStream<'static, Result<DynamicMessage, Status>>;
type ResponseStream = Response<MessageStream>;

impl<S: InProcessGrpcService + 'static> NamespacedCall<S> {
    /// Handles the call as a bidirectional stream. This also suits unary calls, which on the wire
    /// are streams of one message.
    pub async fn handle_request(
        self,
        request: http::Request<Body>,
        max_request_bytes: usize,
    ) -> RouterHttpResponse {
        let input_type = self.method.input();
        let mut grpc = server::Grpc::new(DynamicCodec { decode_type: input_type })
            .max_decoding_message_size(max_request_bytes);
        // tonic decodes the request, and comes back through `Service::call` below to
        // `rewrite_keys_and_forward`.
        grpc.streaming(self, request).await
    }

    async fn rewrite_keys_and_forward(
        self,
        request: Request<Streaming<DynamicMessage>>,
    ) -> Result<ResponseStream, Status> {
        let (metadata, extensions, mut client_messages) = request.into_parts();

        // The forwarded stream cannot carry errors. The error of an invalid request therefore goes
        // through this channel into the responses, where it ends the call.
        let (error_sender, error_receiver) = mpsc::channel(1);
        let prefixed_messages = if self.method.is_client_streaming() {
            add_key_prefix_to_request_stream(self.namespace.clone(), client_messages, error_sender)
        } else {
            let mut message = client_messages.message().await?;
            if let Some(message) = &mut message {
                prefix_request_keys(&self.namespace, message)?;
            }
            futures_util::stream::iter(message).boxed()
        };

        let prefixed_request = Request::from_parts(metadata, extensions, prefixed_messages);
        let responses = self.forward_and_strip_prefix(prefixed_request).await?;
        let errors = ReceiverStream::new(error_receiver).map(Err);
        Ok(Response::new(futures_util::stream::select(responses, errors).boxed()))
    }

    async fn forward_and_strip_prefix(
        self,
        request: Request<BoxStream<'static, DynamicMessage>>,
    ) -> Result<MessageStream, Status> {
        let mut grpc = client::Grpc::new(self.inner).max_decoding_message_size(usize::MAX);
        let codec = DynamicCodec { decode_type: self.method.output() };
        let responses = grpc.streaming(request, self.path, codec).await?.into_inner();

        let strip_prefix = move |mut response: DynamicMessage| {
            strip_key_prefix(self.namespace.prefix(), &mut response);
            response
        };
        Ok(responses.map_ok(strip_prefix).boxed())
    }
}

/// Adds the prefix to each of `messages`. Ends at the first error, which goes to `error_sender`.
fn add_key_prefix_to_request_stream(
    namespace: KeyNamespace,
    messages: Streaming<DynamicMessage>,
    error_sender: mpsc::Sender<Status>,
) -> BoxStream<'static, DynamicMessage> {
    let add_prefix =
        move |mut message| prefix_request_keys(&namespace, &mut message).map(|()| message);
    let prefix_or_report =
        move |message: Result<DynamicMessage, Status>| match message.and_then(&add_prefix) {
            Ok(message) => Some(message),
            Err(status) => {
                let _ = error_sender.try_send(status);
                None
            }
        };
    tokio_stream::StreamExt::map_while(messages, prefix_or_report).boxed()
}

impl<S: InProcessGrpcService + 'static> Service<Request<Streaming<DynamicMessage>>>
    for NamespacedCall<S>
{
    type Response = ResponseStream;
    type Error = Status;
    type Future = BoxFuture<ResponseStream, Status>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Streaming<DynamicMessage>>) -> Self::Future {
        Box::pin(self.clone().rewrite_keys_and_forward(request))
    }
}

/// Adds the prefix to all keys in a request, and to the names of locks and elections.
fn prefix_request_keys(
    namespace: &KeyNamespace,
    message: &mut DynamicMessage,
) -> Result<(), Status> {
    if let Some(name) = get_bytes_field(message, "name") {
        set_bytes_field(message, "name", namespace.prefixed_key(&name));
    }
    prefix_key_range(namespace, message)?;

    for child in child_protobuf_messages_mut(message) {
        prefix_request_keys(namespace, child)?;
    }
    Ok(())
}

fn prefix_key_range(namespace: &KeyNamespace, message: &mut DynamicMessage) -> Result<(), Status> {
    let Some(mut key) = get_bytes_field(message, "key") else {
        return Ok(());
    };
    let mut range_end = get_bytes_field(message, "range_end").unwrap_or_default();

    // A watch with an empty key starts at the lowest key.
    let is_watch = message.descriptor().name() == "WatchCreateRequest";
    if is_watch && key.is_empty() {
        key.push(0);
    }

    namespace.add_prefix_to_range(&mut key, &mut range_end).map_err(EtcdError::from)?;
    set_bytes_field(message, "key", key);
    // An empty range end selects a single key. Many messages have no such field at all.
    if !range_end.is_empty() {
        set_bytes_field(message, "range_end", range_end);
    }
    Ok(())
}

fn get_bytes_field(message: &DynamicMessage, field: &str) -> Option<Vec<u8>> {
    Some(message.get_field_by_name(field)?.as_bytes()?.to_vec())
}

fn set_bytes_field(message: &mut DynamicMessage, field: &str, value: Vec<u8>) {
    message.set_field_by_name(field, Value::Bytes(value.into()));
}

/// Strips the prefix from all keys in a response. A lease's keys outside the prefix are omitted.
fn strip_key_prefix(prefix: &[u8], message: &mut DynamicMessage) {
    for (field, value) in message.fields_mut() {
        match (field.name(), value) {
            ("keys", Value::List(keys)) => {
                keys.retain_mut(|key| strip_key_prefix_from_bytes_field(prefix, key));
            }
            ("key" | "name", value) => {
                // A single value without the prefix stays as it is.
                strip_key_prefix_from_bytes_field(prefix, value);
            }
            _ => {}
        }
    }

    for child in child_protobuf_messages_mut(message) {
        strip_key_prefix(prefix, child);
    }
}

/// Strips `prefix` from a bytes value. Returns false if the value does not start with `prefix`.
fn strip_key_prefix_from_bytes_field(prefix: &[u8], value: &mut Value) -> bool {
    let Some(key) = value.as_bytes_mut().filter(|key| key.starts_with(prefix)) else {
        return false;
    };
    *key = key.slice(prefix.len()..);
    true
}

fn child_protobuf_messages_mut(
    message: &mut DynamicMessage,
) -> impl Iterator<Item = &mut DynamicMessage> {
    let values = message.fields_mut().flat_map(|(_, value)| match value {
        Value::List(elements) => elements.as_mut_slice(),
        single => std::slice::from_mut(single),
    });
    values.filter_map(Value::as_message_mut)
}
