//! The option `exit` of a Docker network, and the DNS of its containers.

use std::net::TcpListener;

use nix::sys::signal::Signal;

use super::tenants::{first, site, world};
use crate::dns::dnsmasq_in;
use crate::dns::process::{await_dns_end, signal_dns};
use crate::docker::engine::needs_docker_28;

#[test]
fn a_docker_network_gives_its_tenant_an_exit() {
    needs_docker_28();
    let mut site = site();
    let world = world(&site);
    site.host.sh("ip address add 192.0.2.11/24 dev out0");
    let _dns = dnsmasq_in(
        &world,
        "--listen-address=192.0.2.2 --address=/test/192.0.2.2",
    );
    let listener = world.run(|| TcpListener::bind("192.0.2.2:80")).unwrap();
    let create = |options: &str| {
        site.engine
            .client(&format!("network create -d netpipe {options}"))
    };
    create("-o exit=out0 mail")
        .status(1)
        .stderr_has("needs the option `tenant`");
    create("-o tenant=mail -o exit=out9 mail")
        .status(1)
        .stderr_has("no link `out9`");
    create("-o tenant=mail -o exit=192.0.2.11 mail").status(0);

    first(
        &site,
        "--network mail --dns 192.0.2.2",
        "nc -w 20 far.test 80 -e true",
    )
    .status(0);
    assert_eq!(listener.accept().unwrap().1.ip().to_string(), "192.0.2.11");
    create("-o tenant=mail -o exit=out0 more")
        .status(1)
        .stderr_has("has the exit `192.0.2.11`");

    // Docker's server asks a resolver on the loopback from the host, so it stays closed without netpipe's.
    let run =
        "run -d --stop-timeout 0 --name web --network mail --dns 192.0.2.2 local/busybox sleep 999";
    site.engine.client(run).status(0);
    site.agent.awaits("attached: web ");
    let connect = |to: &str| {
        site.engine
            .client(&format!("exec web nc -w 20 {to} 80 -e true"))
    };
    connect("far.test").status(0);
    site.agent.kill();
    signal_dns(&site.host, Signal::SIGKILL);
    await_dns_end(&site.host);
    connect("far.test").status(1).stderr_has("bad address");
    connect("192.0.2.2").status(0);
    site.renew_agent("");
    site.agent.awaits("connected: ");
    site.engine.client("rm -f web").status(0);
}
