//! JSON objects whose fields stay in the order they were put in, as etcdctl's do.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Serialize, Serializer};

use netpipe_store::proto::etcdserverpb::{Member, ResponseHeader};
use netpipe_store::proto::mvccpb::KeyValue;

#[derive(Debug, Clone)]
pub enum OrderedJson {
    Null,
    Bool(bool),
    Int(i64),
    /// A number that may be larger than any [`OrderedJson::Int`].
    Uint(u64),
    Text(String),
    List(Vec<OrderedJson>),
    Object(Vec<(&'static str, OrderedJson)>),
}

/// An object with these fields: `object! { "name": value, … }`.
macro_rules! json_object {
    ($($name:literal: $value:expr),* $(,)?) => {
        $crate::client::json::OrderedJson::Object(vec![$(($name, $value.into())),*])
    };
}
pub(super) use json_object;

impl OrderedJson {
    fn is_non_default(&self) -> bool {
        match self {
            Self::Null | Self::Bool(false) | Self::Int(0) | Self::Uint(0) => false,
            Self::Text(text) => !text.is_empty(),
            Self::List(list) => !list.is_empty(),
            _ => true,
        }
    }

    /// An array of what the items are.
    pub fn from_items<T: Into<Self>>(items: impl IntoIterator<Item = T>) -> Self {
        Self::List(items.into_iter().map(Into::into).collect())
    }

    /// Bytes as text under `name`, or as base64 under `coded` if they are not UTF-8.
    pub fn text_or_base64_field(name: &'static str, coded: &'static str, bytes: &[u8]) -> Self {
        Self::Object(vec![match std::str::from_utf8(bytes) {
            Ok(text) => (name, text.into()),
            Err(_) => (coded, encode_base64(bytes).into()),
        }])
    }

    /// An object with the fields of another one behind its own.
    #[must_use]
    pub fn with_fields(mut self, more: Self) -> Self {
        if let (Self::Object(fields), Self::Object(more)) = (&mut self, more) {
            fields.extend(more);
        }
        self
    }

    /// An object without the fields that are false, zero, empty or null: what protobuf leaves out,
    /// etcd's JSON leaves out too.
    #[must_use]
    pub fn without_default_fields(mut self) -> Self {
        if let Self::Object(fields) = &mut self {
            fields.retain(|(_, value)| value.is_non_default());
        }
        self
    }
}

macro_rules! impl_json_from {
    ($($kind:ident: $source:ty),* $(,)?) => {$(
        impl From<$source> for OrderedJson {
            fn from(value: $source) -> Self {
                Self::$kind(value.into())
            }
        }
    )*};
}

impl_json_from!(Bool: bool, Int: i64, Uint: u64, Uint: u32, Text: String, Text: &str, Text: &String);

impl<T: Into<Self>> From<Option<T>> for OrderedJson {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl Serialize for OrderedJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => serializer.serialize_unit(),
            Self::Bool(value) => value.serialize(serializer),
            Self::Int(value) => value.serialize(serializer),
            Self::Uint(value) => value.serialize(serializer),
            Self::Text(value) => value.serialize(serializer),
            Self::List(value) => value.serialize(serializer),
            Self::Object(fields) => {
                serializer.collect_map(fields.iter().map(|(name, value)| (name, value)))
            }
        }
    }
}

pub fn encode_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

pub fn header_revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// The fields of a header, as etcdctl writes them.
pub fn header_to_json(header: Option<ResponseHeader>) -> OrderedJson {
    let header = header.unwrap_or_default();
    json_object! {
        "cluster_id": header.cluster_id, "member_id": header.member_id,
        "revision": header.revision, "raft_term": header.raft_term,
    }
    .without_default_fields()
}

/// An answer that begins with its header, as etcdctl writes it.
pub fn json_with_header(header: Option<ResponseHeader>, fields: OrderedJson) -> OrderedJson {
    let header = header.map(|_| header_to_json(header));
    json_object! { "header": header }
        .with_fields(fields)
        .without_default_fields()
}

/// An answer about members that begins with its header, as etcdctl writes it: with `hex`, its ids
/// are text in hexadecimal.
pub fn json_with_header_maybe_hex(
    hex: bool,
    header: Option<ResponseHeader>,
    fields: OrderedJson,
) -> OrderedJson {
    let Some(of) = header.filter(|_| hex) else {
        return json_with_header(header, fields);
    };
    let ids = json_object! { "cluster_id": id_to_hex_json(of.cluster_id), "member_id": id_to_hex_json(of.member_id) };
    let rest = json_object! { "revision": of.revision, "raft_term": of.raft_term }
        .without_default_fields();
    json_object! { "header": ids.with_fields(rest) }
        .with_fields(fields)
        .without_default_fields()
}

/// A key as etcdctl writes it.
pub fn kv_to_etcdctl_json(kv: &KeyValue) -> OrderedJson {
    json_object! {
        "key": encode_base64(&kv.key), "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision, "version": kv.version,
        "value": encode_base64(&kv.value), "lease": kv.lease,
    }
    .without_default_fields()
}

/// A key as netpipe writes it.
pub fn kv_to_netpipe_json(kv: &KeyValue) -> OrderedJson {
    let key = OrderedJson::text_or_base64_field("key", "key_base64", &kv.key);
    key.with_fields(OrderedJson::text_or_base64_field(
        "value",
        "value_base64",
        &kv.value,
    ))
    .with_fields(json_object! {
        "create_revision": kv.create_revision, "mod_revision": kv.mod_revision,
        "version": kv.version, "lease": lease_id_to_hex_or_null_json(kv.lease),
    })
}

/// A lease's id as netpipe writes it: in hexadecimal, for 64 bits are too many for the numbers
/// of most JSON readers; null for none.
pub fn lease_id_to_hex_or_null_json(id: i64) -> OrderedJson {
    (id != 0).then(|| format!("{id:016x}")).into()
}

/// A member's or a cluster's id as netpipe writes it.
pub fn id_to_hex_json(id: u64) -> OrderedJson {
    OrderedJson::Text(format!("{id:x}"))
}

/// A member as etcdctl writes it.
pub fn member_to_etcdctl_json(member: &Member, hex: bool) -> OrderedJson {
    json_object! {
        "ID": if hex { id_to_hex_json(member.id) } else { member.id.into() }, "name": &member.name,
        "peerURLs": OrderedJson::from_items(&member.peer_ur_ls), "clientURLs": OrderedJson::from_items(&member.client_ur_ls),
        "isLearner": member.is_learner,
    }
    .without_default_fields()
}

#[cfg(test)]
mod tests {
    use super::OrderedJson;

    #[test]
    fn fields_stay_in_order_and_what_is_not_set_is_left_out() {
        let set = json_object! { "z": 1_i64, "none": 0_i64, "a": OrderedJson::from_items(["x"]) }
            .without_default_fields();
        let bytes = OrderedJson::text_or_base64_field("text", "text_base64", b"\xff");
        let text = serde_json::to_string(
            &set.with_fields(json_object! { "no": false })
                .with_fields(bytes),
        )
        .unwrap();
        assert_eq!(text, r#"{"z":1,"a":["x"],"no":false,"text_base64":"/w=="}"#);
    }
}
