//! Property tests for parsing anything that an OVSDB server can send.

use serde_json::{Value, json};

use super::transport::JsonMessageSplitter;
use super::{read, vlan};
use netpipe_spec::PortVlanMode;

const SAMPLE_JSON_RPC_STREAM: &str = r#"{"id":1,"result":[{"rows":[]}],"error":null}
 {"method":"echo","params":["}\"]\\"],"id":"echo"}{"a":{"b":[1,2.5,{}]}}"#;

const SAMPLE_PORT_ROW: &str = r#"{"_uuid":["uuid","1"],"name":"p","tag":["set",[10]],"trunks":["set",[1,4094]],
"vlan_mode":"trunk","external_ids":["map",[["netpipe-mark","x"]]],"interfaces":["uuid","1"],
"type":"gre","options":["map",[["remote_ip","192.0.2.1"]]],"error":["set",[]],"ofport":-1}"#;

fn json_nesting_depth(value: &Value) -> usize {
    match value {
        Value::Array(children) => 1 + children.iter().map(json_nesting_depth).max().unwrap_or(0),
        Value::Object(children) => 1 + children.values().map(json_nesting_depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Feeds `stream` to a splitter in chunks of `chunk_bytes`, until its first error. A message that is
/// not valid JSON becomes `None`.
fn split_stream_into_messages(stream: &[u8], chunk_bytes: usize) -> Vec<Option<Value>> {
    let mut splitter = JsonMessageSplitter::default();
    let mut messages = Vec::new();
    for piece in stream.chunks(chunk_bytes) {
        splitter.push(piece);
        loop {
            match splitter.take_next_message() {
                Ok(Some(message)) => messages.push(serde_json::from_slice(&message).ok()),
                Ok(None) => break,
                Err(_) => return messages,
            }
        }
    }
    messages
}

/// The splitter finds the same messages as serde_json, however the stream is divided into chunks.
#[test]
fn splitter_agrees_with_serde_for_any_chunking() {
    const MAX_NESTING_DEPTH: usize = 64;

    // A form feed is whitespace in ASCII, but not in JSON.
    let samples = [SAMPLE_JSON_RPC_STREAM.into(), b"{}\x0c{}".into()];
    netpipe_fuzz::fuzz_bytes(500, &samples, &|stream| {
        let is_message =
            |value: &Value| value.is_object() && json_nesting_depth(value) <= MAX_NESTING_DEPTH;
        let expected: Vec<_> = serde_json::Deserializer::from_slice(stream)
            .into_iter::<Value>()
            .map_while(Result::ok)
            .take_while(is_message)
            .map(Some)
            .collect();

        // The splitter does not validate, so it may go on after serde_json has given up.
        let messages = split_stream_into_messages(stream, usize::MAX);
        assert!(messages.starts_with(&expected), "{messages:?}");

        let small_chunk_bytes = 1 + stream.len() % 7;
        assert_eq!(split_stream_into_messages(stream, small_chunk_bytes), messages);
    });
}

/// A port's row parses back to the VLANs that netpipe wrote, whatever else the row contains.
#[test]
fn port_vlans_round_trip_through_any_row() {
    // The fuzzer mutates one text, so a sample joins the VLAN mode and the row with `|`.
    let samples = ["10", "trunk:1,20-29", "trunk:10,native=5"]
        .map(|vlan| format!("{vlan}|{SAMPLE_PORT_ROW}"));
    netpipe_fuzz::fuzz_text(500, &samples.each_ref().map(String::as_str), &|text| {
        let (vlan, row) = text.split_once('|').unwrap_or(("", text));
        let Ok(mut row) = serde_json::from_str::<Value>(row) else {
            return;
        };

        let interface = read::parse_interface_row(&row);
        let mut interfaces = [(interface.uuid.clone(), interface)].into();
        let port = read::parse_port_row(&row, &mut interfaces);
        // The interface has either moved into the port or stayed in the map, but not both.
        assert_eq!(port.interfaces.len() + interfaces.len(), 1);

        if row.is_object()
            && let Ok(vlan) = vlan.parse::<PortVlanMode>()
        {
            for column in ["tag", "trunks", "vlan_mode"] {
                row[column] = json!(["set", []]);
            }
            vlan::fill_port_row_vlan_columns(&vlan::OvsPortVlans::Only(vlan.clone()), &mut row);
            let port = read::parse_port_row(&row, &mut interfaces);
            assert!(port.matches_vlan_config(Some(&vlan)), "{port:?}");
        }
    });
}
