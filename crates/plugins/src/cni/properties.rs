//! Fuzz tests for any configuration or result that a runtime or another plugin can send.
//!
//! The tests mutate a few valid samples. However damaged the input is, netpipe must either accept
//! it or answer with one of CNI's error codes for bad input, in printable text.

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
    // A bridge, with netpipe's own options and the runtime's requested address and MAC.
    r#"{"cniVersion":"1.1.0","name":"a","type":"netpipe","bridge":"br0","address":["10.0.0.5/24"],
    "mtu":1400,"route":"10.1.0.0/16","runtimeConfig":{"ips":["10.0.0.6/24"],"mac":"U:a"}}"#,
    // The `bridge` plugin's keys, with a VLAN trunk and another IPAM plugin.
    r#"{"cniVersion":"0.3.1","name":"a","type":"netpipe","isGateway":true,"hairpinMode":true,
    "vlan":5,"vlanTrunk":[{"id":7},{"minID":20,"maxID":29}],"ipam":{"type":"host-local"}}"#,
    // An ipvlan, with netpipe as the IPAM plugin and `host-local` ranges.
    r#"{"cniVersion":"0.4.0","name":"a","type":"netpipe","master":"eth0","mode":"l2","ipam":{
    "type":"netpipe","subnet":"10.0.0.0/24","rangeStart":"10.0.0.9","gateway":"10.0.0.1",
    "ranges":[[{"subnet":"fd00::/64","rangeEnd":"fd00::99"}]],"routes":[{"dst":"0.0.0.0/0"}]}}"#,
    // A registered network, with the keys of GC and of a plugin chain.
    r#"{"cniVersion":"1.0.0","name":"a","type":"netpipe","network":"lan","args":{"cni":{"ips":[]}},
    "cni.dev/valid-attachments":[{"containerID":"c","ifname":"eth0"}],"prevResult":{"ips":[]}}"#,
];

/// A dual-stack result whose routes have attributes, and include two IPv4 default routes.
const SAMPLE_RESULT: &str = r#"{"interfaces":[{"name":"eth0","sandbox":"/a","mtu":1500}],
    "ips":[{"address":"10.0.0.5/24","gateway":"10.0.0.1","interface":0},{"address":"fd00::5/64"}],
    "routes":[{"dst":"0.0.0.0/0"},{"dst":"10.1.0.0/16","gw":"10.0.0.2","priority":5,"table":9},
    {"dst":"fd01::/48","scope":253,"mtu":1400},{"dst":"0.0.0.0/0","gw":"10.0.0.3"}],"dns":{}}"#;

// CNI error codes.
const INCOMPATIBLE_VERSION: i32 = 1;
const UNSUPPORTED_FIELD: i32 = 2;
const DECODE_FAILURE: i32 = 6;
const INVALID_CONFIG: i32 = 7;
const BAD_INPUT_CODES: [i32; 4] =
    [INCOMPATIBLE_VERSION, UNSUPPORTED_FIELD, DECODE_FAILURE, INVALID_CONFIG];

const CONFIG_FUZZ_CASES: u32 = 400;
const RESULT_FUZZ_CASES: u32 = 1500;

/// Asserts that the error has a code for bad input (CNI 1.1, section 5, "Error") and printable
/// text.
fn assert_bad_input_error(error: &CniError) {
    let json = error.to_json(None);
    assert!(BAD_INPUT_CODES.map(Value::from).contains(&json["code"]), "{json}");
    assert_printable(&format!(
        "{} {}",
        json["msg"].as_str().unwrap(),
        json["details"].as_str().unwrap()
    ));
}

fn parse_config_asserting_bad_input_error(text: &[u8]) -> Result<(), Value> {
    let Err(error) = parse_and_validate_config(text) else {
        return Ok(());
    };
    assert_bad_input_error(&error);
    Err(error.to_json(None)["code"].clone())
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
        assert_eq!(parse_and_validate_config(sample).map_err(|error| error.to_json(None)), Ok(()));
    }

    netpipe_fuzz::fuzz_bytes(CONFIG_FUZZ_CASES, &samples, &|text| {
        let outcome = parse_config_asserting_bad_input_error(text);
        // Runtimes add keys and re-serialize the configuration, which must not change the outcome.
        match serde_json::from_slice::<Value>(text) {
            Ok(Value::Object(mut object)) => {
                object.insert("cni.dev/other".into(), json!({ "a": null }));
                let rewritten = serde_json::to_vec_pretty(&object).unwrap();
                assert_eq!(parse_config_asserting_bad_input_error(&rewritten), outcome);
            }
            Ok(_) => {}
            Err(_) => assert_eq!(outcome, Err(DECODE_FAILURE.into())),
        }
    });
}

#[test]
fn results_round_trip_without_route_clashes() {
    netpipe_fuzz::fuzz_bytes(RESULT_FUZZ_CASES, &[SAMPLE_RESULT.into()], &|text| {
        if let Ok(original) = serde_json::from_slice::<CniResult>(text) {
            assert_result_round_trips(text, &original);
            assert_merged_routes_do_not_clash(&original);
        }
    });
}

fn assert_result_round_trips(text: &[u8], original: &CniResult) {
    // The input's length picks the version, so that all are covered and a failure is reproducible.
    let version = SUPPORTED_VERSIONS[text.len() % SUPPORTED_VERSIONS.len()];
    let copy: CniResult = serde_json::from_slice(text).unwrap();
    let json = copy.into_json(version);
    let reparsed: CniResult = serde_json::from_value(json.clone()).unwrap();

    let ips_and_routes = |result: &CniResult| {
        let ips = result.ips.iter().map(|ip| (ip.address, ip.gateway));
        (ips.collect::<Vec<_>>(), json!(result.routes))
    };
    assert_eq!(ips_and_routes(&reparsed), ips_and_routes(original));
    assert_eq!(reparsed.into_json(version), json);
}

/// Converts the routes of `result` to attach options. Asserts that each can be parsed back, and
/// differs from the earlier routes in destination, table or metric, unless its metric is the maximum.
fn assert_merged_routes_do_not_clash(result: &CniResult) {
    let mut options = AttachLinkOptions::default();
    let merged =
        routes::merge_ipam_routes_into_options(result, &NetnsSnapshot::default(), &mut options);
    let default_routes = match merged {
        Ok(default_routes) => default_routes,
        Err(error) => {
            assert_bad_input_error(&error);
            return;
        }
    };

    let all_routes: Vec<RouteSpec> = [options.routes, default_routes].concat();
    let route_key = |route: &RouteSpec| (route.destination, route.table, route.metric);
    for (index, route) in all_routes.iter().enumerate() {
        assert_eq!(route.to_string().parse::<RouteSpec>().unwrap(), *route);

        let has_max_metric = route.metric == Some(u32::MAX);
        let clashes =
            all_routes[..index].iter().any(|earlier| route_key(earlier) == route_key(route));
        assert!(has_max_metric || !clashes);
    }
}
