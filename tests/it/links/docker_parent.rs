//! The `parent` of Docker's macvlan and ipvlan drivers, for kinds of link that the engines' kernel may lack.

use serde_json::json;

use crate::plugin::docker_calls::{call_network_driver, start_plugin_agent};
use crate::support::{Host, needs};

#[test]
fn a_dotted_parent_creates_a_vlan_and_l3_ipvlan_needs_no_gateway() {
    if !needs("vlan") || !needs("ipvlan") {
        return;
    }
    let host = Host::new();
    host.sh("ip link add up0 type veth peer name up1 && ip link set up0 up && ip link set up1 up");
    let (_agent, socket) = start_plugin_agent(&host);
    let about = json!({
        "NetworkID": "1f".repeat(32), "EndpointID": "2f".repeat(32),
        "Interface": { "Address": "10.7.0.2/24" },
    });
    let options = json!({ "parent": "up0.10", "ipvlan_mode": "l3" });
    let new = json!({
        "NetworkID": about["NetworkID"], "Options": { "com.docker.network.generic": options },
        "IPv4Data": [{ "Pool": "10.7.0.0/24", "Gateway": "10.7.0.1/24" }],
    });
    call_network_driver(&socket, "CreateNetwork", &new);
    call_network_driver(&socket, "CreateEndpoint", &about);
    let link = host.sh("ip -d link show type ipvlan");
    assert!(link.contains("@up0.10") && link.contains(" l3 "), "{link}");
    let told = call_network_driver(&socket, "Join", &about);
    let everywhere = json!([{ "Destination": "0.0.0.0/0", "RouteType": 1 }]);
    assert_eq!(told["StaticRoutes"], everywhere);
    assert!(told["Gateway"].is_null() && told["DisableGatewayService"] == true);
    call_network_driver(&socket, "DeleteEndpoint", &about);
    host.try_sh("ip link").stdout_lacks("up0.10");
}
