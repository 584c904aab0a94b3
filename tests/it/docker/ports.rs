//! The forms of `docker run -p` on a tenant's network.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::net::{UnixListener, UnixStream};

use super::network::DriverFixture;
use super::tenants::{
    add_network, assert_datagram_arrives, create_external_netns, probe_source_address,
    read_published_ports, run_in_new_container, start_container, start_fixture,
};
use crate::support::poll::until;

/// The ports of a container, once the agent has recorded it under its name.
#[track_caller]
fn recorded(site: &DriverFixture, name: &str) -> Vec<String> {
    until(name, || {
        let all = read_published_ports(site, name);
        (!all.is_empty()).then_some(all).ok_or(())
    })
}

#[test]
fn every_publish_syntax_works_or_is_refused_with_the_reason() {
    let site = start_fixture();
    let world = create_external_netns(&site);
    add_network(&site, "back --tenant acme");
    add_network(&site, "front --tenant acme");
    add_network(&site, "six --tenant acme --ipv6");
    for (options, cause) in [
        ("front -p [2001:db8::1]:8080:80", "the network has no IPv6"),
        ("front -p 8080:80 -p [::]::81", "the network has no IPv6"),
        ("front --network back -p [::]:8080:80", "with --ipv6"),
        ("six -p [::1]:8080:80", "does not forward from there"),
        ("six -p [2001:db8::7]:8080:80", "not an address of this host"),
        ("front -p 8080-8081:80 -p 8080-8081:81-82", "no port from 8080 to 8081"),
    ] {
        let refused = run_in_new_container(&site, &format!("--network {options}"), "true");
        refused.status(125).stderr_has(cause);
    }

    // Docker connects `front` first, and that must not refuse the port of `six`.
    let options = "--network front --network six -p [2001:db8::1]:8080:80 \
                   -p 127.0.0.1:8081:81 -p [::1]:8081:81";
    let web = start_container(&site, "web", options);
    probe_source_address(&world, "[2001:db8::1]:8080", &web, 80);
    probe_source_address(site.host.namespaces(), "127.0.0.1:8081", &web, 81);

    let options = "--network front -p 10000-20000:10000-20000/udp -p 0.0.0.0:5060:5060 \
                   -p [::]:5060:5060 -p 192.0.2.1::7000-7099 -p 8081-8083:22";
    let phone = start_container(&site, "phone", options);
    assert_datagram_arrives(&world, "192.0.2.1:10000", &phone, 10000);
    assert_datagram_arrives(&world, "192.0.2.1:20000", &phone, 20000);
    probe_source_address(&world, "192.0.2.1:5060", &phone, 5060);
    probe_source_address(&world, "192.0.2.1:8082", &phone, 22);
    let all = recorded(&site, "phone");
    assert!(all.contains(&"10000-20000:10000-20000/udp".into()), "{all:?}");
    // The chosen ports are one range, or two if they pass the end of those that netpipe chooses from.
    assert!(all.len() <= 5, "{all:?}");
    let chosen = all.iter().find(|one| one.contains(":7000")).unwrap();
    let (chosen, _) = chosen.split_at("192.0.2.1:61100".len());
    probe_source_address(&world, chosen, &phone, 7000);
    until("all is in order", || site.host.netpipe("check").into_result());
    drop(phone);
    assert!(!site.host.sh("nft list table inet netpipe-nat").contains("udp . 20000"));
}

#[test]
fn a_tenant_and_dockers_bridge_share_the_hosts_ports() {
    let site = start_fixture();
    add_network(&site, "shop");
    let web = start_container(&site, "web", "--network shop -p 8080:80");
    let on_bridge = || run_in_new_container(&site, "--network bridge -p 8080:80", "true");
    on_bridge().status(125).stderr_has("address already in use");
    web.run_cli("restart -t 0");
    let listen = |port| site.host.namespaces().run(|| TcpListener::bind(("0.0.0.0", port)));
    listen(8080).unwrap_err();
    web.run_cli("stop -t 0");
    site.host.netpipe("attach host net:shop --in any").status(0);
    let other = start_container(&site, "other", "--network bridge -p 8080:80");

    // `host-gateway` leads to a server of the host, and still to Docker's port.
    let _own = listen(9000).unwrap();
    let _dockers = other.namespaces().run(|| TcpListener::bind("0.0.0.0:80")).unwrap();
    let script =
        "for to in 'gw 9000' 'gw 8080' 'host.docker.internal 9000'; do nc -w 3 $to -e true; done";
    let options = "--network shop --add-host gw:host-gateway";
    until(script, || run_in_new_container(&site, options, script).into_result());
}

/// From now on the agent gets no calls about ports, as from Docker 29 after a restart with `live-restore`.
fn withhold_calls_about_ports(site: &DriverFixture) {
    let socket = site.private.directory().join("plugins/netpipe.sock");
    let behind = socket.with_extension("behind");
    std::fs::rename(&socket, &behind).unwrap();
    let listener = UnixListener::bind(&socket).unwrap();
    let relay = move |mut docker: UnixStream| {
        let (mut reader, mut head) = (BufReader::new(docker.try_clone()?), String::new());
        while reader.read_line(&mut head)? > "\r\n".len() {}
        let length = head.lines().find_map(|it| it.strip_prefix("Content-Length: "));
        let mut body = vec![0; length.map_or(0, |text| text.parse().unwrap())];
        reader.read_exact(&mut body)?;
        if head.contains("ExternalConnectivity") {
            let done = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}";
            return docker.write_all(done.as_bytes());
        }
        let mut agent = UnixStream::connect(&behind)?;
        agent.write_all(&[head.as_bytes(), &body].concat())?;
        std::io::copy(&mut agent, &mut docker).map(drop)
    };
    // The thread runs until the test process exits.
    std::thread::spawn(move || listener.incoming().flatten().map(relay).for_each(drop));
}

#[test]
fn ports_follow_the_default_route_without_a_call_from_docker() {
    let site = start_fixture();
    let world = create_external_netns(&site);
    add_network(&site, "blog --tenant acme");
    add_network(&site, "shop --tenant acme");
    site.engine.run_cli("network create a-bridge").status(0);
    let options = "--network a-bridge --network blog --network shop -p 8080:80 --expose 81 -P";
    let web = start_container(&site, "web", options);
    site.wait_until_recorded(&web);
    withhold_calls_about_ports(&site);

    for network in ["a-bridge", "blog"] {
        web.run_cli(&format!("network disconnect {network}"));
        let all = recorded(&site, "web");
        probe_source_address(&world, "192.0.2.1:8080", &web, 80);
        let chosen = all.iter().find_map(|one| one.strip_suffix(":81/tcp"));
        probe_source_address(&world, &format!("192.0.2.1:{}", chosen.unwrap()), &web, 81);
    }
    until("all is in order", || site.host.netpipe("check").into_result());
}
