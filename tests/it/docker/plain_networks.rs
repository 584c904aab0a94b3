//! The Docker networks that netpipe keeps for networks without a tenant or NAT.

use super::access::{docker, netpipe};
use super::network::DriverFixture;
use super::tenants::{
    add_network, run_in_new_container, start_container, start_fixture, start_fixture_with_docker,
};
use crate::checkout::require_env_var;
use crate::support::poll::until;

const SUBNET: &str = "--subnet 10.1.0.0/24";

fn list_networks(site: &DriverFixture) -> String {
    let line = "network ls --filter type=custom --format {{.Name}}";
    docker(site, line).status(0).out.replace('\n', " ")
}

fn read_routes(site: &DriverFixture, network: &str) -> String {
    let options = format!("--network {network}");
    let routes = run_in_new_container(site, &options, "ip route").status(0);
    routes.out
}

fn networks_appear_follow_and_go(programs: Option<String>) {
    let site = start_fixture_with_docker(programs);
    add_network(&site, &format!("red --bridge br1 {SUBNET}"));
    add_network(&site, &format!("blue --bridge br2 {SUBNET}"));
    add_network(&site, "pool --subnet 10.2.0.0/24");
    assert_eq!(list_networks(&site), "blue red ");
    site.host.sh("! ip link show br1");

    let web = start_container(&site, "web", "--network red --ip 10.1.0.5");
    let twin = start_container(&site, "twin", "--network blue --ip 10.1.0.5");
    let _db = site.host.add_container("db");
    netpipe(&site, "attach netns:db net:red 10.1.0.6/24").status(0);
    assert!(web.can_ping("10.1.0.6") && !twin.can_ping("10.1.0.6"));
    assert!(!web.sh("ip route").contains("default"));
    netpipe(&site, "network show red --json").status(0).stdout_has(r#""gateways": []"#);

    netpipe(&site, "network add red --gateway 10.1.0.254").status(3).stderr_has("stop it");
    web.run_cli("stop -t 2");
    // As with `attach`, a gateway alone is no default route. Neither change needs a new mirror.
    for (options, has_route) in [("--gateway 10.1.0.254", false), ("--default-route", true)] {
        let run = netpipe(&site, &format!("network add red {options}")).status(0);
        assert!(!run.err.contains("Docker"), "{}", run.err);
        let routes = read_routes(&site, "red");
        assert_eq!(routes.contains("default"), has_route, "{routes}");
        assert_eq!(routes.contains("via 10.1.0.254"), has_route, "{routes}");
    }
    web.run_cli("start");
    assert!(web.sh("ip route").contains("default via 10.1.0.254"));
    assert_eq!(list_networks(&site), "blue red ", "no docker_gwbridge");

    netpipe(&site, "network del blue").status(3);
    twin.run_cli("stop -t 2");
    add_network(&site, "blue --subnet 10.1.0.0/23");
    twin.run_cli("start");
    assert!(twin.sh("ip address").contains("10.1.0.5/23"));
    twin.run_cli("stop -t 2");
    netpipe(&site, "network del blue").status(0);
    assert_eq!(list_networks(&site), "red ");
    until("all is in order", || netpipe(&site, "check").into_result());
}

#[test]
fn mirror_networks_are_created_updated_and_removed_in_current_docker() {
    networks_appear_follow_and_go(None);
}

/// Docker before 28 asks for a gateway, which must not become the network's.
#[test]
fn mirror_networks_are_created_updated_and_removed_in_docker_20_10() {
    networks_appear_follow_and_go(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
}

#[test]
fn docker_20_10_gets_no_network_without_ipv4() {
    let site = start_fixture_with_docker(Some(require_env_var("NETPIPE_TEST_DOCKER20")));
    let added = netpipe(&site, "network add six --bridge br1 --subnet fd00:1::/64").status(0);
    assert!(!added.err.contains("Docker"), "{}", added.err);
    assert_eq!(list_networks(&site), "");
}

#[test]
fn publishing_ports_needs_a_second_network_with_a_tenant() {
    let site = start_fixture();
    add_network(&site, &format!("lan --bridge br1 {SUBNET}"));
    add_network(&site, "shop");
    run_in_new_container(&site, "--network lan -p 8080:80", "true")
        .status(125)
        .stderr_has("ports cannot be published");

    let web = start_container(&site, "web", "--network shop -p 8080:80");
    docker(&site, "network connect lan web").status(0);
    web.run_cli("restart -t 0");
    netpipe(&site, "list").stdout_has("8080");
}

#[test]
fn network_with_a_parent_nic_is_mirrored_in_docker() {
    let site = start_fixture();
    site.host.sh("ip link add lan0 up type veth peer name lan1 && ip link set lan1 up");
    site.host.sh("ip address add 10.1.0.254/24 dev lan1");
    let router = "--gateway 10.1.0.254 --default-route";
    add_network(&site, &format!("lan --parent lan0 {SUBNET} {router}"));

    let web = start_container(&site, "web", "--network lan");
    assert!(web.can_ping("10.1.0.254"));
    assert!(web.sh("ip route").contains("default via 10.1.0.254"));
}

#[test]
fn apply_prune_removes_the_mirror_network() {
    let site = start_fixture();
    let file = site.host.directory().join("site.yaml");
    let apply = |networks: &str| {
        std::fs::write(&file, format!("version: 1\nname: site\nnetworks: {{{networks}}}\n"))
            .unwrap();
        netpipe(&site, &format!("apply --prune -f {}", file.display())).status(0);
        list_networks(&site)
    };

    assert_eq!(apply("lan: {bridge: br1, subnet: 10.1.0.0/24}"), "lan ");
    assert_eq!(apply(""), "");
    netpipe(&site, "network show lan").status(4);
}

#[test]
fn users_own_docker_networks_are_left_alone() {
    let mut site = start_fixture();
    let id_of = |site: &DriverFixture, name: &str| {
        let line = format!("network inspect -f {{{{.Id}}}} {name}");
        docker(site, &line).status(0).out
    };

    docker(&site, "network create taken").status(0);
    let foreign = id_of(&site, "taken");
    netpipe(&site, &format!("network add taken --bridge br1 {SUBNET}"))
        .status(0)
        .stderr_has("docker network rm taken");

    // Without an agent, the command says nothing, and the next agent catches up.
    site.agent.kill();
    let added = netpipe(&site, &format!("network add lan --bridge br2 {SUBNET}")).status(0);
    assert_eq!(added.err, "");
    site.restart_agent("");
    until("the mirror", || docker(&site, "network inspect lan").into_result());
    netpipe(&site, "status").stdout_lacks("docker network rm");
    netpipe(&site, "network del taken").status(0);
    assert_eq!(id_of(&site, "taken"), foreign);

    // A second Docker network with its own options keeps its default route through the host.
    site.create_network(&format!(
        "-o network=lan --ipam-driver netpipe --ipam-opt network=lan {SUBNET} outward"
    ));
    assert!(read_routes(&site, "outward").contains("default via 172."));
    assert!(!read_routes(&site, "lan").contains("default"));
    docker(&site, "network create -d netpipe -o netpipe.mirror=true -o bridge=br3 fake")
        .status(1)
        .stderr_has("sets the option `netpipe.mirror` itself");
}
