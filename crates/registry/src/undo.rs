//! Takes one change out of a record that others may have changed since. Does no I/O.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use netpipe_base::{Result, ResultExt as _};

/// Returns `stored` without the change from `before` to `written`. A field that somebody else has
/// set since keeps their value, and a list keeps their additions and removals.
pub fn record_with_own_change_reverted<T: Serialize + DeserializeOwned>(
    stored: &T,
    written: &T,
    before: &T,
) -> Result<T> {
    let revert = || {
        let [stored, written, before] = [stored, written, before].map(serde_json::to_value);
        serde_json::from_value(json_value_with_own_change_reverted(&stored?, &written?, &before?))
    };
    revert().or_fail_with(|| "cannot restore a record".into())
}

/// `Null` stands for a field that the record omits.
fn json_value_with_own_change_reverted(stored: &Value, written: &Value, before: &Value) -> Value {
    if stored == written {
        return before.clone();
    }

    if let (Value::Object(stored_fields), Value::Object(_), Value::Object(fields_before)) =
        (stored, written, before)
    {
        let mut fields = Map::new();
        for key in stored_fields.keys().chain(fields_before.keys()) {
            let value =
                json_value_with_own_change_reverted(&stored[key], &written[key], &before[key]);
            if !value.is_null() {
                fields.insert(key.clone(), value);
            }
        }
        return Value::Object(fields);
    }

    match stored {
        Value::Array(items) => {
            json_list_with_own_change_reverted(items, as_list(written), as_list(before)).into()
        }
        _ => stored.clone(),
    }
}

fn as_list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn json_list_with_own_change_reverted(
    stored: &[Value],
    written: &[Value],
    before: &[Value],
) -> Vec<Value> {
    // Whoever has replaced one of the change's items has chosen the list anew.
    let is_replaced = |item: &Value| !before.contains(item) && !stored.contains(item);
    if written.iter().any(is_replaced) {
        return stored.to_vec();
    }

    let restored = before.iter().filter(|item| stored.contains(item) || !written.contains(item));
    let added_by_others =
        stored.iter().filter(|item| !before.contains(item) && !written.contains(item));
    restored.chain(added_by_others).cloned().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::record_with_own_change_reverted;

    #[test]
    fn only_the_own_change_is_reverted() {
        // Before, written, stored, and the result.
        for row in [
            r#"{"a":1} {"b":2} {"b":2} {"a":1}"#,
            r#"{"a":1} {"a":2} {"a":2,"in":"none"} {"a":1,"in":"none"}"#,
            r#"{"a":1,"b":1} {"a":2,"b":2} {"a":3,"b":2} {"a":3,"b":1}"#,
            r#"{"a":1,"b":1} {"a":2,"b":1} {"a":2} {"a":1}"#,
            r#"{"o":{"a":1}} {"o":{"a":2}} {"o":{"a":2,"b":1}} {"o":{"a":1,"b":1}}"#,
            r#"{"l":[1,2]} {"l":[3,2]} {"l":[3,4]} {"l":[1,4]}"#,
            r#"{"l":[1]} {"l":[2]} {"l":[3]} {"l":[3]}"#,
            r#"{} {"l":[1]} {"l":[1,2]} {"l":[2]}"#,
        ] {
            let parse = |text| serde_json::from_str::<Value>(text).unwrap();
            let values = Vec::from_iter(row.split(' ').map(parse));
            let reverted = record_with_own_change_reverted(&values[2], &values[1], &values[0]);
            assert_eq!(reverted.unwrap(), values[3], "{row}");
        }
    }
}
