//! Traffic keeps flowing while a container's attachment changes in place.

use std::net::UdpSocket;
use std::thread;
use std::time::Duration;

use super::site::{TenantFixture, publish_tcp_udp_args};
use crate::commands::network_changes::{read_addressing, run_without_loss};
use crate::support::Host;

const ATTACH: &str = "attach netns:web net:shop 10.1.0.5/24 fd00:10:1::5/64";
const NETWORKS: [&str; 2] = ["--tenant acme", "--bridge br0 --nat"];

#[test]
fn a_published_port_can_be_closed() {
    for network in NETWORKS {
        let mut site = TenantFixture::new();
        site.add_network("shop", "10.1.0.0", network);
        let kept = publish_tcp_udp_args("8080:80");
        site.attach(
            "web",
            "shop",
            "10.1.0.5",
            &format!("{kept} {}", publish_tcp_udp_args("9090:80")),
        );

        site.assert_reachability("far 192.168.7.2:9090 web");

        site.host.netpipe(format!("{ATTACH} {kept}")).status(0);
        site.assert_reachability("far 192.168.7.2:8080 web \n far 192.168.7.2:9090 -");
    }
}

#[test]
fn unaffected_connection_loses_no_packet_during_a_change() {
    for (network, (guards, removal)) in NETWORKS
        .into_iter()
        .zip([("--in any --out none", "--no-out"), ("--port-security", "--no-port-security")])
    {
        let mut site = TenantFixture::new();
        site.add_network("shop", "10.1.0.0", network);
        site.attach("web", "shop", "10.1.0.5", "-p 7007:7/udp");
        let host = &site.host;
        let [client, server] = ["far", "web"].map(|name| {
            let socket =
                host.get_container(name).namespaces().run(|| UdpSocket::bind("0.0.0.0:7")).unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            socket
        });

        for options in [
            "-p 9090:80 --alias www",
            "10.1.0.9/24 fd00:10:1::9/64",
            "--mtu 1400 --route 10.7.0.0/24,via=10.1.0.1",
            guards,
            removal,
        ] {
            let line = format!("{ATTACH} {options} -p 7007:7/udp --exact");
            let mut command = host.command(line).spawn_piped();
            // UDP does not retransmit, so one lost packet ends the exchange.
            while command.try_wait().unwrap().is_none() {
                client.send_to(b"?", "192.168.7.2:7007").unwrap();
                let (_, peer) = server.recv_from(&mut [0]).expect(options);
                server.send_to(b"!", peer).expect(options);
                client.recv(&mut [0]).expect(options);
                thread::yield_now();
            }
            let output = command.wait_with_output().unwrap();
            assert!(output.stdout.starts_with(b"updated: "), "{output:?}");
            host.netpipe("check").status(0);
        }
    }
}

#[test]
fn a_first_port_answers_although_a_later_interface_had_the_default_route() {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("blog", "10.2.0.0", "--tenant emca");
    site.attach("web", "shop", "10.1.0.5", "");
    site.host.netpipe("attach netns:web net:blog").status(0);

    site.host.netpipe(format!("{ATTACH} {} --exact", publish_tcp_udp_args("8080:80"))).status(0);
    site.assert_reachability("far 192.168.7.2:8080 web");
}

/// Kills a change, and its reversal, after each step. `db` must reach `address` of `web` in each of these states.
fn assert_reachable_at_each_step(host: &Host, address: &str, commands: &[String; 2]) {
    let [web, db] = ["web", "db"].map(|name| host.get_container(name));
    let results = commands.each_ref().map(|command| {
        host.netpipe(command).status(0);
        read_addressing(&web)
    });
    assert!(db.eventually_reaches(address));

    for step in 1.. {
        let mut is_complete = true;
        for (command, result) in commands.iter().zip(&results) {
            let fault = format!("kill:{step}");
            let child = host.command(command).env("NETPIPE_FAULT", &fault).spawn_piped();
            is_complete &= child.wait_with_output().unwrap().status.code().is_some();
            assert!(db.reaches(address), "{fault} in {command}");

            host.netpipe(command).status(0);
            assert_eq!(read_addressing(&web), *result, "{fault} in {command}");
        }
        if is_complete {
            break;
        }
    }
}

#[test]
fn an_address_stays_reachable_while_it_is_reordered_or_resized() {
    for (address, old, new) in [
        ("10.0.0.5", "10.0.0.5/24", "10.0.0.4/24 10.0.0.5/24"),
        ("fd00::5", "fd00::5/64", "fd00::5/60"),
    ] {
        let host = Host::new();
        host.add_container("web");
        host.add_container("db");
        host.netpipe("attach netns:db br0 10.0.0.9/24 fd00::9/64").status(0);

        let commands = [old, new].map(|it| format!("attach netns:web br0 {it} --exact"));
        assert_reachable_at_each_step(&host, address, &commands);
    }
}

#[test]
fn a_routed_member_stays_reachable_while_its_ipv6_subnet_is_resized() {
    let host = Host::new();
    let commands = [60, 64]
        .map(|length| format!("network add shop --tenant acme --subnet fd00::/{length} --exact"));
    host.netpipe(&commands[1]).status(0);
    for name in ["web", "db"] {
        host.add_container(name);
        host.netpipe(format!("attach netns:{name} net:shop")).status(0);
    }

    for command in commands {
        run_without_loss(&host, "fd00::2", &command);
    }
}

#[test]
fn the_host_cannot_change_to_a_subnet_that_it_routes_elsewhere() {
    let site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    let host = &site.host;
    host.netpipe("attach host net:shop fd00:10:1::5/64").status(0);
    host.sh("ip link add lan up type bridge && ip address add 10.1.0.200/24 dev lan");

    host.netpipe("attach host net:shop 10.1.0.5/24 --exact")
        .status(3)
        .stderr_has("already routes subnet 10.1.0.0/24");
    host.try_sh("ip address").stdout_has("fd00:10:1::5/").stdout_lacks("10.1.0.5/");
}
