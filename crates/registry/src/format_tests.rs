//! Pins the JSON format of the main records, field by field and in order. Stores written by
//! released builds use this format, and transactions compare stored values byte by byte with what
//! this build writes. Changing any JSON here requires a migration.

use crate::Registry;
use crate::bridge::BridgeRecord;
use crate::compose::ComposeServiceRecord;
use crate::compose_hooks::ProjectHooksRecord;
use crate::host::HostMachineIdRecord;
use crate::port::{DirectRouteRecord, NicPortRecord};
use crate::record::{AddressRecord, AttachmentRecord, NetworkRecord, decode, encode};
use crate::service::{BackendRecord, FabricPortsRecord, HostDrainRecord, ServiceRecord};
use crate::tunnel::TunnelRecord;
use netpipe_store::{Kv, LocalKv};

/// Asserts that `text`, with its lines trimmed and joined, decodes and then encodes to exactly the
/// same bytes.
#[track_caller]
fn assert_json_round_trip<T: serde::Serialize + for<'de> serde::Deserialize<'de>>(text: &str) {
    let text: String = text.lines().map(str::trim).collect();
    // Decode under a network's key, because only network records may have a version above 1.
    let record: T = decode(b"/netpipe/v1/networks/pinned", text.as_bytes()).unwrap();
    assert_eq!(String::from_utf8(encode(&record).unwrap()).unwrap(), text);
}

#[test]
fn an_attachment() {
    assert_json_round_trip::<AttachmentRecord>(
        r#"{"version":1,"host":"h1","target":"netns:web","ifname":"eth1","state":"pending",
        "boot_id":"b","container":"c0ffee","engine":"/run/docker.sock","netns_cookie":2,
        "host_cookie":1,"store":"8e71a920","kind":"bridge","link":"br0",
        "ovs_db":"unix:/run/openvswitch/db.sock","vlan":"10",
        "card":{"mode":"source","sources":["02:00:00:00:00:03"],"svlan":100,"parent":"eth0.10",
        "host_shim":true},"filters":true,"port_security":true,
        "ipoib":{"pkey":"0x8001","mode":"datagram"},
        "peer":{"target":"netns:db","ifname":"sync0","mac":"02:00:00:00:00:04",
        "container":"beef","engine":"/run/podman.sock","netns_cookie":3,
        "addresses":["10.21.0.2/30"],"shape":{"delay":"5ms"},
        "saved":["net/ipv4/ip_forward=0"]},
        "host_ifname":"np1","host_mac":"02:00:00:00:00:01","mac":"02:00:00:00:00:02","mtu":1500,
        "network":"lan","inherited":{"settings":{"bridge":"br0","vlan":10,"subnets":["10.0.0.0/24"],
        "gateways":["10.0.0.1"],"default_route":true,"port_security":true},
        "own_addresses":["10.0.0.5"],"own_subnets":true,"own_gateways":["10.0.0.1"],"own_routes":true,
        "own_port_security":true},
        "compose":{"project":"shop","service":"app","job_of":["app"]},
        "stateful":{"id":"c0ffee","name":"web","compose":["shop","app"],"engine":"/run/docker.sock",
        "described_in":"/var/lib/docker/containers"},"withheld_names":["app"],
        "addresses":["10.0.0.5/24"],"reserved":["10.0.0.5"],
        "adding":["10.0.0.5/24"],
        "leasing":{"asks":["dhcp","dhcp6","slaac"],"adding":["dhcp"],"told":{"hostname":"web"},
        "leases":[{"kind":"dhcp","address":"10.0.0.9/24","server":"10.0.0.1","client":"00:01",
        "iaid":1,"server_id":"00:02","obtained":1000,"seconds":60,"preferred":50,"renew":30,
        "rebind":52,"routers":["10.0.0.1"],"default_via":"10.0.0.1",
        "routes":["10.9.0.0/16,via=10.0.0.1"],"mtu":1400,"dns":["10.0.0.1"],"search":["lan"],
        "domain":"lan"}]},
        "auto":true,"gateways":["10.0.0.1"],"default_route":true,"metric":5,
        "routes":["10.99.0.0/16,via=10.0.0.1"],"sysctls":["net/ipv4/ip_forward=1"],
        "shape":{"rate":"1mbit"},"firewall":true,
        "rules":[{"family":"v4","backend":"nft","table":"filter","chain":"DOCKER-USER",
        "bridge":"br0"},{"family":"v6","backend":"legacy","table":"filter","chain":"FORWARD",
        "bridge":"br0"}],"announce":true,"restoring":true,"detaching":true,
        "saved":{"routes":[{"dev":"eth0","destination":"0.0.0.0/0","gateway":"10.7.0.1","link":2,
        "metric":100,"source":"10.7.0.2","protocol":4,"scope":0,"onlink":true,
        "multipath":false,"tos":16,"source_prefix":8,"kept":[[8,"0800"]]}],
        "sysctls":["net/ipv4/ip_forward=0"]},"topology":"shop",
        "guard_setters":{"port-security":"command","limit":{"topology":"shop"}},"pipework_for":"c0ffee",
        "labels_unknown":true}"#,
    );
}

#[test]
fn a_claim_to_a_name() {
    assert_json_round_trip::<crate::name_claim::NameClaimRecord>(
        r#"{"version":1,"host":"h1","network":"shop","name":"db",
        "containers":[{"id":"c0ffee","name":"shop-db-1"}]}"#,
    );
}

#[test]
fn a_nic_that_replaces_another_attachment() {
    assert_json_round_trip::<AttachmentRecord>(
        r#"{"version":1,"host":"h1","target":"netns:web","ifname":"eth1","state":"active",
        "boot_id":"b","netns_cookie":2,"host_cookie":1,"kind":"phys","link":"eth5",
        "home":{"alias":"lab","kind":"dummy","mac":"02:00:00:00:00:05","mtu":1500,"up":true,
        "addresses":[{"ip":"10.7.0.2/24","peer":"10.7.0.9","scope":0,"flags":512,
        "label":"eth5:1","lifetime":[60,120],"kept":[[4,"0a0700ff"]]}],
        "routes":[{"destination":"10.8.0.0/16","gateway":"10.7.0.1","source":"10.7.0.2",
        "metric":1,"table":254,"protocol":4,"scope":0,"kind":1,"tos":0,"source_prefix":0,
        "onlink":false,"expires":60,"kept":[[8,"0800"]]}],
        "beside":[{"destination":"10.8.0.0/16","metric":1,"table":254,"protocol":4,"scope":253,
        "kind":1,"tos":0,"source_prefix":0,"onlink":false}],
        "neighbours":[{"ip":"10.0.0.1","mac":"02:00:00:00:00:01"},{"ip":"10.0.0.9"}],
        "settings":["net/ipv4/conf/eth5/rp_filter=1"],"radio":0},
        "mac":"02:00:00:00:00:05","mtu":1500,"addresses":[],"auto":false,"gateways":[],
        "default_route":false,"routes":[],"sysctls":[],"firewall":false,"rules":[],
        "announce":false,"restoring":false,
        "replaces":{"version":1,"host":"h1","target":"netns:web","ifname":"eth1",
        "state":"active","boot_id":"b","netns_cookie":2,"host_cookie":0,"kind":"veth",
        "link":"wire1","mac":"02:00:00:00:00:06","mtu":1500,"addresses":[],"auto":false,
        "gateways":[],"default_route":false,"routes":[],"sysctls":[],"firewall":false,
        "rules":[],"announce":false,"restoring":false,"saved":{"routes":[],"sysctls":[]}},
        "saved":{"routes":[],"sysctls":[]}}"#,
    );
}

#[test]
fn an_address_and_a_network() {
    assert_json_round_trip::<AddressRecord>(
        r#"{"version":1,"owner":{"host":"h1","target":"netns:web","ifname":"eth1"},
        "reserved":true,"note":"printer"}"#,
    );
    assert_json_round_trip::<AddressRecord>(
        r#"{"version":1,"of":"br0",
        "holder":{"host":"h1","kind":"port","name":"eth0","link":"br0"}}"#,
    );
    assert_json_round_trip::<NetworkRecord>(
        r#"{"version":4,"subnets":["10.1.0.0/24"],"gateways":[],"ranges":[],"exclude":[],
        "tenant":"acme","router":1,"max_connections":20,"rate":"100mbit"}"#,
    );
    assert_json_round_trip::<NetworkRecord>(
        r#"{"version":1,"subnets":["10.1.0.0/24"],"gateways":[],"ranges":[],"exclude":[],
        "parent":"eth0","mtu":"1400","dns":["10.1.0.53"],
        "original":{"subnets":[],"parent":"eth0","mtu":"1300","dns":["10.1.0.54"]}}"#,
    );
    assert_json_round_trip::<NetworkRecord>(
        r#"{"version":3,"bridge":"br0","subnets":[],"gateways":[],"ranges":[],"exclude":[],
        "port_security":true,"original":{"subnets":["10.0.0.0/24"]}}"#,
    );
    assert_json_round_trip::<NetworkRecord>(
        r#"{"version":1,"bridge":"br-shop","subnets":["10.20.0.0/24","fd20::/64"],
        "gateways":["10.20.0.1"],"ranges":["10.20.0.10-10.20.0.99"],
        "exclude":["10.20.0.20-10.20.0.29"],"topology":"shop",
        "sharing":{"permanent":true,"inherited":true,"topologies":["site"]}}"#,
    );
}

#[test]
fn a_service_with_its_backends_and_ports() {
    assert_json_round_trip::<ServiceRecord>(
        r#"{"version":1,"network":"shop","addresses":["10.1.0.254","fd00::1:0"]}"#,
    );
    assert_json_round_trip::<FabricPortsRecord>(
        r#"{"version":1,"ports":[{"tenant":"acme","service":"api","protocol":"tcp",
        "ports":{"start":443,"end":443}}]}"#,
    );
    assert_json_round_trip::<HostDrainRecord>(r#"{"version":1,"since":1000,"boot":"b"}"#);

    let reserved =
        encode(&AddressRecord::new_service_reservation(&"api".parse().unwrap())).unwrap();
    assert_eq!(reserved, br#"{"version":1,"note":"netpipe:service api"}"#);

    // A `BackendRecord` is stored in the `backend` field of an attachment, and so has no version
    // field.
    let text = r#"{"services":[{"name":"api","addresses":["10.1.0.254"]}],"health":"stopping"}"#;
    let backend: BackendRecord = serde_json::from_str(text).unwrap();
    assert_eq!(encode(&backend).unwrap(), text.as_bytes());
}

#[test]
fn a_port() {
    assert_json_round_trip::<NicPortRecord>(
        r#"{"version":1,"host":"h1","bridge":"br0","nic":"eth0","state":"active","leaving":true,
        "restoring":true,"boot_id":"b","host_cookie":1,"nic_mac":"02:00:00:00:00:01",
        "nic_up":true,"was_port":false,
        "moved":{"bridge_mac":"02:00:00:00:00:02","bridge_mtu":1500,"bridge_up":true,
        "nic_mtu":1400,"settings":["net/ipv6/conf/br0/accept_ra=0"],
        "saved":["net/ipv6/conf/br0/accept_ra=1"],
        "addresses":[{"ip":"10.7.0.2/24","scope":0,"flags":0}],
        "copied":[{"ip":"fe80::1/64","scope":253,"flags":2}],
        "routes":[{"destination":"0.0.0.0/0","gateway":"10.7.0.1","metric":100,"table":254,
        "protocol":16,"scope":0,"kind":1,"tos":0,"source_prefix":0,"onlink":false}],
        "connected":[{"destination":"10.7.0.0/24","source":"10.7.0.2","metric":0,"table":254,
        "protocol":2,"scope":253,"kind":1,"tos":0,"source_prefix":0,"onlink":false}],
        "neighbours":[{"ip":"10.0.0.1","mac":"02:00:00:00:00:01"},{"ip":"10.0.0.9"}]}}"#,
    );
}

#[test]
fn a_direct_route() {
    assert_json_round_trip::<DirectRouteRecord>(
        r#"{"version":1,"host":"h1","subnet":"10.2.0.0/24","via":"192.0.2.20","dev":"eth0",
        "pinned":true,"metric":5,"state":"pending","leaving":true,"restoring":true,"boot_id":"b",
        "host_cookie":1,"adopted":false,
        "saved":["net/ipv4/ip_forward=0"],"firewall":true,
        "rules":[{"family":"v4","backend":"nft","table":"filter","chain":"DOCKER-USER",
        "subnet":"10.2.0.0/24","direction":"from"},{"family":"v4","backend":"legacy",
        "table":"filter","chain":"FORWARD","subnet":"10.2.0.0/24","direction":"to"}]}"#,
    );
}

#[test]
fn a_tunnel() {
    assert_json_round_trip::<TunnelRecord>(
        r#"{"version":1,"host":"h1","name":"vx20","state":"active","boot_id":"b","host_cookie":1,
        "store":"8e71a920","kind":"vxlan","local":"192.0.2.10","remote":"192.0.2.20","id":20,
        "ttl":64,"tos":0,"port":4789,"learning":true,"dev":"eth0","mac":"02:00:00:00:00:01",
        "mtu":1450,"own_mtu":false,"least_port_mtu":1500,
        "asked_mtu":1454,"fragments":true,"ovs":true,"ovs_db":"unix:/run/db.sock",
        "bridge":"br0","vlan":10,
        "vlans":{"tagged":"20-29","untagged":"5","pvid":5,"no_default":true},
        "bridge_mtu":1500,"addresses":["10.255.0.1/32"],
        "routes":["10.3.0.0/16"],"peers":["192.0.2.30"],
        "hosts":[{"name":"h4","address":"192.0.2.40","tunnel":"vx20","in_fabric":true,"absent":true}],
        "paths":[{"peer":"192.0.2.30","links":["eth0"],"address":"192.0.2.10"}],
        "removing":true,"topology":"shop"}"#,
    );
}

#[test]
fn a_bridge_of_a_topology_and_a_machine() {
    assert_json_round_trip::<BridgeRecord>(
        r#"{"version":1,"host":"h1","name":"br0","topology":"shop"}"#,
    );
    assert_json_round_trip::<BridgeRecord>(
        r#"{"version":1,"host":"h1","name":"br0","topology":"shop","made":{"boot_id":"b",
        "host_cookie":1,"ovs":true,"datapath":"netdev","addresses":["10.0.0.1/24"],"mtu":1400,
        "mac":"02:00:00:00:00:01","stp":true,"vlans":"802.1ad","ports":["eth0"],"ports_found_down":["eth0"],
        "compose":true,"replaces":{"addresses":["10.0.0.2/24"],"ports":["eth1"],"mtu":1500,
        "mac":true,"vlan_filtering":true}},"port_vlans":[{"port":"eth0","tagged":"10","topology":"shop"}]}"#,
    );
    assert_json_round_trip::<HostMachineIdRecord>(r#"{"version":1,"machine":"m"}"#);
}

#[test]
fn a_service_of_compose() {
    assert_json_round_trip::<ComposeServiceRecord>(
        r#"{"version":1,"host":"h1","project":"shop","service":"net","state":"active",
        "leaving":true,"boot_id":"b","host_cookie":1,"asked":["bridge=br-c"],
        "bridge":{"name":"br-c","ovs":false,"made":true},
        "network":{"name":"c","spec":{"bridge":"br-c","subnets":["10.5.0.0/24"],"gateways":[],
        "ranges":[],"exclude":[]},"made":true},
        "tunnel":{"name":"vx10","made":true,"wire":{"kind":"vxlan","local":null,
        "remote":"192.0.2.20","id":10,"ttl":64,"tos":0,"port":4789,"learning":true}}}"#,
    );
}

#[test]
fn the_hooks_of_a_project_also_read_as_a_service() {
    let run =
        r#""run":{"number":1,"service":"netpipe","container":"4f","started":2,"config_hash":"5e"}"#;
    let text = r#"{"version":1,"host":"h1","project":"shop","service":"_hooks","state":"active",
        "boot_id":"","engine":"/run/docker.sock","topology":"compose.shop.1a","hooks":[
        {RUN,"request":{"attach":{"target":{"service":"web"},"words":["br0","auto"],"exact":false,
        "no_service":false}},"links":[{"target":"shop-web-1","ifname":"eth1","container":"6d",
        "stale":true}],"expired":true},
        {RUN,"request":{"shape":{"target":{"single":"netns:a"},"ifname":"eth1","shape":null}}},
        {RUN,"request":{"host":{"words":["br0"],"objects":[{"bridge":"br0"}]}}}],
        "objects":[{"direct_route":"10.2.0.0/24"},{"tunnel":"wan"},
        {"peer":{"tunnel":"wan","address":"192.0.2.2"}},
        {"vlans":{"bridge":"br0","port":"wan","ids":"10,20"}},{"port":{"bridge":"br0","nic":"eth1"}},
        {"network":"acme"}],"prunes":true}"#
        .replace("RUN", run);
    assert_json_round_trip::<ProjectHooksRecord>(&text);

    let service: ComposeServiceRecord = decode(b"", text.as_bytes()).unwrap();
    assert!(!service.is_unfinished());

    // A later release may omit the placeholders.
    let dir = tempfile::tempdir().unwrap();
    let kv = LocalKv::open(dir.path()).unwrap();
    let bare = text.replace(r#""service":"_hooks","state":"active","#, "");
    kv.put(b"/netpipe/v1/compose/h1/shop/_hooks", bare.as_bytes()).unwrap();
    let registry = Registry::new(&kv, "h1");
    assert!(registry.find_hooks(&service.project).unwrap().is_some());
    assert!(registry.list_compose_records().unwrap().is_empty());
    assert!(!registry.engine_records(None).unwrap().unreadable_records_mention("acme"));
}

#[test]
fn a_listing() {
    assert_json_round_trip::<AttachmentRecord>(
        r#"{"version":1,"host":"h1","target":"vpn","ifname":"eth1","state":"active","boot_id":"b",
        "netns_cookie":2,"host_cookie":0,"kind":"bridge","link":"br0","mac":"02:00:00:00:00:06",
        "mtu":1500,"listing":
        {"container":{"id":"4f","name":"vpn","image":"vpn:1","created":1,"started":2,
        "has_check":false,"labels":{},"ports":[]},"health":"healthy","asks":true,
        "sidecars":[[{"id":"5e","name":"app","image":"app:1","image_id":"sha256:6d","created":3,
        "started":4,"has_check":true,"labels":{"a":"b"},"ports":[[80,"tcp"]]},"unhealthy"]]},
        "addresses":[],"auto":false,"gateways":[],"default_route":false,"routes":[],"sysctls":[],
        "firewall":false,"rules":[],"announce":false,"restoring":false,
        "saved":{"routes":[],"sysctls":[]}}"#,
    );
}
