//! Encodes and decodes protobuf messages whose type is known only at run time, for gRPC and as
//! JSON. The gateway needs that because it handles all of etcd's methods with the same code.

use prost::Message as _;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// A gRPC codec for messages whose type is known only at run time. Only decoding needs a type
/// descriptor, because a message to encode carries its descriptor.
#[derive(Clone)]
pub struct DynamicCodec {
    pub decode_type: MessageDescriptor,
}

impl Codec for DynamicCodec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = DynamicEncoder;
    type Decoder = Self;

    fn encoder(&mut self) -> DynamicEncoder {
        DynamicEncoder
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

pub struct DynamicEncoder;

impl Encoder for DynamicEncoder {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, item: DynamicMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.encode(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        DynamicMessage::decode(self.decode_type.clone(), buffer)
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

/// Formats a message as etcd's gateway does: with the `.proto` field names, 64-bit integers as
/// strings, and default values omitted.
pub fn message_to_json(message: &DynamicMessage) -> Result<String, Status> {
    let mut json = serde_json::Serializer::new(Vec::new());
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .skip_default_fields(true)
        .stringify_64_bit_integers(true);

    message
        .serialize_with_options(&mut json, &options)
        .map_err(|error| Status::internal(error.to_string()))?;
    String::from_utf8(json.into_inner()).map_err(|error| Status::internal(error.to_string()))
}
