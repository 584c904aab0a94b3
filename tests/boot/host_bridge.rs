//! Containers and a tunnel on a bridge that the host's network manager owns, with the host's card
//! and address. The same disturbances happen first without netpipe, and the router counts lost pings.

use std::collections::BTreeSet;
use std::thread;

use crate::machine::{LAN_ADDRESS, Machine, ROUTER_ADDRESS};

/// The router sends ten pings a second. This allows for a manager that a busy machine delays.
const MAX_EXTRA_LOST_PINGS: u32 = 50;

const READ_LINKS: &str = r#"ip -j -d link | jq -c '.[] | select(.ifname != "docker0")
        | [.ifname, .address, .mtu, .master, .flags, .ifalias, .linkinfo.info_data.vlan_filtering]'
    ip -4 -br address show br0
    ip -4 route | grep -v docker0
    bridge -j vlan show | jq -c '.[] | select(.ifname != "docker0")'
    cat /sys/class/net/br0/addr_assign_type
    # A bridge whose MTU was ever set no longer follows its card.
    ip link set eth0 mtu 1400; cat /sys/class/net/br0/mtu; ip link set eth0 mtu 1500"#;

/// The kernel of `scripts/vm --light` has VLANs, but not the tables that Docker's own networks need.
const START_DOCKER: &str = r#"unshare -n nft add table ip probe || {
        mkdir -p /etc/docker
        echo '{"iptables": false, "ip6tables": false}' >/etc/docker/daemon.json
        systemctl stop docker docker.socket
        systemctl reset-failed
        systemctl start docker
    }"#;

struct Manager {
    /// Configures and starts the manager.
    set_up: String,
    restart: &'static str,
    /// Commands that remove the bridge, each with the one that restores it.
    down_and_up: &'static [(&'static str, &'static str)],
}

/// Returns how many pings the host misses from the start of `work` until it answers again.
fn count_lost_pings(machine: &Machine, work: impl FnOnce()) -> u32 {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("log");
    let log = log.display();
    // The pings also end if `work` panics, because that removes the directory.
    let ping = format!(
        "ping -O -i 0.1 {LAN_ADDRESS} >{log} & while [ -e {log} ]; do sleep 0.1; done; kill $!"
    );
    std::fs::write(log.to_string(), "").unwrap();

    thread::scope(|scope| {
        let _directory = directory;
        scope.spawn(|| machine.run_on_router(&ping).status(0));
        machine.until_on_router(&format!("grep -q icmp_seq {log}"));
        work();
        machine.until_on_router(&format!(
            "ping -c 1 -W 1 {LAN_ADDRESS}; tail -n 1 {log} | grep 'bytes from'"
        ));

        let text = std::fs::read_to_string(log.to_string()).unwrap();
        let answers = text.lines().filter(|line| line.contains("bytes from"));
        let read_number =
            |line: &str| line.split_once("icmp_seq=")?.1.split(' ').next()?.parse().ok();
        let answered: BTreeSet<u32> = answers.filter_map(read_number).collect();
        answered.last().unwrap() - u32::try_from(answered.len()).unwrap()
    })
}

/// Runs each disturbance, and returns its name and its lost pings. `while_down` runs while the
/// bridge is away, which is the administrator's time and is not counted.
fn disturb(
    machine: &Machine,
    manager: &Manager,
    while_down: impl Fn(),
    after_each: impl Fn(),
) -> Vec<(&'static str, u32)> {
    let mut losses = Vec::new();
    let mut measure = |name, work: &dyn Fn()| {
        losses.push((name, count_lost_pings(machine, work)));
        after_each();
    };

    measure(manager.restart, &|| drop(machine.sh(manager.restart)));
    for &(down, up) in manager.down_and_up {
        machine.sh(down);
        while_down();
        measure(up, &|| drop(machine.sh(up)));
    }
    measure("reboot", &|| machine.reboot());
    losses
}

fn leaves_the_bridge_to(manager: &Manager) {
    let machine = Machine::start();
    machine.sh(START_DOCKER);
    machine.sh(&manager.set_up);
    let await_route = || drop(machine.until("ip route get 198.51.100.1 | grep 'dev br0 '"));
    await_route();
    let plain_losses = disturb(&machine, manager, || {}, await_route);
    machine.sh("images docker");
    let links = machine.sh(READ_LINKS);

    let has_vlans = machine.sh("unshare -n sh -c 'ip link add p type bridge vlan_filtering 1; ip -d link' | grep -c 'vlan_filtering 1' || true") == "1";
    machine.sh("netpipe setup");
    let lost = count_lost_pings(&machine, || {
        machine.sh(&format!(
            "docker network create -d netpipe -o bridge=br0 --subnet 192.0.2.0/24 --gateway {ROUTER_ADDRESS} lan
            run() {{ docker run -d --restart always --stop-timeout 1 --name \"$@\" busybox; }}
            run driven --network lan --ip 192.0.2.20
            run by-hand --network none
            run tagged --network none
            netpipe attach by-hand br0 10.1.0.5/24
            netpipe tunnel add vxlan vx10 --remote {ROUTER_ADDRESS} --vni 10 --bridge br0"
        ));
        if has_vlans {
            machine.sh("netpipe attach tagged br0 10.2.0.1/24 --vlan 10 --vlan-filtering
                netpipe attach by-hand br0 10.2.0.2/24 --vlan 10");
        }
    });
    assert_eq!(lost, 0, "pings lost while attaching");
    machine
        .run_on_router(&format!(
            "echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore # Or the gateway is behind the tunnel too.
            ip link add vx10 up type vxlan id 10 remote {LAN_ADDRESS} dstport 4789
            ip address add 10.1.0.254/24 dev vx10"
        ))
        .status(0);

    let await_containers = || {
        await_route();
        machine.until_on_router("ping -c 1 -W 1 192.0.2.20; ping -c 1 -W 1 10.1.0.5");
        if has_vlans {
            machine.until("docker exec tagged ping -c 1 -W 1 10.2.0.2");
        }
        machine.until("netpipe check");
        machine.sh("! ip link show br0 | grep netpipe");
        machine.assert_no_failed_units();
    };
    let await_waiting = || {
        machine.until("netpipe status | grep 'waits for `br0`'");
        machine.run("netpipe check --repair").status(1);
        machine.sh("! ip link show up | grep ' br0:'");
    };
    await_containers();
    let losses = disturb(&machine, manager, await_waiting, await_containers);
    eprintln!("lost pings without netpipe: {plain_losses:?}\nwith netpipe: {losses:?}");
    for ((name, plain), (_, lost)) in plain_losses.into_iter().zip(losses) {
        assert!(lost <= plain + MAX_EXTRA_LOST_PINGS, "{name}: {lost} pings lost, not {plain}");
    }

    let lost = count_lost_pings(&machine, || {
        machine.sh("netpipe tunnel del vx10
            netpipe detach by-hand --all
            netpipe detach tagged --all
            docker rm -f driven by-hand tagged
            docker network rm lan
            netpipe setup --undo");
    });
    assert_eq!(lost, 0, "pings lost while undoing");
    assert_eq!(machine.sh(READ_LINKS), links);
}

#[test]
fn network_manager_keeps_its_bridge() {
    leaves_the_bridge_to(&Manager {
        set_up: format!(
            "umask 077
            printf '%s\\n' '[main]' 'no-auto-default=*' >/etc/NetworkManager/conf.d/no-default.conf
            cd /etc/NetworkManager/system-connections
            nmcli --offline connection add type bridge con-name br0 ifname br0 bridge.stp no \
              connection.autoconnect-slaves 1 ipv4.method manual ip4 {LAN_ADDRESS}/24 \
              gw4 {ROUTER_ADDRESS} >br0.nmconnection
            nmcli --offline connection add type ethernet con-name eth0 ifname eth0 \
              connection.master br0 connection.slave-type bridge >eth0.nmconnection
            systemctl -q enable NetworkManager-wait-online
            systemctl -q enable --now NetworkManager"
        ),
        restart: "systemctl restart NetworkManager; nm-online -s",
        down_and_up: &[("nmcli connection down br0", "nmcli connection up br0")],
    });
}

#[test]
fn networkd_keeps_its_bridge() {
    leaves_the_bridge_to(&Manager {
        set_up: format!(
            "cd /etc/systemd/network
            printf '%s\\n' '[NetDev]' Name=br0 Kind=bridge >50-br0.netdev
            printf '%s\\n' '[Match]' Name=eth0 '[Network]' Bridge=br0 >50-eth0.network
            printf '%s\\n' '[Match]' Name=br0 '[Network]' Address={LAN_ADDRESS}/24 \
              Gateway={ROUTER_ADDRESS} >50-br0.network
            systemctl -q enable systemd-networkd-wait-online
            systemctl -q enable --now systemd-networkd"
        ),
        restart: "systemctl restart systemd-networkd; networkctl reconfigure br0",
        down_and_up: &[
            ("networkctl down br0", "networkctl up br0"),
            ("networkctl delete br0", "systemctl restart systemd-networkd"),
        ],
    });
}

#[test]
fn ifupdown_keeps_its_bridge() {
    leaves_the_bridge_to(&Manager {
        set_up: format!(
            "printf '%s\\n' 'auto br0' 'iface br0 inet static' \
              ' address {LAN_ADDRESS}/24' ' gateway {ROUTER_ADDRESS}' \
              ' pre-up ip link add br0 type bridge' ' pre-up ip link set eth0 up master br0' \
              ' post-down ip link del br0' >/etc/network/interfaces
            systemctl -q enable --now networking"
        ),
        restart: "systemctl restart networking",
        down_and_up: &[("ifdown br0", "ifup br0")],
    });
}
