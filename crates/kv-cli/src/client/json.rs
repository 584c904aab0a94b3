//! JSON values whose object fields keep their insertion order, as in etcdctl's output.
//!
//! `--write-out json` imitates etcdctl: keys and values are in base64, and default values are left
//! out. `--json` is netpipe's own format, with text where possible and ids in hexadecimal.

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

/// Builds an object from fields: `json_object! { "name": value, … }`.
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

    pub fn from_items<T: Into<Self>>(items: impl IntoIterator<Item = T>) -> Self {
        Self::List(items.into_iter().map(Into::into).collect())
    }

    /// Builds an object with one field: `bytes` as text under `name`, or as base64 under
    /// `base64_name` if they are not UTF-8.
    pub fn text_or_base64_field(
        name: &'static str,
        base64_name: &'static str,
        bytes: &[u8],
    ) -> Self {
        Self::Object(vec![match std::str::from_utf8(bytes) {
            Ok(text) => (name, text.into()),
            Err(_) => (base64_name, encode_base64(bytes).into()),
        }])
    }

    #[must_use]
    pub fn with_fields(mut self, other: Self) -> Self {
        if let (Self::Object(fields), Self::Object(other)) = (&mut self, other) {
            fields.extend(other);
        }
        self
    }

    /// Removes the object's own fields that are false, zero, null, or an empty text or list. etcd's
    /// JSON omits these defaults, as protobuf does.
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

pub fn header_to_json(header: Option<ResponseHeader>) -> OrderedJson {
    let header = header.unwrap_or_default();
    json_object! {
        "cluster_id": header.cluster_id, "member_id": header.member_id,
        "revision": header.revision, "raft_term": header.raft_term,
    }
    .without_default_fields()
}

pub fn json_with_header(header: Option<ResponseHeader>, fields: OrderedJson) -> OrderedJson {
    let header = header.map(|_| header_to_json(header));
    json_object! { "header": header }.with_fields(fields).without_default_fields()
}

/// Builds a response object that starts with its header, for responses about members. With `hex`,
/// the header's ids are hexadecimal strings.
pub fn json_with_header_maybe_hex(
    hex: bool,
    header: Option<ResponseHeader>,
    fields: OrderedJson,
) -> OrderedJson {
    let hex_header = match header {
        Some(header) if hex => header,
        _ => return json_with_header(header, fields),
    };

    let ids = json_object! {
        "cluster_id": id_to_hex_json(hex_header.cluster_id),
        "member_id": id_to_hex_json(hex_header.member_id),
    };
    let rest = json_object! { "revision": hex_header.revision, "raft_term": hex_header.raft_term }
        .without_default_fields();
    json_object! { "header": ids.with_fields(rest) }.with_fields(fields).without_default_fields()
}

pub fn kv_to_etcdctl_json(kv: &KeyValue) -> OrderedJson {
    json_object! {
        "key": encode_base64(&kv.key), "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision, "version": kv.version,
        "value": encode_base64(&kv.value), "lease": kv.lease,
    }
    .without_default_fields()
}

pub fn kv_to_netpipe_json(kv: &KeyValue) -> OrderedJson {
    let key = OrderedJson::text_or_base64_field("key", "key_base64", &kv.key);
    let value = OrderedJson::text_or_base64_field("value", "value_base64", &kv.value);
    key.with_fields(value).with_fields(json_object! {
        "create_revision": kv.create_revision, "mod_revision": kv.mod_revision,
        "version": kv.version, "lease": lease_id_to_hex_or_null_json(kv.lease),
    })
}

/// Converts a lease id to a hexadecimal string, or to null for no lease. A string is used because
/// many JSON parsers cannot represent 64-bit integers exactly.
pub fn lease_id_to_hex_or_null_json(id: i64) -> OrderedJson {
    (id != 0).then(|| format!("{id:016x}")).into()
}

pub fn id_to_hex_json(id: u64) -> OrderedJson {
    OrderedJson::Text(format!("{id:x}"))
}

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
            &set.with_fields(json_object! { "no": false }).with_fields(bytes),
        )
        .unwrap();
        assert_eq!(text, r#"{"z":1,"a":["x"],"no":false,"text_base64":"/w=="}"#);
    }
}
