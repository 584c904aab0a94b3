//! A network's MTU and DNS servers in containers of Docker's driver.

use super::access::{docker, netpipe};
use super::engine::skip_unless_docker_28;
use super::tenants::{
    add_network, create_external_netns, run_in_new_container, start_container, start_fixture,
};
use crate::dns::start_dnsmasq_in;
use crate::support::TestCommand;
use crate::support::poll::until;

#[test]
fn a_second_network_of_a_tenant_takes_an_mtu() {
    let site = start_fixture();
    add_network(&site, "shop --tenant shop --subnet 10.1.0.0/24 --mtu 1300");
    let create = "network create -d netpipe -o network=shop -o mtu=1400 --ipam-driver netpipe \
                  --ipam-opt network=shop --subnet 10.1.0.0/24 wider";
    docker(&site, create).status(0);
    run_in_new_container(&site, "--network wider", "ip link show eth0").stdout_has("mtu 1400");
}

#[test]
fn running_containers_follow_the_mtu_and_the_dns_servers() {
    skip_unless_docker_28();
    let site = start_fixture();
    let world = create_external_netns(&site);
    site.host.sh("ip link add lan0 up type veth peer name lan1 && ip link set lan1 up");
    let machine = site.host.add_container("machine");
    netpipe(&site, "attach netns:machine lan1 10.2.0.53/24 10.2.0.54/24 --no-register").status(0);
    let outside = TestCommand::new(&world, "ip", "address add 192.0.2.3/24 dev eth0");
    outside.run().status(0);

    for (name, options, place, servers) in [
        ("shop", "", &world, ["192.0.2.2", "192.0.2.3"]),
        (
            "lan",
            "--parent lan0 --subnet 10.2.0.0/24",
            machine.namespaces(),
            ["10.2.0.53", "10.2.0.54"],
        ),
    ] {
        let _servers = servers.map(|ip| {
            start_dnsmasq_in(place, &format!("--listen-address={ip} --address=/test/{ip}"))
        });
        add_network(&site, &format!("{name} {options} --mtu 1400 --dns {}", servers[0]));
        let web = start_container(&site, &format!("web-{name}"), &format!("--network {name}"));
        let resolves = |query: &str, wanted: &str| {
            until(query, || {
                let answer =
                    docker(&site, &format!("exec web-{name} nslookup -type=a {query} 127.0.0.11"))
                        .out;
                answer.contains(wanted).ok_or(answer)
            });
        };
        assert!(web.sh("ip link show eth0").contains("mtu 1400"));
        resolves("far.test", servers[0]);
        resolves(&format!("web-{name}"), "Name:");

        add_network(&site, &format!("{name} --mtu 1300 --dns {}", servers[1]));
        assert!(web.sh("ip link show eth0").contains("mtu 1300"));
        resolves("far.test", servers[1]);
        until("all is in order", || netpipe(&site, "check").into_result());
    }
}
