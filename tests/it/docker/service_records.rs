//! The records and names of services in a network that Docker has declared, with a shared store that goes down.

use super::tenants::start_fixture;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::{RECONNECT_TIMEOUT, until, until_within};
use crate::support::{TestEtcd, needs};

#[test]
fn known_service_works_without_the_store_and_is_removed_with_its_network() {
    if !needs("nftables") {
        return;
    }
    let mut site = start_fixture();
    let mut etcd = TestEtcd::start(site.engine.namespaces());
    site.agent.kill();
    let variables = [("NETPIPE_ENGINE", site.engine.url.clone()), ("NETPIPE_KV", etcd.url.clone())];
    let call = |line: &str| site.host.command(line).envs(variables.clone());
    let socket = site.private.directory().join("plugins/netpipe.sock");
    let agent = LoggingProcess::start(call(&format!("agent --docker-plugin {}", socket.display())));
    agent.wait_for_line("connected: ");
    let docker = |line: &str| site.engine.run_cli(line).status(0);
    docker(
        "network create -d netpipe --ipam-driver netpipe -o tenant=acme --subnet 10.1.0.0/24 shop",
    );
    let run = "run -d --stop-timeout 0 --network shop";
    docker(&format!(
        "{run} --name one --network-alias api -l netpipe.service=api local/busybox httpd -f"
    ));
    docker(&format!("{run} --name client local/busybox"));
    let is_served = || {
        // Docker's own server would answer with the address of the alias.
        until("the name is not the service's", || {
            let found = site.engine.run_cli("exec client nslookup -type=a api.").out;
            let is_alone = found.contains("10.1.0.254") && !found.contains("10.1.0.2\n");
            is_alone.ok_or(found)
        });
        until("the service does not respond", || {
            site.engine.run_cli("exec client nc -w 1 api 80 -e true").into_result()
        });
    };
    is_served();

    docker("stop one");
    etcd.stop();
    agent.wait_for_line("does not respond");
    docker("start one");
    is_served();
    etcd.start_again();
    until_within(RECONNECT_TIMEOUT, "the store stays away", || call("check").run().into_result());

    docker("rm -f one client");
    call("ip list shop").run().stdout_has("service api");
    docker("network rm shop");
    until_within(RECONNECT_TIMEOUT, "the network stays", || {
        let left = call("network list").run().status(0).out;
        (!left.contains("shop")).ok_or(left)
    });
    call("ip list").run().status(0).stdout_lacks("api");
}
