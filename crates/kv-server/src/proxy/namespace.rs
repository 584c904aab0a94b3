//! A proxy whose clients see only the keys behind a prefix (`--namespace`).
//!
//! etcd's messages name their keys alike, so one walk over a message's fields serves all calls.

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

/// The calls that name keys. Permissions of roles are not among them, as with etcd's proxy.
const NAMESPACED_METHOD_PREFIXES: [&str; 5] = [
    "/etcdserverpb.KV/",
    "/etcdserverpb.Watch/",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/v3lockpb.Lock/",
    "/v3electionpb.Election/",
];

pub fn is_namespaced_method(path: &str) -> bool {
    NAMESPACED_METHOD_PREFIXES
        .iter()
        .any(|start| path.starts_with(start))
}

/// One call, on its way to a service that has all keys.
#[derive(Clone)]
pub struct NamespacedCall<S> {
    pub namespace: KeyNamespace,
    pub whole: S,
    pub method: MethodDescriptor,
    pub path: PathAndQuery,
}

type ResponseStream = Response<BoxStream<'static, Result<DynamicMessage, Status>>>;

impl<S: InProcessGrpcService + 'static> NamespacedCall<S> {
    /// On the wire, a call with one message is a stream of one.
    pub async fn handle_request(
        self,
        request: http::Request<Body>,
        most: usize,
    ) -> RouterHttpResponse {
        let reads = self.method.input();
        let mut grpc = server::Grpc::new(DynamicCodec { reads }).max_decoding_message_size(most);
        grpc.streaming(self, request).await
    }

    async fn rewrite_keys_and_forward(
        self,
        request: Request<Streaming<DynamicMessage>>,
    ) -> Result<ResponseStream, Status> {
        let (head, extensions, mut asked) = request.into_parts();
        let namespace = self.namespace.clone();
        let entered =
            move |mut message| prefix_request_keys(&namespace, &mut message).map(|()| message);
        // A request that cannot be read ends the call with that error.
        let (refuse, refused) = mpsc::channel(1);
        let asked = if self.method.is_client_streaming() {
            let tell = move |status| drop(refuse.try_send(status));
            let next = move |next: Result<_, _>| next.and_then(&entered).map_err(&tell).ok();
            tokio_stream::StreamExt::map_while(asked, next).boxed()
        } else {
            let only = asked.message().await?.map(entered).transpose()?;
            futures_util::stream::iter(only).boxed()
        };
        let request = Request::from_parts(head, extensions, asked);
        let mut grpc = client::Grpc::new(self.whole).max_decoding_message_size(usize::MAX);
        let reads = self.method.output();
        let answers = grpc.streaming(request, self.path, DynamicCodec { reads });
        let answers = answers.await?.into_inner().map_ok(move |mut answer| {
            strip_key_prefix(self.namespace.prefix(), &mut answer);
            answer
        });
        let refused = ReceiverStream::new(refused).map(Err);
        Ok(Response::new(
            futures_util::stream::select(answers, refused).boxed(),
        ))
    }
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

/// Puts the prefix before all keys of a request, and before the names of locks and elections.
fn prefix_request_keys(
    namespace: &KeyNamespace,
    message: &mut DynamicMessage,
) -> Result<(), Status> {
    let bytes = |name| Some(message.get_field_by_name(name)?.as_bytes()?.to_vec());
    let name = bytes("name");
    let key = bytes("key");
    let end = bytes("range_end");
    let is_watch = message.descriptor().name() == "WatchCreateRequest";
    let mut set = |name, to: Vec<u8>| message.set_field_by_name(name, Value::Bytes(to.into()));
    if let Some(name) = name {
        set("name", namespace.prefixed_key(&name));
    }
    if let Some(mut key) = key {
        if is_watch && key.is_empty() {
            // A watch without a key begins at the lowest one.
            key.push(0);
        }
        let mut end = end.unwrap_or_default();
        let entered = namespace.add_prefix_to_range(&mut key, &mut end);
        entered.map_err(EtcdError::from)?;
        set("key", key);
        if !end.is_empty() {
            set("range_end", end);
        }
    }
    child_protobuf_messages_mut(message).try_for_each(|part| prefix_request_keys(namespace, part))
}

/// Takes the prefix off all keys of an answer. A lease may have other keys too, which are left out.
fn strip_key_prefix(prefix: &[u8], message: &mut DynamicMessage) {
    let strip = |value: &mut Value| {
        let key = value.as_bytes_mut().filter(|key| key.starts_with(prefix));
        key.map(|key| *key = key.slice(prefix.len()..)).is_some()
    };
    for (field, value) in message.fields_mut() {
        match (field.name(), value) {
            ("keys", Value::List(keys)) => keys.retain_mut(strip),
            ("key" | "name", value) => drop(strip(value)),
            _ => {}
        }
    }
    child_protobuf_messages_mut(message).for_each(|part| strip_key_prefix(prefix, part));
}

/// The messages within a message.
fn child_protobuf_messages_mut(
    message: &mut DynamicMessage,
) -> impl Iterator<Item = &mut DynamicMessage> {
    let values = message.fields_mut().flat_map(|(_, value)| match value {
        Value::List(all) => all.as_mut_slice(),
        one => std::slice::from_mut(one),
    });
    values.filter_map(Value::as_message_mut)
}
