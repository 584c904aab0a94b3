//! A gRPC client for any method, with messages that are written as JSON.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use netpipe_store::proto::FILE_DESCRIPTOR_SET;
use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor,
    SerializeOptions,
};
use serde_json::{Value, json};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// A stream that is silent for this long counts as finished.
const SILENCE: Duration = Duration::from_millis(500);

struct Wire(MessageDescriptor);

struct ToWire;

impl Codec for Wire {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = ToWire;
    type Decoder = Self;

    fn encoder(&mut self) -> ToWire {
        ToWire
    }

    fn decoder(&mut self) -> Self {
        Self(self.0.clone())
    }
}

impl Encoder for ToWire {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, item: DynamicMessage, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.encode(to).unwrap();
        Ok(())
    }
}

impl Decoder for Wire {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        Ok(Some(DynamicMessage::decode(self.0.clone(), from).unwrap()))
    }
}

#[derive(Clone)]
pub struct GrpcClient {
    channel: Channel,
    pool: DescriptorPool,
}

impl GrpcClient {
    pub async fn connect(address: &str) -> Self {
        let url = format!("http://{address}");
        let channel = Channel::from_shared(url).unwrap().connect().await.unwrap();
        let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap();
        Self { channel, pool }
    }

    fn method(&self, call: &str) -> MethodDescriptor {
        let (service, name) = call.split_once('/').unwrap();
        let service = self.pool.get_service_by_name(service).unwrap();
        let found = service.methods().find(|method| method.name() == name);
        found.unwrap_or_else(|| panic!("no {call}"))
    }

    /// Sends `messages`, and returns the responses until the stream is silent: messages as JSON,
    /// and last any error. `None` if the JSON is not a valid message.
    pub async fn call(&self, call: &str, messages: &[Value]) -> Option<Vec<Value>> {
        let method = self.method(call);
        let mut asked = Vec::new();
        for message in messages {
            let options = DeserializeOptions::new().deny_unknown_fields(false);
            let text = encode_byte_fields(message).to_string();
            let mut json = serde_json::Deserializer::from_str(&text);
            let kind = method.input();
            let read = DynamicMessage::deserialize_with_options(kind, &mut json, &options);
            asked.push(read.ok()?);
        }
        let mut client = Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        client.ready().await.unwrap();
        let path = PathAndQuery::try_from(format!("/{call}")).unwrap();
        // Keep the request stream open until all responses have arrived.
        let (end, ended) = tokio::sync::oneshot::channel::<()>();
        let silent = method.is_client_streaming();
        let first = tokio_stream::iter(asked);
        let rest = futures_util::stream::once(async move {
            if silent {
                let _ = ended.await;
            }
        });
        let rest = futures_util::StreamExt::filter_map(rest, |()| async { None });
        let messages = futures_util::StreamExt::chain(first, rest);
        let answers = client.streaming(Request::new(messages), path, Wire(method.output()));
        let mut found = Vec::new();
        match answers.await {
            Err(status) => found.push(error(&status)),
            Ok(answers) => {
                let mut answers = answers.into_inner();
                while let Ok(next) = tokio::time::timeout(SILENCE, answers.message()).await {
                    match next {
                        Ok(None) => break,
                        Ok(Some(message)) => found.push(normalize_response(to_json(&message))),
                        Err(status) => {
                            found.push(error(&status));
                            break;
                        }
                    }
                }
            }
        }
        drop(end);
        Some(found)
    }
}

pub struct GrpcStream {
    messages: tokio::sync::mpsc::Sender<DynamicMessage>,
    answers: tokio::sync::mpsc::Receiver<Value>,
    kind: MessageDescriptor,
}

impl GrpcClient {
    pub async fn open_stream(&self, call: &str) -> GrpcStream {
        let method = self.method(call);
        let (messages, sent) = tokio::sync::mpsc::channel(16);
        let mut client = Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        client.ready().await.unwrap();
        let path = PathAndQuery::try_from(format!("/{call}")).unwrap();
        let sent = Request::new(tokio_stream::wrappers::ReceiverStream::new(sent));
        let (found, answers) = tokio::sync::mpsc::channel(64);
        let wire = Wire(method.output());
        // etcd sends nothing, not even headers, before its first response.
        tokio::spawn(async move {
            let mut streaming = match client.streaming(sent, path, wire).await {
                Ok(streaming) => streaming.into_inner(),
                Err(status) => return drop(found.send(error(&status)).await),
            };
            loop {
                let next = match streaming.message().await {
                    Ok(Some(message)) => normalize_response(to_json(&message)),
                    Ok(None) => return,
                    Err(status) => return drop(found.send(error(&status)).await),
                };
                if found.send(next).await.is_err() {
                    return;
                }
            }
        });
        GrpcStream { messages, answers, kind: method.input() }
    }
}

impl GrpcStream {
    pub async fn send(&self, message: &Value) {
        let text = encode_byte_fields(message).to_string();
        let mut json = serde_json::Deserializer::from_str(&text);
        let message = DynamicMessage::deserialize(self.kind.clone(), &mut json).unwrap();
        self.messages.send(message).await.unwrap();
    }

    /// The next response or error as JSON, or `None` after the timeout.
    pub async fn recv_timeout(&mut self, within: Duration) -> Option<Value> {
        tokio::time::timeout(within, self.answers.recv()).await.ok()?
    }
}

fn error(status: &Status) -> Value {
    json!({"code": status.code() as i32, "message": status.message()})
}

fn to_json(message: &DynamicMessage) -> Value {
    let options =
        SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(true);
    message.serialize_with_options(serde_json::value::Serializer, &options).unwrap()
}

/// Encodes each string that starts with `b:` as bytes.
pub fn encode_byte_fields(message: &Value) -> Value {
    match message {
        Value::String(text) => match text.strip_prefix("b:") {
            Some(bytes) => STANDARD.encode(bytes).into(),
            None => message.clone(),
        },
        Value::Array(values) => values.iter().map(encode_byte_fields).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| (name.clone(), encode_byte_fields(value)))
            .collect::<serde_json::Map<_, _>>()
            .into(),
        _ => message.clone(),
    }
}

/// Fields that differ between equal servers: IDs, hashes, sizes and log positions.
const OWN: [&str; 11] = [
    "cluster_id",
    "member_id",
    "raft_term",
    "raftTerm",
    "raftIndex",
    "raftAppliedIndex",
    "hash",
    "dbSize",
    "dbSizeInUse",
    "clientURLs",
    "storageVersion",
];

/// Removes the server-specific fields, and ignores the order of a lease's keys.
pub fn normalize_response(message: Value) -> Value {
    match message {
        Value::Array(values) => values.into_iter().map(normalize_response).collect(),
        Value::Object(fields) => {
            let version = fields.contains_key("raftTerm");
            let kept = fields.into_iter().filter(|(name, value)| {
                let own = OWN.contains(&name.as_str());
                let status = name == "leader" && value.is_string() || name == "version" && version;
                !own && !status
            });
            let kept = kept.map(|(name, value)| {
                let mut value = normalize_response(value);
                if let (true, Value::Array(keys)) = (name == "keys", &mut value) {
                    keys.sort_by_key(ToString::to_string);
                }
                (name, value)
            });
            kept.collect::<serde_json::Map<_, _>>().into()
        }
        other => other,
    }
}
