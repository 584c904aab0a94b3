//! The option `exit` of a Docker network, and the DNS of its containers.

use std::net::TcpListener;

use nix::sys::signal::Signal;

use super::tenants::{create_external_netns, run_in_new_container, start_fixture};
use crate::dns::process::{signal_dns, wait_for_dns_exit};
use crate::dns::start_dnsmasq_in;
use crate::docker::engine::skip_unless_docker_28;

#[test]
fn a_docker_network_gives_its_tenant_an_exit() {
    skip_unless_docker_28();
    let mut site = start_fixture();
    let world = create_external_netns(&site);
    site.host.sh("ip address add 192.0.2.11/24 dev out0");
    let _dns = start_dnsmasq_in(&world, "--listen-address=192.0.2.2 --address=/test/192.0.2.2");
    let listener = world.run(|| TcpListener::bind("192.0.2.2:80")).unwrap();
    let create =
        |options: &str| site.engine.run_cli(&format!("network create -d netpipe {options}"));
    create("-o exit=out0 mail").status(1).stderr_has("needs the option `tenant`");
    create("-o tenant=mail -o exit=out9 mail").status(1).stderr_has("no link `out9`");
    create("-o tenant=mail -o exit=192.0.2.11 mail").status(0);

    run_in_new_container(&site, "--network mail --dns 192.0.2.2", "nc -w 20 far.test 80 -e true")
        .status(0);
    assert_eq!(listener.accept().unwrap().1.ip().to_string(), "192.0.2.11");
    create("-o tenant=mail -o exit=out0 more").status(1).stderr_has("has the exit `192.0.2.11`");

    // Docker's DNS server queries a loopback resolver from the host, so it stays blocked even
    // without netpipe's server.
    let run =
        "run -d --stop-timeout 0 --name web --network mail --dns 192.0.2.2 local/busybox sleep 999";
    site.engine.run_cli(run).status(0);
    site.agent.wait_for_line("attached: web ");
    let connect = |to: &str| site.engine.run_cli(&format!("exec web nc -w 20 {to} 80 -e true"));
    connect("far.test").status(0);
    site.agent.kill();
    signal_dns(&site.host, Signal::SIGKILL);
    wait_for_dns_exit(&site.host);
    connect("far.test").status(1).stderr_has("bad address");
    connect("192.0.2.2").status(0);
    site.restart_agent("");
    site.agent.wait_for_line("connected: ");
    site.engine.run_cli("rm -f web").status(0);
}
