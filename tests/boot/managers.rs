//! A bridged interface beside systemd-networkd, NetworkManager and ifupdown.

use crate::machine::{Addressing, LAN_ADDRESS, Machine, NetworkConfigTool, ROUTER_ADDRESS};

const TAKE: &str = "netpipe bridge add br0; netpipe bridge port add br0 eth0 --take-address";

/// A machine with netpipe's units and without engines, which only take time.
fn machine(manager: NetworkConfigTool, addressing: Addressing) -> Machine {
    let machine = Machine::start();
    machine.sh("systemctl -q mask --now docker.socket docker containerd");
    machine.configure_eth0(manager, addressing);
    machine.sh("netpipe setup");
    machine
}

/// The commands that a warning proposes.
#[track_caller]
fn proposed(warning: &str) -> &str {
    let found = warning.split_once("run these commands as root:\n");
    found.unwrap_or_else(|| panic!("{warning}")).1
}

#[track_caller]
fn is_on_the_lan(machine: &Machine) {
    machine.until(&format!(
        "ip link show eth0 | grep 'master br0 '
        ip route get 198.51.100.1 | grep 'via {ROUTER_ADDRESS} dev br0 src {LAN_ADDRESS} '
        netpipe check"
    ));
    machine.until_on_router(&format!("ping -c 1 -W 1 {LAN_ADDRESS}"));
}

fn restart(manager: NetworkConfigTool) -> &'static str {
    match manager {
        NetworkConfigTool::Networkd => {
            "systemctl restart systemd-networkd; networkctl reconfigure eth0"
        }
        NetworkConfigTool::NetworkManager => "systemctl restart NetworkManager; nm-online -s",
        NetworkConfigTool::Ifupdown => "systemctl restart networking",
    }
}

/// The user ignores the warning for one boot, and then runs the commands that `doctor` shows.
fn ignored_and_then_followed(manager: NetworkConfigTool, addressing: Addressing, name: &str) {
    let machine = machine(manager, addressing);
    machine.run(TAKE).status(0).stderr_has(&format!("{name} still configures `eth0`"));
    machine.reboot();
    is_on_the_lan(&machine);
    machine.assert_no_failed_units();

    let advice = "netpipe doctor --json | jq -r '.[] | select(.check == \"network manager\").fix'";
    let commands = machine.until(&format!("{advice} | grep ."));
    machine.sh(&commands);
    is_on_the_lan(&machine);
    machine.reboot();
    is_on_the_lan(&machine);
    machine.sh(restart(manager));
    is_on_the_lan(&machine);
    machine.assert_no_failed_units();
    assert_eq!(machine.sh(advice), "");
    machine
        .run("netpipe bridge port del br0 eth0")
        .status(3)
        .stderr_has("the host would be off the LAN");
    if manager == NetworkConfigTool::NetworkManager {
        // NetworkManager deletes the bridge, which is its own by now.
        machine.sh("nmcli networking off");
        machine.until("(netpipe check || true) | grep 'it waits for .br0., which is missing'");
        machine.sh("nmcli networking on");
        is_on_the_lan(&machine);
    }
}

#[test]
fn take_address_works_beside_networkd_with_a_static_address() {
    ignored_and_then_followed(NetworkConfigTool::Networkd, Addressing::Static, "systemd-networkd");
}

#[test]
fn take_address_works_beside_network_manager_with_dhcp() {
    ignored_and_then_followed(
        NetworkConfigTool::NetworkManager,
        Addressing::Dhcp,
        "NetworkManager",
    );
}

#[test]
fn take_address_works_beside_ifupdown_with_a_static_address() {
    ignored_and_then_followed(NetworkConfigTool::Ifupdown, Addressing::Static, "ifupdown");
}

#[test]
fn host_is_reachable_after_lease_expiry_and_with_dhcp_on_the_bridge() {
    let machine = machine(NetworkConfigTool::Networkd, Addressing::Dhcp);
    let file = "{version: 1, bridges: {br0: {port: [{name: eth0, take-address: true}]}}}";
    machine.write("/root/lan.yaml", file);
    let warned = machine.run("netpipe apply -f /root/lan.yaml").status(0).err;
    assert_eq!(warned.matches("still configures").count(), 1, "{warned}");
    // Simulate the lease's expiry, for the kernel and for the DHCP client.
    machine.sh(&format!(
        "ip address del {LAN_ADDRESS}/24 dev br0
        networkctl reconfigure eth0"
    ));
    is_on_the_lan(&machine);

    machine.sh("sed -i s/eth0/br0/ /etc/systemd/network/50-eth0.network");
    machine.reboot();
    is_on_the_lan(&machine);
    machine.assert_no_failed_units();
    machine.sh("netpipe apply -f /root/lan.yaml");
}

#[test]
fn bridge_add_warns_about_a_networkd_file_that_matches_every_link() {
    let machine = machine(NetworkConfigTool::Networkd, Addressing::Static);
    let file = "/etc/systemd/network/99-all.network";
    machine.write(file, "[Match]\nType=ether bridge\nName=!docker0\n[Network]\nDHCP=yes\n");
    machine.sh("networkctl reload");
    let added = machine.run("netpipe bridge add br1 --address 10.1.0.1/24");
    let added = added.status(0).stderr_has(file);
    machine.sh(proposed(&added.err));
    machine
        .run("netpipe netns add blue; netpipe attach netns:blue br1 10.1.0.2/24")
        .status(0)
        .stderr("");
    machine.sh(restart(NetworkConfigTool::Networkd));
    machine.until("/usr/lib/systemd/systemd-networkd-wait-online --timeout 5");
    machine.until("netpipe check; ping -c 1 -W 1 10.1.0.2");
}
