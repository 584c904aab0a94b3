//! The Docker networks that mirror netpipe's, across prunes and changes.

use super::access::{docker, netpipe};
use super::engine::skip_unless_docker_28;
use super::tenants::{
    add_network, create_external_netns, probe_source_address, run_in_new_container,
    start_container, start_fixture,
};
use crate::support::poll::until;

#[test]
fn containers_start_right_after_a_prune() {
    skip_unless_docker_28();
    let site = start_fixture();
    add_network(&site, "shop --tenant acme --subnet 10.1.0.0/24");
    let link = "name=shop,ip=10.1.0.9,alias=sql,mac-address=02:00:00:00:00:09";
    let db = start_container(&site, "db", &format!("--network {link}"));
    db.run_cli("stop -t 0");
    docker(&site, "network prune -f").stdout_has("shop");
    db.run_cli("start");
    if !db.sh("ip link").contains("02:00:00:00:00:09") {
        site.agent.wait_for_line("Docker drops the MAC");
    }
    run_in_new_container(&site, "--network shop", "ping -c 1 -W 20 sql")
        .stdout_has("from 10.1.0.9");
    drop(db);
    docker(&site, "system prune -f").stdout_has("shop");
    run_in_new_container(&site, "--network shop", "true").status(0);
}

#[test]
fn the_advice_of_status_opens_a_port_to_ipv6_clients() {
    skip_unless_docker_28();
    let site = start_fixture();
    let world = create_external_netns(&site);
    site.host.sh("ip route add default via 2001:db8::2");
    add_network(&site, "shop");
    let web = start_container(&site, "web", "--network shop -p 8080:80 -l netpipe.service=www");
    let advice = "network add shop --ipv6";
    netpipe(&site, "status").stdout_has(advice);
    netpipe(&site, advice).status(0).stdout_has("updated: ").stderr_has("stop its containers");
    run_in_new_container(&site, "--network shop", "true").status(0);
    web.run_cli("stop -t 0");
    netpipe(&site, advice).status(0);
    web.run_cli("start");
    probe_source_address(&world, "[2001:db8::1]:8080", &web, 80);
    netpipe(&site, "status").stdout_lacks(advice);
    until("all is in order", || netpipe(&site, "check").into_result());

    docker(&site, "network create -d netpipe -o tenant=blog blog").status(0);
    let old = start_container(&site, "old", "--network blog");
    // A list makes the network permanent, but Docker's network stays as it was created.
    for _ in 0..2 {
        netpipe(&site, "network add blog --ipv6").status(3).stderr_has("enable_ipv6: true");
        add_network(&site, "blog --in any");
    }
    old.run_cli("restart -t 0");
    drop(old);
    docker(&site, "network rm blog").status(0);
    add_network(&site, "blog --ipv6");
}

/// The recipe of docs/proxy.md. Without the priority, Docker would choose `blog` by its name.
#[test]
fn shared_proxy_uses_its_own_network_for_inbound_and_outbound_traffic() {
    skip_unless_docker_28();
    let site = start_fixture();
    let world = create_external_netns(&site);
    site.host.sh("ip address add 192.0.2.11/24 dev out0");
    add_network(&site, "blog --in none --out none");
    add_network(&site, "edge --ipv6 --exit 192.0.2.11");
    add_network(&site, "art --ipv6 --in none --out none");
    let options = "--network blog --network name=edge,gw-priority=1 -p 8080:80";
    let proxy = start_container(&site, "proxy", options);
    let server = world.run(|| std::net::TcpListener::bind("192.0.2.2:80")).unwrap();
    for line in ["start proxy", "network connect art proxy"] {
        docker(&site, line).status(0);
        probe_source_address(&world, "192.0.2.1:8080", &proxy, 80);
        let _client =
            proxy.namespaces().run(|| std::net::TcpStream::connect("192.0.2.2:80")).unwrap();
        assert_eq!(server.accept().unwrap().1.ip().to_string(), "192.0.2.11");
    }
}
