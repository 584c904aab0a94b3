//! Engines' calls and discovery requests wait for a restarting agent or store.

use crate::machine::{Addressing, Machine, NetworkConfigTool};

const AGENT: &str = "$(systemctl show -P MainPID netpipe-agent)";
const KEPT: &str = "$(systemctl show -P NFileDescriptorStore netpipe-agent)";
const RESTARTS: &str = "$(systemctl show -P NRestarts netpipe-agent)";

/// The only manager of a fabric, with a container in the network `shop`. The agent reads variables from /run/fault.
fn manager() -> Machine {
    let machine = Machine::start();
    machine.configure_eth0(NetworkConfigTool::Networkd, Addressing::Static);
    machine.sh(
        "images; mkdir -p /run/systemd/system/netpipe-agent.service.d
        printf '[Service]\nEnvironmentFile=-/run/fault\n' >/run/systemd/system/netpipe-agent.service.d/fault.conf
        netpipe setup; netpipe fabric init --transport vxlan; netpipe network add shop --tenant acme --subnet 10.9.0.0/24",
    );
    machine.sh("docker run -d --name first --network shop busybox");
    machine.until("netpipe list | grep first");
    machine
}

#[test]
fn the_next_agent_finishes_a_call_that_was_cut_off() {
    let machine = manager();
    for step in (1..).step_by(3) {
        let said = machine.sh(&format!(
            "echo NETPIPE_FAULT=kill:{step} >/run/fault; systemctl restart netpipe-agent; rm /run/fault
            docker run --rm --network name=shop,driver-opt=com.docker.network.endpoint.ifname=lan0 -p 80:80 \
              -l netpipe.service=web -l netpipe.in=first busybox sh -ec 'ip link show lan0; ping -c 1 -w 9 first' >&2
            echo {RESTARTS}"
        ));
        if said.trim() == "0" {
            assert!(step > 3, "no agent was killed at step {step}");
            break;
        }
    }
    // A call that kills every agent eventually fails.
    machine.sh("echo NETPIPE_FAULT=kill:1 >/run/fault; systemctl restart netpipe-agent
        if docker run --rm --network shop busybox true; then false; fi
        rm /run/fault; systemctl restart netpipe-agent");
    machine.until(&format!("netpipe gc; netpipe check; test {KEPT} = 0"));
}

#[test]
fn the_next_agent_gets_the_sockets_of_published_ports() {
    let machine = manager();
    machine.sh("docker run -d --name web --network shop -p 8080:80 -p 8080:80/udp busybox");
    // The new agent starts only if both ports are still taken.
    machine.write(
        "/run/systemd/system/netpipe-agent.service.d/taken.conf",
        "[Service]\nExecStartPre=sh -c '! busybox httpd -p 8080 && grep :1F90 /proc/net/udp'\n",
    );
    machine.sh("systemctl daemon-reload; systemctl restart netpipe-agent");
    machine.until(&format!("test {KEPT} = 0"));
    machine.run("busybox httpd -p 8080").status(1);
    machine.sh("docker stop -t 0 web; docker run --rm -p 8080:80 -p 8080:80/udp busybox true");
}

#[test]
fn container_start_waits_for_a_briefly_unavailable_store() {
    let machine = manager();
    let docker = "docker run --rm --network shop busybox ping -c 1 -w 9 10.9.0.1";
    let podman = "podman run --rm --cap-add NET_RAW --network none --device netpipe/net=shop busybox ping -c 1 -w 9 10.9.0.1";
    for fault in [
        "systemctl kill -s KILL netpipe-agent",
        "systemctl restart --no-block netpipe-agent",
        "kill -KILL $(pgrep -x netpipe-member)",
        "kill -STOP $(pgrep -x netpipe-member)",
    ] {
        machine.sh(&format!("{fault}; {podman} & {docker}; wait $!"));
        machine.until("netpipe fabric status");
    }
    // A long outage is not waited for.
    machine.sh("member=$(readlink /proc/$(pgrep -x netpipe-member)/exe); mv $member /root; kill $(pgrep -x netpipe-member)");
    machine.until(
        "ls /var/lib/netpipe/locks/silence-*; touch -d '-1 min' /var/lib/netpipe/locks/answered-*",
    );
    let late = machine.run(&format!("timeout 20 {docker}"));
    late.status(125).stderr_has("does not respond");
}

#[test]
fn next_agent_answers_pending_discovery_requests() {
    let machine = manager();
    machine.sh("docker run -d --name proxy --network shop -l netpipe.discovery=true busybox");
    machine.until(&format!("test {KEPT} = 2"));
    // One request is half read, and the other not even accepted.
    machine.write(
        "/root/ask",
        &format!(
            r"exec 3<>/dev/tcp/127.0.0.11/2375; printf 'GET /containers/json HTTP/1.0\r\n' >&3
            until test {KEPT} = 3; do sleep 0.1; done
            kill -STOP {AGENT}
            exec 4<>/dev/tcp/127.0.0.11/2375; printf 'GET /containers/json HTTP/1.0\r\n\r\n' >&4
            printf '\r\n' >&3
            systemctl kill -s KILL netpipe-agent
            grep /first <&3; grep /first <&4"
        ),
    );
    machine.until("docker exec proxy wget -qO- 127.0.0.11:2375/containers/json | grep /first");
    machine.sh("nsenter -n -t $(docker inspect -f '{{.State.Pid}}' proxy) bash -ex /root/ask");
    // The discovery client exits while the agent hangs.
    machine.sh(&format!("kill -STOP {AGENT}; docker stop -t 0 proxy"));
    machine.until(&format!("test {KEPT} = 0"));
}

#[test]
fn a_frozen_member_unit_is_restarted_and_an_idle_agent_is_not() {
    let machine = Machine::start();
    machine.sh(
        "netpipe setup; netpipe setup --member -- --name a; kill -STOP $(pgrep -x netpipe-member)",
    );
    machine.until("test $(systemctl show -P NRestarts netpipe-member) = 1");
    machine.until(&format!("netpipe network add shop; test {RESTARTS} = 0"));
}
