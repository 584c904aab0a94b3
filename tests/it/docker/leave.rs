//! What happens to a link when its container leaves one of Docker's networks.

use super::engine::skip_unless_docker_28;
use super::tenants::start_fixture;
use crate::dhcp::server::LoggingProcess;
use crate::support::TestCommand;
use crate::support::poll::until;

#[test]
fn the_link_of_an_exited_container_does_not_return_to_the_host() {
    skip_unless_docker_28();
    let site = start_fixture();
    site.create_network("--internal --ipam-driver netpipe --subnet 10.92.0.0/24 lan");
    let web = site.engine.run("--network lan");
    site.wait_until_recorded(&web);
    let call = TestCommand::new(site.engine.namespaces(), "ip", "-o monitor link");
    let monitor = LoggingProcess::start(call);
    until("the monitor listens", || {
        let sockets = site.host.sh("cat /proc/net/netlink");
        let port = monitor.pid().to_string();
        let is_monitor = |line: &str| line.split_whitespace().nth(2) == Some(&port);
        sockets.lines().any(is_monitor).then_some(()).ok_or(sockets)
    });

    web.run_cli("stop -t 2");
    site.host.sh("ip link add last type bridge");
    monitor.assert_no_line_before(": npi", ": last");
    assert_eq!(site.host.sh("ip -o link show type veth").trim(), "");
    site.host.netpipe("list").status(0).stdout_lacks(&web.name);
}
