//! JSON objects whose fields stay in the order they were put in, as etcdctl's do.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Serialize, Serializer};

use netpipe_store::proto::etcdserverpb::{Member, ResponseHeader};
use netpipe_store::proto::mvccpb::KeyValue;

#[derive(Debug, Clone)]
pub enum Json {
    Null,
    Bool(bool),
    Int(i64),
    /// A number that may be larger than any [`Json::Int`].
    Uint(u64),
    Text(String),
    List(Vec<Json>),
    Object(Vec<(&'static str, Json)>),
}

/// An object with these fields: `object! { "name": value, … }`.
macro_rules! object {
    ($($name:literal: $value:expr),* $(,)?) => {
        $crate::client::json::Json::Object(vec![$(($name, $value.into())),*])
    };
}
pub(super) use object;

impl Json {
    fn is_set(&self) -> bool {
        match self {
            Self::Null | Self::Bool(false) | Self::Int(0) | Self::Uint(0) => false,
            Self::Text(text) => !text.is_empty(),
            Self::List(list) => !list.is_empty(),
            _ => true,
        }
    }

    /// An array of what the items are.
    pub fn list<T: Into<Self>>(items: impl IntoIterator<Item = T>) -> Self {
        Self::List(items.into_iter().map(Into::into).collect())
    }

    /// Bytes as text under `name`, or as base64 under `coded` if they are not UTF-8.
    pub fn bytes(name: &'static str, coded: &'static str, bytes: &[u8]) -> Self {
        Self::Object(vec![match std::str::from_utf8(bytes) {
            Ok(text) => (name, text.into()),
            Err(_) => (coded, base64(bytes).into()),
        }])
    }

    /// An object with the fields of another one behind its own.
    #[must_use]
    pub fn and(mut self, more: Self) -> Self {
        if let (Self::Object(fields), Self::Object(more)) = (&mut self, more) {
            fields.extend(more);
        }
        self
    }

    /// An object without the fields that are false, zero, empty or null: what protobuf leaves out,
    /// etcd's JSON leaves out too.
    #[must_use]
    pub fn set(mut self) -> Self {
        if let Self::Object(fields) = &mut self {
            fields.retain(|(_, value)| value.is_set());
        }
        self
    }
}

macro_rules! from {
    ($($kind:ident: $source:ty),* $(,)?) => {$(
        impl From<$source> for Json {
            fn from(value: $source) -> Self {
                Self::$kind(value.into())
            }
        }
    )*};
}

from!(Bool: bool, Int: i64, Uint: u64, Uint: u32, Text: String, Text: &str, Text: &String);

impl<T: Into<Self>> From<Option<T>> for Json {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl Serialize for Json {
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

pub fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

pub fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// The fields of a header, as etcdctl writes them.
pub fn header_fields(header: Option<ResponseHeader>) -> Json {
    let header = header.unwrap_or_default();
    object! {
        "cluster_id": header.cluster_id, "member_id": header.member_id,
        "revision": header.revision, "raft_term": header.raft_term,
    }
    .set()
}

/// An answer that begins with its header, as etcdctl writes it.
pub fn headed(header: Option<ResponseHeader>, fields: Json) -> Json {
    let header = header.map(|_| header_fields(header));
    object! { "header": header }.and(fields).set()
}

/// An answer about members that begins with its header, as etcdctl writes it: with `hex`, its ids
/// are text in hexadecimal.
pub fn headed_in(hex: bool, header: Option<ResponseHeader>, fields: Json) -> Json {
    let Some(of) = header.filter(|_| hex) else {
        return headed(header, fields);
    };
    let ids = object! { "cluster_id": id(of.cluster_id), "member_id": id(of.member_id) };
    let rest = object! { "revision": of.revision, "raft_term": of.raft_term }.set();
    object! { "header": ids.and(rest) }.and(fields).set()
}

/// A key as etcdctl writes it.
pub fn etcd_key_value(kv: &KeyValue) -> Json {
    object! {
        "key": base64(&kv.key), "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision, "version": kv.version,
        "value": base64(&kv.value), "lease": kv.lease,
    }
    .set()
}

/// A key as netpipe writes it.
pub fn key_value(kv: &KeyValue) -> Json {
    let key = Json::bytes("key", "key_base64", &kv.key);
    key.and(Json::bytes("value", "value_base64", &kv.value))
        .and(object! {
            "create_revision": kv.create_revision, "mod_revision": kv.mod_revision,
            "version": kv.version, "lease": lease(kv.lease),
        })
}

/// A lease's id as netpipe writes it: in hexadecimal, for 64 bits are too many for the numbers
/// of most JSON readers; null for none.
pub fn lease(id: i64) -> Json {
    (id != 0).then(|| format!("{id:016x}")).into()
}

/// A member's or a cluster's id as netpipe writes it.
pub fn id(id: u64) -> Json {
    Json::Text(format!("{id:x}"))
}

/// A member as etcdctl writes it.
pub fn etcd_member(member: &Member, hex: bool) -> Json {
    object! {
        "ID": if hex { id(member.id) } else { member.id.into() }, "name": &member.name,
        "peerURLs": Json::list(&member.peer_ur_ls), "clientURLs": Json::list(&member.client_ur_ls),
        "isLearner": member.is_learner,
    }
    .set()
}

#[cfg(test)]
mod tests {
    use super::Json;

    #[test]
    fn fields_stay_in_order_and_what_is_not_set_is_left_out() {
        let set = object! { "z": 1_i64, "none": 0_i64, "a": Json::list(["x"]) }.set();
        let bytes = Json::bytes("text", "text_base64", b"\xff");
        let text = serde_json::to_string(&set.and(object! { "no": false }).and(bytes)).unwrap();
        assert_eq!(text, r#"{"z":1,"a":["x"],"no":false,"text_base64":"/w=="}"#);
    }
}
