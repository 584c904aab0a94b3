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

fn split_stream_into_messages(stream: &[u8], size: usize) -> Vec<Option<Value>> {
    let mut splitter = JsonMessageSplitter::default();
    let mut messages = Vec::new();
    for piece in stream.chunks(size) {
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
    netpipe_fuzz::fuzz_bytes(
        500,
        &[SAMPLE_JSON_RPC_STREAM.into(), b"{}\x0c{}".into()],
        &|stream| {
            let is_message = |value: &Value| value.is_object() && json_nesting_depth(value) <= 64;
            let expected: Vec<_> = serde_json::Deserializer::from_slice(stream)
                .into_iter::<Value>()
                .map_while(Result::ok)
                .take_while(is_message)
                .map(Some)
                .collect();

            let messages = split_stream_into_messages(stream, usize::MAX);
            assert!(messages.starts_with(&expected), "{messages:?}");
            assert_eq!(
                split_stream_into_messages(stream, 1 + stream.len() % 7),
                messages
            );
        },
    );
}

/// A port's row parses back to the VLANs that netpipe wrote, whatever else the row contains.
#[test]
fn port_vlans_round_trip_through_any_row() {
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
        assert_eq!(port.interfaces.len() + interfaces.len(), 1);

        if let (Ok(vlan), true) = (vlan.parse::<PortVlanMode>(), row.is_object()) {
            for column in ["tag", "trunks", "vlan_mode"] {
                row[column] = json!(["set", []]);
            }
            vlan::fill_port_row_vlan_columns(Some(&vlan), &mut row);
            let port = read::parse_port_row(&row, &mut interfaces);
            assert!(
                port.matches_vlan_config(Some(&vlan)) && !port.matches_vlan_config(None),
                "{port:?}"
            );
        }
    });
}
