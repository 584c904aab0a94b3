//! A repeated command finishes a killed one, also without `--exact`.

use crate::support::{Host, needs};

/// Kills `change` at each step and repeats it. `reset` leads to the state before the change.
fn kill_and_repeat(host: &Host, reset: &str, change: &str) {
    let mut step = 1;
    loop {
        host.netpipe(reset).status(0);
        let killed = host.command(change).inject_fault(&format!("kill:{step}")).run();
        if killed.signal().is_none() {
            killed.status(0);
            break;
        }

        eprintln!("`{change}` was killed at step {step}");
        host.netpipe(change).status(0);
        host.netpipe("check").status(0);
        assert_eq!(host.netpipe(format!("{change} --dry-run")).status(0).out, "");
        step += 1;
    }
    assert!(step > 1, "`{change}` has no step");
}

fn create_host_with_member() -> Host {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("bridge add br0").status(0);
    host.netpipe(
        "network add lan --bridge br0 --subnet 10.0.0.0/24 --gateway 10.0.0.1 --default-route",
    )
    .status(0);
    host.netpipe("attach netns:web net:lan 10.0.0.5/24 --no-probe").status(0);
    host
}

#[test]
fn repeating_a_killed_bridge_add_finishes_it() {
    let host = create_host_with_member();
    for option in ["--mac 02:00:00:00:00:02", "--mtu 1400", "--address 10.3.0.1/24"] {
        let reset = "bridge add br0 --address 10.2.0.1/24 --exact";
        kill_and_repeat(&host, reset, &format!("bridge add br0 {option}"));
    }
}

#[test]
fn repeating_a_killed_bridge_port_add_finishes_it() {
    let host = create_host_with_member();
    host.sh("ip link add nic0 type veth peer name wire0");
    let add = "bridge port add br0 nic0";
    host.netpipe(add).status(0);
    kill_and_repeat(&host, "bridge port del br0 nic0", add);
}

#[test]
fn repeating_a_killed_network_add_finishes_it() {
    let via = |gateway| format!("network add lan --subnet 10.0.0.0/24 --gateway {gateway}");
    kill_and_repeat(&create_host_with_member(), &via("10.0.0.1"), &via("10.0.0.254"));
}

#[test]
fn repeating_a_killed_tunnel_add_finishes_it() {
    if !needs("vxlan") {
        return;
    }
    let host = create_host_with_member();
    host.sh("ip link add eth0 up type veth peer name far0 && ip link set far0 up && ip address add 192.0.2.1/24 dev eth0");
    let reset = "tunnel add vxlan wan --bridge br0 --remote 192.0.2.2 --vni 7 --exact";
    for option in ["--vni 8", "--remote 192.0.2.3"] {
        kill_and_repeat(&host, reset, &format!("tunnel add vxlan wan {option}"));
    }
}
