//! The schema and the reader agree, in the judgement of a real validator.

use std::cell::RefCell;
use std::io::Write as _;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::topology::properties::{FULL_SAMPLE_FILE, OptionValues};
use crate::topology::yaml_tree::{self, YamlNode, YamlValue};
use crate::topology::{FileProblems, Topology, render_schema};

const VALIDATOR: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/support/validate_yaml.py");

/// Each definition of a mapping, and the pointer to such a mapping in `smallest_file`.
const PLACES: [(&str, &str); 8] = [
    ("", ""),
    ("/definitions/network", "/networks/lan"),
    ("/definitions/bridge", "/bridges/br0"),
    ("/definitions/port", "/bridges/br0/port/0"),
    ("/definitions/tunnel", "/tunnels/vx"),
    ("/definitions/port-vlans", "/vlans/eth0"),
    ("/definitions/attachment", "/attachments/web/0"),
    ("/definitions/shape", "/attachments/web/0/shape"),
];

fn smallest_file() -> Value {
    json!({
        "version": 1,
        "networks": { "lan": { "subnet": "10.1.0.0/24" } },
        "bridges": { "br0": { "port": [{ "name": "eth0" }] } },
        "tunnels": { "vx": { "kind": "vxlan", "vni": 7, "remote": "192.0.2.2" } },
        "vlans": { "eth0": { "bridge": "br0" } },
        "attachments": { "web": [{ "link": "br0", "address": "none", "shape": { "delay": "5ms" } }] },
    })
}

fn schema() -> Value {
    serde_json::from_str(&render_schema()).unwrap()
}

/// Returns each key of the schema, with the pointer to its place in `smallest_file` and its schema.
fn list_keys() -> Vec<(&'static str, String, Value)> {
    let (schema, mut keys) = (schema(), Vec::new());
    for (definition, place) in PLACES {
        let properties = schema.pointer(definition).unwrap()["properties"].as_object().unwrap();
        keys.extend(properties.iter().map(|(key, value)| (place, key.clone(), value.clone())));
    }
    keys
}

/// Returns `smallest_file` with `key` set to `value`, or without `key`.
fn edit_file(place: &str, key: &str, value: Option<Value>) -> String {
    let mut file = smallest_file();
    let mapping = file.pointer_mut(place).unwrap().as_object_mut().unwrap();
    match value {
        Some(value) => {
            let singular = |key: &str| key.trim_end_matches(['e', 's']).to_owned();
            mapping.retain(|other_key, _| singular(other_key) != singular(key));
            mapping.insert(key.to_owned(), value)
        }
        None => mapping.remove(key),
    };
    file.to_string()
}

/// Returns the validator's errors for each file.
fn validate(files: &[String]) -> Vec<Vec<String>> {
    let mut validator =
        Command::new(VALIDATOR).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let request = json!({ "schema": schema(), "files": files });
    validator.stdin.take().unwrap().write_all(request.to_string().as_bytes()).unwrap();
    serde_json::from_slice(&validator.wait_with_output().unwrap().stdout).unwrap()
}

fn list_reader_errors(file: &str) -> String {
    let problems = Topology::parse(file).err().map_or_default(FileProblems::into_sorted);
    problems.into_iter().map(|problem| problem.into_located_error("file").to_string()).collect()
}

#[test]
fn every_key_has_a_description() {
    let schema = schema();
    let definitions = schema["definitions"].as_object().unwrap().values();
    let mappings = definitions.filter(|definition| definition["properties"].is_object());
    assert_eq!(1 + mappings.count(), PLACES.len());

    for (place, key, property) in list_keys() {
        assert_ne!(property["description"].as_str().unwrap(), "", "{place}/{key}");
    }
    let stp = &schema["definitions"]["bridge"]["properties"]["stp"];
    assert_eq!(stp["description"], "Enable the Spanning Tree Protocol (STP)");
}

#[test]
#[ignore = "needs python3-jsonschema; scripts/test runs it"]
fn the_schema_and_the_reader_take_the_same_types_for_every_key() {
    let values = json!([null, true, "TRUE", 7, "a", [], [7], [true], [[7]], { "zzz": [7] }]);
    let mut files = Vec::new();
    for (place, key, _) in list_keys() {
        let values = values.as_array().unwrap().iter().cloned().map(Some).chain([None]);
        files.extend(values.map(|value| edit_file(place, &key, value)));
    }
    files.extend(PLACES.map(|(_, place)| edit_file(place, "zzz", Some(json!(1)))));
    files.sort();
    files.dedup();

    let type_errors =
        ["expected ", "the value is missing", "neither true nor false", "unknown key"];
    let mut disagreements = Vec::new();
    for (file, errors) in files.iter().zip(validate(&files)) {
        let reader_errors = list_reader_errors(file);
        let has_wrong_type = type_errors.iter().any(|text| reader_errors.contains(text));
        let is_too_lax = errors.is_empty() && has_wrong_type;
        let is_too_strict = !errors.is_empty() && reader_errors.is_empty();
        if is_too_lax || is_too_strict {
            disagreements.push(format!("{file}\n  schema: {errors:?}\n  reader: {reader_errors}"));
        }
    }
    assert_eq!(list_reader_errors(&smallest_file().to_string()), "");
    assert!(disagreements.is_empty(), "{}", disagreements.join("\n"));
}

/// Converts a tree, giving each scalar the type that it would have without quotes.
fn node_to_json(node: &YamlNode) -> Value {
    match &node.value {
        YamlValue::Empty => Value::Null,
        YamlValue::Text(text) => match serde_json::from_str(text) {
            Ok(value @ (Value::Bool(_) | Value::Number(_))) => value,
            _ => json!(text),
        },
        YamlValue::List(items) => items.iter().map(|item| node_to_json(item)).collect(),
        YamlValue::Map(entries) => {
            entries.iter().map(|entry| (entry.key.clone(), node_to_json(&entry.node))).collect()
        }
    }
}

#[test]
#[ignore = "needs python3-jsonschema; scripts/test runs it"]
fn generated_files_that_the_reader_accepts_are_valid() {
    let files = RefCell::new(vec![FULL_SAMPLE_FILE.to_owned()]);
    // Two parsers may read damaged YAML differently, so the validator gets the reader's tree.
    let keep_if_accepted = |text: &str| {
        if Topology::parse(text).is_ok() {
            let root = yaml_tree::parse(text, &mut FileProblems::default()).unwrap();
            files.borrow_mut().push(node_to_json(&root).to_string());
        }
    };
    netpipe_fuzz::fuzz_text(1000, &[FULL_SAMPLE_FILE], &keep_if_accepted);
    netpipe_fuzz::fuzz_generated(200, &|generator| {
        keep_if_accepted(&OptionValues::arbitrary(generator).to_topology_yaml());
    });

    let files = files.into_inner();
    assert!(files.len() > 200);
    for (file, errors) in files.iter().zip(validate(&files)) {
        assert!(errors.is_empty(), "{file}\n{errors:?}");
    }
}
