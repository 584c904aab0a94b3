//! Converts to and from the JSON notation for values in Open vSwitch's database (RFC 7047 section
//! 5.1).
//!
//! JSON has no sets or references, so the protocol tags them. A port's VLANs are
//! `["set", [10, 20]]`, its options `["map", [["remote_ip", "192.0.2.1"]]]`, and a reference to
//! another row is `["uuid", "…"]`. A set with one element may be written as just that element, and
//! an optional column is a set with at most one.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// Returns the elements of an OVSDB set. A bare atom is a set with one element.
pub fn parse_set(value: &Value) -> Vec<&Value> {
    match value.as_array().map(Vec::as_slice) {
        Some([Value::String(tag), Value::Array(items)]) if tag == "set" => items.iter().collect(),
        _ => vec![value],
    }
}

/// Returns the value of an optional column, or `None` if the column is unset, which the database
/// writes as an empty set.
pub fn parse_optional(value: &Value) -> Option<&Value> {
    parse_set(value).into_iter().next()
}

/// Parses an OVSDB map of strings. Returns an empty map if `value` is not a map.
pub fn parse_string_map(value: &Value) -> BTreeMap<String, String> {
    let pairs = match value.as_array().map(Vec::as_slice) {
        Some([Value::String(tag), Value::Array(pairs)]) if tag == "map" => pairs.as_slice(),
        _ => &[],
    };

    let to_string = |value: &Value| value.as_str().map(str::to_owned);
    pairs
        .iter()
        .filter_map(|pair| Some((to_string(pair.get(0)?)?, to_string(pair.get(1)?)?)))
        .collect()
}

pub fn parse_uuid(value: &Value) -> Option<String> {
    match value.as_array().map(Vec::as_slice) {
        Some([Value::String(tag), Value::String(uuid)]) if tag == "uuid" => Some(uuid.clone()),
        _ => None,
    }
}

pub fn encode_uuid(uuid: &str) -> Value {
    json!(["uuid", uuid])
}

/// Encodes a reference to a row that the same transaction inserts under this `uuid-name`.
pub fn encode_named_uuid(name: &str) -> Value {
    json!(["named-uuid", name])
}

pub fn encode_map<'a>(pairs: impl IntoIterator<Item = (&'a String, &'a String)>) -> Value {
    let pairs: Vec<_> = pairs.into_iter().map(|(key, value)| json!([key, value])).collect();
    json!(["map", pairs])
}

pub fn encode_set(items: impl IntoIterator<Item = Value>) -> Value {
    json!(["set", items.into_iter().collect::<Vec<_>>()])
}

#[cfg(test)]
mod tests {
    use super::{encode_map, encode_set, parse_optional, parse_set, parse_string_map, parse_uuid};
    use serde_json::json;

    #[test]
    fn sets_maps_and_references_are_read() {
        assert_eq!(parse_set(&json!(["set", [1, 2]])), [&json!(1), &json!(2)]);
        assert_eq!(parse_set(&json!(7)), [&json!(7)]);
        assert_eq!(parse_optional(&json!(["set", []])), None);
        assert_eq!(parse_optional(&json!(-1)), Some(&json!(-1)));
        assert_eq!(parse_uuid(&json!(["uuid", "ab"])).as_deref(), Some("ab"));
        assert_eq!(parse_uuid(&json!("ab")), None);

        let pairs = parse_string_map(&json!(["map", [["a", "b"], ["c", 1], "x"]]));
        assert_eq!(pairs.get("a").map(String::as_str), Some("b"));
        assert_eq!(pairs.len(), 1);
        assert_eq!(parse_string_map(&encode_map(&pairs)), pairs);
        assert!(parse_string_map(&json!("x")).is_empty());
        assert_eq!(encode_set([json!(1)]), json!(["set", [1]]));
    }
}
