//! Containers have the same addresses after a boot.
//!
//! The first address of each network is free by then, so a container that has lost its own shows it.

use crate::machine::{Addressing, Machine, NetworkConfigTool};

/// Sets netpipe up with the network `lan`, and runs lines while its first address is reserved.
fn with_containers(lines: &str) -> Machine {
    let machine = Machine::start();
    machine.configure_eth0(NetworkConfigTool::Networkd, Addressing::Static);
    machine.sh(&format!(
        "netpipe setup
        netpipe network add lan --bridge br0 --subnet 10.0.0.0/24 --gateway 10.0.0.1
        netpipe ip reserve lan 10.0.0.2
        {lines}
        netpipe ip release lan 10.0.0.2"
    ));
    machine
}

const DOCKER_NETWORK: &str = "docker network create -d netpipe --ipam-driver netpipe \
    --subnet 10.0.0.0/24 -o network=lan --internal";

/// The addresses that containers have inside, each given as `ENGINE:NAME`.
fn addresses(machine: &Machine, containers: &str) -> String {
    machine.until(&format!(
        "for one in {containers}; do
          address=$(${{one%:*}} exec ${{one#*:}} ip -o -4 addr | grep -o 'inet 10\\S*')
          echo $one $address
        done"
    ))
}

/// Waits until exactly `count` addresses of `lan` are taken.
fn await_taken(machine: &Machine, count: usize) {
    machine.until(&format!(
        "netpipe ip list lan >&2; test $(netpipe ip list lan | grep -c '^lan ') = {count}"
    ));
}

/// Docker 28 does not say who asks for an address. So that no order of starts can confuse the
/// containers, each has a Docker network of its own.
#[test]
fn dockers_containers_keep_their_addresses() {
    let machine = with_containers(&format!(
        "images docker
        {DOCKER_NETWORK} linked
        docker run -d --restart always --network linked --name linked busybox
        docker run -d --restart always --network linked --name fixed --ip 10.0.0.9 busybox
        docker network create -d macvlan -o parent=eth0 --ipam-driver netpipe \
          --subnet 10.0.0.0/24 --gateway 10.0.0.1 --internal own
        docker run -d --restart always --network own --name own busybox"
    ));
    let all = "docker:linked docker:fixed docker:own";
    machine.until("netpipe ip list lan | grep 'container own$'");
    let before = addresses(&machine, all);
    let is_as_before = || {
        assert_eq!(addresses(&machine, all), before);
        await_taken(&machine, 3);
        machine.until("netpipe check");
    };
    machine.reboot();
    is_as_before();
    machine
        .run("journalctl -b -1 -u docker")
        .stdout_has("Daemon shutdown complete")
        .stdout_lacks("Force shutdown")
        // Docker logs this after waiting in vain for the agent's event stream to end.
        .stdout_lacks("Error shutting down http server");
    machine.power_cycle();
    is_as_before();

    // Simulate a release of the addresses by Docker that netpipe's records have missed.
    machine.sh("systemctl stop netpipe-agent
        cp -a /var/lib/netpipe /root/records
        systemctl start netpipe-agent
        systemctl stop docker.socket docker
        systemctl stop netpipe-agent.socket netpipe-agent
        rm -r /var/lib/netpipe
        mv /root/records /var/lib/netpipe");
    machine.power_cycle();
    is_as_before();
    machine.assert_no_failed_units();
}

/// A unit between the agent and the containers, which delays boot and shutdown for longer than a
/// removed container keeps its addresses.
const SLOW: &str = "[Unit]
After=netpipe-agent.service docker.service podman.socket
Before=hooked.service plugged.service docker-run.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'test ! -e /root/slow || sleep 13'
ExecStop=sleep 13
[Install]
WantedBy=multi-user.target
";

const DOCKER_RUN: &str = "[Unit]
After=docker.service
[Service]
ExecStartPre=-docker rm -f docker-run
ExecStart=docker run --rm --name docker-run --network linked busybox
ExecStop=docker stop docker-run
SuccessExitStatus=143
[Install]
WantedBy=multi-user.target
";

#[test]
fn services_that_remove_their_containers_keep_their_addresses() {
    let machine = with_containers(&format!(
        "images
        systemctl -q enable --now podman.socket
        mkdir -p /usr/local/libexec/netavark /etc/containers/systemd
        ln -s /usr/local/bin/netpipe /usr/local/libexec/netavark
        {DOCKER_NETWORK} linked
        quadlet() {{
          printf '%s\\n' [Container] Image=localhost/busybox ContainerName=\"$@\" \
            [Install] WantedBy=multi-user.target >/etc/containers/systemd/$1.container
        }}
        quadlet hooked Network=none AddDevice=netpipe/net=lan
        quadlet dropped Network=none AddDevice=netpipe/net=lan
        quadlet plugged Network=lan
        echo \"{SLOW}\" >/etc/systemd/system/slow.service
        echo \"{DOCKER_RUN}\" >/etc/systemd/system/docker-run.service
        systemctl daemon-reload
        systemctl -q enable --now slow docker-run
        systemctl start hooked dropped plugged
        timeout 120 sh -c 'until docker exec docker-run true; do sleep 0.2; done'"
    ));
    let all = "podman:hooked podman:plugged docker:docker-run";
    let before = addresses(&machine, all);
    machine.until("netpipe list | grep docker-run");
    machine.sh("touch /root/slow; rm /etc/containers/systemd/dropped.container");
    machine.reboot();
    assert_eq!(addresses(&machine, all), before);
    // The service that has not come back loses its address when the boot is over.
    await_taken(&machine, 3);
    machine.power_cycle();
    assert_eq!(addresses(&machine, all), before);
    machine.until("netpipe check");
    machine.assert_no_failed_units();
}
