//! Fuzz and schema tests: any request from a client is either answered or rejected with a printable
//! error.

use std::time::Instant;

use bollard::models::{ContainerInspectResponse, ContainerSummary, EventMessage, NetworkInspect};
use bollard::models::{SystemInfo, SystemVersion};
use hyper::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::error::DiscoveryApiError;
use super::request::{DiscoveryRequest, MAX_URI_BYTES};
use super::{find_container_by_name_or_id, responses};
use crate::discovery::tests::build_index;
use crate::discovery::view::{ContainerChange, ContainerChangeKind, DiscoveryClientView};

const SAMPLE_REQUESTS: [&str; 9] = [
    "/_ping",
    "/v1.24/version",
    r#"/v1.44/containers/json?all=1&limit=2&filters={"name":{"^/b$":true},"label":["a=b"],"expose":["80-90/tcp"]}"#,
    "/containers/json?filters=%7B%22network%22%3A%5B%22shop%22%5D%2C%22health%22%3A%5B%22none%22%5D%7D",
    "/containers/bbbb/json?size=1",
    r#"/networks?filters={"name":["(s|t)+h.{1,3}"],"id":["0"],"type":["custom"]}"#,
    "/networks/shop",
    r#"/events?since=1.5&until=4000000000.000000001&filters={"type":{"container":true},"event":["start"]}"#,
    "/info",
];

/// The short ID of container `a`. Each line given to `build_index` describes one container, as
/// `HOST NAME NETWORK HEALTH`.
const CLIENT_ID: &str = "aaaaaaaaaaaa";

const FUZZ_CASES: u32 = 2000;
const MAX_ERROR_BYTES: usize = 1024;

/// Parses a GET request, and applies its name or filters to `view`. The results of the filters do
/// not matter; they only must not panic.
fn parse_request_and_apply_filters(
    view: &DiscoveryClientView,
    target: &str,
) -> Result<(), DiscoveryApiError> {
    match DiscoveryRequest::parse(&Method::GET, target)? {
        DiscoveryRequest::Container(name) => {
            find_container_by_name_or_id(view, &name)?;
        }
        DiscoveryRequest::Containers(filters, ..)
        | DiscoveryRequest::Networks(filters)
        | DiscoveryRequest::Events(filters, _) => {
            for container in view.listed.values() {
                filters.matches_container(container);
                filters.matches_event(container, "start");
                filters.matches_network(&container.links["shop"]);
            }
        }
        _ => {}
    }
    Ok(())
}

#[test]
fn fuzz_request_parser_and_filters() {
    let mut index = build_index(&["h1 a shop healthy", "h2 b shop healthy"]);
    let view = &*index.try_mark_view_complete(CLIENT_ID, Instant::now()).unwrap();
    assert!(
        SAMPLE_REQUESTS.iter().all(|target| DiscoveryRequest::parse(&Method::GET, target).is_ok())
    );

    netpipe_fuzz::fuzz_text(FUZZ_CASES, &SAMPLE_REQUESTS, &|target| {
        for method in [Method::POST, Method::PUT, Method::DELETE, Method::CONNECT] {
            assert!(DiscoveryRequest::parse(&method, target).is_err());
        }
        if let Err(DiscoveryApiError(status, text)) = parse_request_and_apply_filters(view, target)
        {
            assert!(status.is_client_error() && text.len() < MAX_ERROR_BYTES, "{status} {text}");
            assert!(!text.contains(char::is_control), "{text:?}");
        }
    });
}

#[test]
fn oversized_invalid_and_unsupported_requests_are_rejected() {
    let filters = |values: Value| format!("/containers/json?filters={values}");
    for (target, status, expected_text) in [
        ("/".repeat(MAX_URI_BYTES + 1), 414, "8192 bytes"),
        (filters(json!({"id": vec!["a"; 33]})), 400, "more than 32"),
        (filters(json!({"name": ["(a{99}){99}"]})), 400, "size limit"),
        (filters(json!({"volume": ["a"]})), 400, "invalid filter 'volume'"),
        (filters(json!({"name": ["()()()()"]})), 400, "3 groups"),
        ("/events?since=yesterday".into(), 400, "not a Unix time"),
        ("/containers/web/logs".into(), 404, "supports only"),
        ("/containers/web/archive?path=/".into(), 404, "supports only"),
        ("/v1.47/secrets".into(), 404, "supports only"),
    ] {
        let DiscoveryApiError(actual_status, text) =
            DiscoveryRequest::parse(&Method::GET, &target).unwrap_err();
        assert!(actual_status == status && text.contains(expected_text), "{actual_status} {text}");
    }
}

/// Asserts that each field of `response` exists, with the same type, in `T`: a bollard model,
/// generated from Docker's API specification.
#[track_caller]
fn assert_matches_docker_schema<T: Serialize + DeserializeOwned>(response: &Value) {
    fn is_json_subset(value: &Value, model: &Value) -> bool {
        match value.as_object() {
            Some(fields) => fields.iter().all(|(name, value)| is_json_subset(value, &model[name])),
            None => value == model,
        }
    }

    let model = json!(serde_json::from_value::<T>(response.clone()).unwrap());
    assert!(is_json_subset(response, &model), "{response:#}\n{model:#}");
}

#[test]
fn responses_match_dockers_api_schema() {
    let mut index = build_index(&["h1 a shop healthy"]);
    let containers = index
        .try_mark_view_complete(CLIENT_ID, Instant::now())
        .unwrap()
        .list_containers_and_save_event_cursor(false);

    assert_matches_docker_schema::<SystemVersion>(&responses::version_json());
    assert_matches_docker_schema::<SystemInfo>(&responses::system_info_json(1));
    assert_matches_docker_schema::<ContainerSummary>(&responses::container_summary_json(
        &containers[0],
        0,
    ));
    assert_matches_docker_schema::<ContainerInspectResponse>(&responses::container_inspect_json(
        &containers[0],
    ));
    assert_matches_docker_schema::<NetworkInspect>(&responses::network_json(
        &containers[0].links["shop"],
        &containers,
    ));

    let change = ContainerChange {
        time: std::time::Duration::from_secs(1),
        kind: ContainerChangeKind::Joined,
        container: containers[0].clone(),
    };
    let mut event = responses::container_event_json(&change, "start");
    // API version 1.52 dropped these fields, but older clients still read them.
    event
        .as_object_mut()
        .unwrap()
        .retain(|name, _| !["status", "id", "from"].contains(&name.as_str()));
    assert_matches_docker_schema::<EventMessage>(&event);
}
