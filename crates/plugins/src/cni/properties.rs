//! Fuzz tests for any configuration or result that a runtime or another plugin can send.

use serde_json::{Value, json};

use super::call::{CniEnvParameters, CniError, SUPPORTED_VERSIONS};
use super::config::CniConfig;
use super::network::CniNetworkOptions;
use super::result::CniResult;
use super::routes;
use netpipe_fuzz::assert_printable;
use netpipe_lookup::NetnsSnapshot;
use netpipe_spec::{AttachLinkOptions, RouteSpec};

const SAMPLE_CONFIGS: [&str; 4] = [
    r#"{"cniVersion":"1.1.0","name":"a","type":"netpipe","bridge":"br0","address":["10.0.0.5/24"],
    "mtu":1400,"route":"10.1.0.0/16","runtimeConfig":{"ips":["10.0.0.6/24"],"mac":"U:a"}}"#,
    r#"{"cniVersion":"0.3.1","name":"a","type":"netpipe","isGateway":true,"hairpinMode":true,
    "vlan":5,"vlanTrunk":[{"id":7},{"minID":20,"maxID":29}],"ipam":{"type":"host-local"}}"#,
    r#"{"cniVersion":"0.4.0","name":"a","type":"netpipe","master":"eth0","mode":"l2","ipam":{
    "type":"netpipe","subnet":"10.0.0.0/24","rangeStart":"10.0.0.9","gateway":"10.0.0.1",
    "ranges":[[{"subnet":"fd00::/64","rangeEnd":"fd00::99"}]],"routes":[{"dst":"0.0.0.0/0"}]}}"#,
    r#"{"cniVersion":"1.0.0","name":"a","type":"netpipe","network":"lan","args":{"cni":{"ips":[]}},
    "cni.dev/valid-attachments":[{"containerID":"c","ifname":"eth0"}],"prevResult":{"ips":[]}}"#,
];

const SAMPLE_RESULT: &str = r#"{"interfaces":[{"name":"eth0","sandbox":"/a","mtu":1500}],
    "ips":[{"address":"10.0.0.5/24","gateway":"10.0.0.1","interface":0},{"address":"fd00::5/64"}],
    "routes":[{"dst":"0.0.0.0/0"},{"dst":"10.1.0.0/16","gw":"10.0.0.2","priority":5,"table":9},
    {"dst":"fd01::/48","scope":253,"mtu":1400},{"dst":"0.0.0.0/0","gw":"10.0.0.3"}],"dns":{}}"#;

/// The CNI error code for a configuration that cannot be decoded.
const DECODE_FAILURE: i32 = 6;
/// Incompatible version, unsupported field, decode failure and invalid configuration.
const BAD_INPUT_CODES: [i32; 4] = [1, 2, DECODE_FAILURE, 7];

/// Asserts that the error has a code for bad input (CNI 1.1, section 5, "Error") and printable
/// text. Returns the code.
fn assert_bad_input_error(error: &CniError) -> Value {
    let json = error.to_json(None);
    assert!(
        BAD_INPUT_CODES.map(Value::from).contains(&json["code"]),
        "{json}"
    );
    assert_printable(&format!(
        "{} {}",
        json["msg"].as_str().unwrap(),
        json["details"].as_str().unwrap()
    ));
    json["code"].clone()
}

fn parse_and_validate_config(text: &[u8]) -> Result<(), CniError> {
    let config = CniConfig::from_json_bytes(text.into())?;
    config.require_supported_version()?;
    CniResult::parse_prev_result(&config)?;
    CniNetworkOptions::from_config(&CniEnvParameters::default(), &config).map(drop)
}

#[test]
fn configs_parse_or_fail_as_bad_input() {
    let samples = SAMPLE_CONFIGS.map(Vec::<u8>::from);
    for sample in &samples {
        assert_eq!(
            parse_and_validate_config(sample).map_err(|error| error.to_json(None)),
            Ok(())
        );
    }

    netpipe_fuzz::fuzz_bytes(400, &samples, &|text| {
        let outcome =
            parse_and_validate_config(text).map_err(|error| assert_bad_input_error(&error));
        // Runtimes add keys and re-serialize the configuration, which must not change the outcome.
        match serde_json::from_slice::<Value>(text) {
            Ok(Value::Object(mut object)) => {
                object.insert("cni.dev/other".into(), json!({ "a": null }));
                let rewritten = serde_json::to_vec_pretty(&object).unwrap();
                assert_eq!(
                    parse_and_validate_config(&rewritten)
                        .map_err(|error| assert_bad_input_error(&error)),
                    outcome
                );
            }
            Ok(_) => {}
            Err(_) => assert_eq!(outcome, Err(DECODE_FAILURE.into())),
        }
    });
}

/// A result keeps its addresses and routes when re-serialized, and its routes do not collide once
/// they are converted to attach options.
#[test]
fn results_round_trip_without_route_clashes() {
    netpipe_fuzz::fuzz_bytes(1500, &[SAMPLE_RESULT.into()], &|text| {
        let parse = || serde_json::from_slice::<CniResult>(text);
        let Ok(original) = parse() else {
            return;
        };

        // Serialize the result in an arbitrary version, and parse it again.
        let version = SUPPORTED_VERSIONS[text.len() % SUPPORTED_VERSIONS.len()];
        let json = parse().unwrap().into_json(version);
        let reparsed: CniResult = serde_json::from_value(json.clone()).unwrap();
        let ips_and_routes = |result: &CniResult| {
            let ips = result.ips.iter().map(|ip| (ip.address, ip.gateway));
            (ips.collect::<Vec<_>>(), json!(result.routes))
        };
        assert_eq!(ips_and_routes(&reparsed), ips_and_routes(&original));
        assert_eq!(reparsed.into_json(version), json);

        // Each merged route can be parsed back, and differs from the earlier routes in destination,
        // table or metric, unless its metric is the maximum.
        let mut options = AttachLinkOptions::default();
        let merged = routes::merge_ipam_routes_into_options(
            &original,
            &NetnsSnapshot::default(),
            &mut options,
        );
        let Ok(default_routes) = merged.map_err(|error| assert_bad_input_error(&error)) else {
            return;
        };

        let all_routes: Vec<RouteSpec> = [options.routes, default_routes].concat();
        for (index, route) in all_routes.iter().enumerate() {
            assert_eq!(route.to_string().parse::<RouteSpec>().unwrap(), *route);
            let route_key = |route: &RouteSpec| (route.destination, route.table, route.metric);
            let collides = |other: &RouteSpec| route_key(other) == route_key(route);
            assert!(route.metric == Some(u32::MAX) || !all_routes[..index].iter().any(collides));
        }
    });
}
