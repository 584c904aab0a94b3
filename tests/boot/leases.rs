//! The leases of containers are renewed on a host as systemd runs it, where Podman has no socket.

use crate::machine::Machine;

const QUADLET: &str = "[Container]
ContainerName=quadlet
Image=localhost/busybox
Network=none
Annotation=\"netpipe.attach=br0 dhcp\"
";

/// A lease of an hour that is due every three seconds. It cannot run out in a slow test, so only a
/// renewal gives it a later time.
const SERVER: &str = "systemd-run -q dnsmasq -k -C /dev/null -p 0 -u root --pid-file= --leasefile-ro \
    --no-ping -i br0 --bind-interfaces --dhcp-range=10.7.0.100,10.7.0.150,1h --dhcp-option=option:T1,3";

/// Waits until all `count` leases have been renewed after now.
#[track_caller]
fn are_renewed(machine: &Machine, count: usize) {
    let now = machine.sh("date +%s");
    machine.until(&format!(
        "netpipe dhcp list --json | tee /dev/stderr |
           jq -e 'length == {count} and all(.obtained > {now} + 1 and .holder != null)'"
    ));
}

#[test]
fn every_lease_is_renewed_with_the_agent_and_without() {
    let machine = Machine::start();
    machine.write("/etc/containers/systemd/quadlet.container", QUADLET);
    machine.sh(&format!(
        "images; netpipe setup; netpipe bridge add br0 --address 10.7.0.1/24; {SERVER}
        systemctl daemon-reload
        systemctl enable --now netpipe-agent.socket netpipe-agent.service
        podman run -d --name annotated --network none --annotation 'netpipe.attach=br0 dhcp' localhost/busybox
        systemctl start quadlet
        docker run -d --name by-hand --network none busybox
        netpipe attach by-hand br0 dhcp"
    ));
    are_renewed(&machine, 3);
    let processes = "pgrep -ax netpipe | grep -cv dns-server";
    assert_eq!(machine.sh(processes), "1", "the agent alone renews them");
    machine.sh("systemctl restart quadlet netpipe-agent");
    are_renewed(&machine, 3);
    machine.sh("netpipe check");

    machine.sh("netpipe detach by-hand
        systemctl stop netpipe-agent.socket netpipe-agent.service
        podman restart -t 0 annotated; systemctl restart quadlet");
    are_renewed(&machine, 2);
    machine.sh(
        "systemctl start netpipe-agent; kill -KILL $(netpipe dhcp list --json | jq .[].holder)",
    );
    are_renewed(&machine, 2);
    machine.until(&format!("{processes} | grep -x 1"));
}
