//! `netpipe setup --undo`, and `--all`, which leaves a host as it was before netpipe.

use crate::machine::{Addressing, Machine, NetworkConfigTool};

/// Prints everything that netpipe could have changed. Counters and lifetimes are left out.
const STATE: &str = r"ip -br link; ip -br address; ip route show table all; ip -6 route show table all
    ip rule; ip -6 rule; ip netns; ip neighbour show nud permanent; tc qdisc; ss -Hlntu | sort
    nft -s list ruleset | grep -v '^#'; iptables -S; iptables -t nat -S
    sysctl -a 2>/dev/null | grep -E '^net\.(ipv[46]\.(conf|neigh|ip_)|bridge)'
    docker network ls --format '{{.Name}}'; podman network ls --format '{{.Name}}'
    find /etc /usr/local /usr/share/containers ! -type d | sort
    find /etc /run /var/lib -name '*netpipe*' ! -path '/run/log/*'
    systemctl list-units --all --no-legend 'netpipe*'; pgrep -l netpipe || true";

#[test]
fn one_command_leaves_the_host_as_it_was() {
    let machine = Machine::start();
    machine.configure_eth0(NetworkConfigTool::Networkd, Addressing::Static);
    // The engines create some of their own files and rules with their first container.
    machine.sh("images; ip link add nic1 up type veth peer name nic2; ip address add 198.51.100.9/24 dev nic1
        docker run --rm --network none busybox true; podman run --rm --network none busybox true");
    machine.until("! ip address | grep tentative");
    machine.sh(&format!("{{ {STATE}; }} >/root/before"));

    let set_up = machine.run("netpipe setup").status(0);
    set_up.stdout_has("next: netpipe network add shop");
    machine.sh("netpipe network add idle; netpipe network add shop --ipv6
        docker run -d --name web --network shop -p 8080:80 --stop-signal KILL busybox");
    machine.sh("netpipe setup --undo");
    let left = "docker network ls --filter driver=netpipe --format '{{.Name}}'";
    assert_eq!(machine.sh(left), "shop");
    let refused = machine.run("netpipe setup --undo --all --yes").status(3);
    refused.stderr_has("run `netpipe setup` first");

    machine.sh("netpipe setup; netpipe fabric init --transport vxlan");
    machine.until("netpipe network add lan --bridge br2 --subnet 10.2.0.0/24 --nat");
    machine.sh("netpipe ip reserve lan 10.2.0.9
        netpipe bridge add br0; netpipe bridge port add br0 nic1 --take-address
        netpipe tunnel add vxlan vx10 --remote 192.0.2.1 --vni 10 --bridge br1
        netpipe direct-route add 10.4.0.0/24 via 192.0.2.1
        docker run -d --name hooked --network none --device netpipe/net=lan --stop-signal KILL busybox
        podman run -d --name pod --network shop --stop-signal KILL busybox");
    machine
        .run("netpipe setup --undo --all")
        .status(2)
        .stdout_has("to remove: the whole fabric")
        .stdout_has("to remove: network lan\n")
        .stdout_has("to remove: Docker's network shop, which disconnects web\n")
        .stdout_has("to remove: tunnel vx10\n")
        .stderr_has("--yes");
    machine.until("netpipe check && netpipe fabric status");
    // As a voter leaves it when it loses its vote.
    machine.sh("mkdir -p /var/lib/netpipe/backups/member-1-2");

    machine.run("netpipe setup --undo --all --yes").status(0).stderr("");
    for container in ["docker exec web", "docker exec hooked", "podman exec pod"] {
        assert_eq!(machine.sh(&format!("{container} ls /sys/class/net")), "lo");
    }
    machine.sh("docker rm -f web hooked; podman rm -f pod");
    let is_as_before = format!("{{ {STATE}; }} | diff /root/before - >&2");
    machine.until(&is_as_before);
    machine.sh("netpipe setup --undo --all --yes");
    machine.sh(&is_as_before);
    machine.assert_no_failed_units();

    // This comes last, because Docker reorders its own rules at a restart.
    machine.sh("netpipe setup; netpipe network add shop");
    machine.sh("systemctl stop docker.socket docker");
    let refused = machine.run("netpipe setup --undo --all --yes").status(3);
    refused.stderr_has("start Docker first");
}
