//! Fuzz test: a Podman network either fails with a printable error, or gives the same attach
//! arguments after being stored and reloaded.

use super::network::NetavarkNetwork;
use netpipe_fuzz::assert_error_printable;
use netpipe_spec::IfName;

const SAMPLE_NETWORK_JSON: &str = r#"{"name":"a","id":"1","driver":"netpipe","network_interface":"eth0",
    "subnets":[{"subnet":"10.0.0.0/24","gateway":"10.0.0.1","lease_range":{"start_ip":"10.0.0.9"}},
    {"subnet":"fd00::/64"}],"routes":[{"destination":"10.1.0.0/16","gateway":"10.0.0.2","metric":5}],
    "options":{"mode":"bridge","mtu":"1400"},"ipam_options":{"gateways":"10.0.0.1"}}"#;

#[test]
fn networks_keep_meaning_after_storage() {
    let describe = |network: &NetavarkNetwork| {
        let args = network.build_attach_args(&[[10, 0, 0, 5].into()], &IfName::eth_numbered(0));
        let args = args.inspect_err(assert_error_printable).ok();
        args.map(|(_, args)| format!("{args:?} {:?}", network.lease_ranges()))
    };
    describe(&serde_json::from_str(SAMPLE_NETWORK_JSON).unwrap()).unwrap();

    netpipe_fuzz::fuzz_bytes(400, &[SAMPLE_NETWORK_JSON.into()], &|text| {
        if let Ok(network) = serde_json::from_slice::<NetavarkNetwork>(text) {
            let stored = serde_json::to_vec(&network).unwrap();
            let reloaded = serde_json::from_slice(&stored).unwrap();
            assert_eq!(describe(&reloaded), describe(&network));
        }
    });
}
