//! A Docker network across two hosts, each with its own engine.

use super::compose::gre::Underlay;
use super::network::DriverFixture;

#[test]
fn containers_of_two_hosts_share_a_network_in_a_vxlan() {
    let (one, two) = (DriverFixture::new(None), DriverFixture::new(None));
    let _underlay = Underlay::create_between(&one.host, &two.host);
    let before = one.host.snapshot();
    let mut containers = Vec::new();
    for (site, own, far) in [(&one, 1, 2), (&two, 2, 1)] {
        site.create_network(&format!(
            "--internal --ipam-driver netpipe --subnet 10.110.0.0/24 \
             -o vni=5010 -o remote=192.0.2.{far} lan"
        ));
        let options = format!("--network lan --ip 10.110.0.{}", own + 10);
        let container = site.engine.run(&options);
        site.agent.wait_for_line(&format!("attached: {} ", container.name));
        containers.push(container);
    }
    let far = "ping -c 1 -w 10 10.110.0.12";
    containers[0].run_cli_with_args("exec", far);
    // Packets of the interface's full MTU fit into the tunnel.
    containers[0].run_cli_with_args("exec", "ping -c 1 -w 10 -s 1422 10.110.0.12");
    one.host.netpipe("tunnel list").status(0).stdout_has("192.0.2.2");
    drop(containers);
    for site in [&one, &two] {
        site.engine.run_cli("network rm lan").status(0);
        assert_eq!(site.host.dump_store(), []);
    }
    before.assert_same(&one.host.snapshot());
}

/// On Open vSwitch, which needs neither VLANs nor GRE from the kernel.
#[test]
fn networks_in_two_vlans_share_the_trunk_of_a_mesh() {
    let mut site = DriverFixture::new(None);
    site.host.start_ovs();
    site.restart_agent("");
    site.agent.wait_for_line("connected: ");
    site.host
        .sh("ip link add up0 type veth peer name up1 && ip address add 192.0.2.1/24 dev up0 && \
         ip link set up0 up && ip link set up1 up");
    let options = "--internal -o link=ovs:ovs0 -o key=7 -o remote=192.0.2.2,192.0.2.3";
    site.create_network(&format!("{options} -o vlan=10 -o trunk=10 acme"));
    site.create_network(&format!("{options} -o vlan=20 -o trunk=10,20 emca"));
    site.engine
        .run_cli(&format!("network create -d netpipe {options} -o vlan=30 -o trunk=10 lost"))
        .status(1)
        .stderr_has("lacks the network's VLAN 30");
    site.engine
        .run_cli(&format!("network create -d netpipe {options} lost"))
        .status(1)
        .stderr_has("carries only the VLANs 10,20");
    site.engine.run_cli("network rm acme").status(0);
    let trunks = site.host.vsctl("--bare --columns=trunks find Port protected=true");
    assert_eq!(trunks, "10 20\n\n10 20\n");
    site.engine.run_cli("network rm emca").status(0);
    assert_eq!(site.host.vsctl("list-br"), "");
}
