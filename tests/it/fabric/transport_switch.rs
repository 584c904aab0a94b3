//! `fabric init --transport` on a running fabric.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;

use super::lists::{STORE, start_etcd};
use super::revocation::access;
use super::scene::{FAILOVER_TIMEOUT, FabricFixture, TenantContainer};
use crate::checkout;
use crate::support::poll::until_within;
use crate::support::{needs, needs_no};
use crate::tenants::sockets::FrameCapture;

const TEXT: &[u8] = b"CLEARTEXT\n";
const BLOCK_LINES: usize = 400;

/// A TCP connection that carries `TEXT` in full-sized segments until it is stopped.
struct Download {
    received_blocks: Arc<AtomicUsize>,
    must_stop: Arc<AtomicBool>,
    threads: [JoinHandle<io::Result<()>>; 2],
}

impl Download {
    fn start(client: &TenantContainer, server: &TenantContainer, ip: IpAddr) -> Self {
        client.assert_reaches(server);
        let bind = || TcpListener::bind(SocketAddr::new(ip, 0));
        let listener = server.container.namespaces().run(bind).unwrap();
        let address = listener.local_addr().unwrap();
        let connect = || TcpStream::connect(address);
        let mut receiver = client.container.namespaces().run(connect).unwrap();
        let (mut sender, _) = listener.accept().unwrap();

        let received_blocks = Arc::new(AtomicUsize::new(0));
        let must_stop = Arc::new(AtomicBool::new(false));
        let (count, stop) = (received_blocks.clone(), must_stop.clone());
        // Each block is requested, so that the download leaves CPU time to netpipe.
        let serve = move || {
            while sender.read(&mut [0])? == 1 {
                sender.write_all(&TEXT.repeat(BLOCK_LINES))?;
            }
            Ok(())
        };
        let receive = move || {
            let mut block = TEXT.repeat(BLOCK_LINES);
            while !stop.load(Ordering::Relaxed) {
                receiver.write_all(&[0])?;
                receiver.read_exact(&mut block)?;
                assert_eq!(block, TEXT.repeat(BLOCK_LINES));
                count.fetch_add(1, Ordering::Relaxed);
                thread::park_timeout(Duration::from_millis(100));
            }
            Ok(())
        };
        Self { received_blocks, must_stop, threads: [thread::spawn(receive), thread::spawn(serve)] }
    }

    #[track_caller]
    fn await_progress(&self) {
        let count = || self.received_blocks.load(Ordering::Relaxed);
        let goal = count() + 5;
        until_within(FAILOVER_TIMEOUT, "a download stalls", || count() >= goal);
    }

    fn stop(self) {
        self.must_stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().unwrap().unwrap();
        }
    }
}

/// Returns whether the router between the hosts can read the downloads.
#[track_caller]
fn is_readable_between_hosts(scene: &FabricFixture, downloads: &[Download]) -> bool {
    downloads.iter().for_each(Download::await_progress);
    let capture = FrameCapture::start(scene.wan.router_namespaces());
    downloads.iter().for_each(Download::await_progress);
    let frames = capture.frames();
    let bytes: usize = frames.iter().map(Vec::len).sum();
    assert!(bytes > downloads.len() * BLOCK_LINES * TEXT.len());
    let has_text = |frame: &Vec<u8>| frame.windows(TEXT.len()).any(|part| part == TEXT);
    frames.iter().any(has_text)
}

fn read_membership(scene: &FabricFixture, number: usize) -> Value {
    let path = scene.fabric_file_path(number, "membership.json");
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

#[track_caller]
fn await_transport(scene: &FabricFixture, hosts: &[usize], transport: &str) {
    for &number in hosts {
        until_within(FAILOVER_TIMEOUT, "a host keeps its transport", || {
            read_membership(scene, number)["fabric"]["transport"] == transport
        });
    }
}

/// Gives the store a record as 0.6.0 writes it, which does not say who chose the transport.
fn forget_choice_of_transport(scene: &FabricFixture) {
    let mut record = read_membership(scene, 1)["fabric"].take();
    record.as_object_mut().unwrap().remove("transport_chosen");
    record["generation"] = (record["generation"].as_u64().unwrap() + 1).into();
    let root = access(scene, 1, &scene.fabric_file_path(1, ""), "manager.crt");
    scene.run_until_ok(1, &format!("kv put /netpipe/v1/fabric/settings {record} {root}"));
    for number in 1..=scene.wan.hosts.len() {
        until_within(FAILOVER_TIMEOUT, "a host keeps its record", || {
            read_membership(scene, number)["fabric"] == record
        });
    }
}

#[track_caller]
fn await_status_failure(scene: &FabricFixture, number: usize) {
    until_within(FAILOVER_TIMEOUT, "status does not fail", || {
        let run = scene.netpipe(number, "status --json");
        let is_named = run.code() == Some(1) && run.out.contains("transport-unconfirmed");
        is_named.ok_or(run)
    });
}

#[test]
fn status_fails_until_a_manager_confirms_vxlan() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.run_until_ok(2, "status");
    forget_choice_of_transport(&scene);
    await_status_failure(&scene, 1);
    await_status_failure(&scene, 2);
    // `fabric upgrade` needs a fabric without faults.
    scene.await_healthy_with_voters(1, "h1");

    let confirm = "fabric init --transport vxlan";
    scene.netpipe(2, confirm).status(1).stderr_has("run this on: h1");
    let confirmed = scene.netpipe(1, confirm).status(0);
    confirmed.stdout_has("changed: fabric over vxlan").stdout_lacks("npf1-");
    for number in [1, 2] {
        scene.run_until_ok(number, "status");
        scene.run_until_ok(number, confirm).stdout_has("there already");
    }
}

#[test]
fn a_switch_to_a_transport_that_a_kernel_lacks_changes_nothing() {
    if !needs_no("wireguard") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    let before = [1, 2].map(|number| read_membership(&scene, number));
    let switch = "fabric init --transport wireguard";
    scene
        .netpipe(1, switch)
        .status(1)
        .stderr_has("h2: the kernel needs the module `wireguard`")
        .stderr_has("nothing has changed");
    scene.netpipe(1, format!("{switch} --mtu 1400")).status(3);

    // The host's tunnels still answer, so it does not count as off.
    scene.stop_agent(2, Signal::SIGTERM);
    scene.await_no_process(2);
    let refused = scene.netpipe(1, switch).status(1);
    refused.stderr_has("netpipe does not answer on `h2`");
    assert_eq!([1, 2].map(|number| read_membership(&scene, number)), before);
}

/// NETPIPE_TEST_OLD_PROGRAM names the last release's `netpipe`. Without it, the hosts start with today's.
#[test]
fn an_upgraded_fabric_is_encrypted_while_downloads_run() {
    if !needs("wireguard") || !needs("nftables") {
        return;
    }
    let scene = FabricFixture::new(3);
    let _etcd = start_etcd(&scene);
    let store = format!("--kv http://{STORE}:2379");
    if let Ok(old) = std::env::var("NETPIPE_TEST_OLD_PROGRAM") {
        (1..=3).for_each(|number| scene.set_netpipe_binary(number, &old));
    }
    let token = scene.init_fabric(&store);
    scene.start_agent(1);
    (2..=3).for_each(|number| scene.join_fabric(number, &token));

    scene.add_tenant_network(1, "acme", "");
    scene.add_tenant_network(1, "emca", "--layer2");
    let pairs = [("acme", 1, 2), ("emca", 2, 3)].map(|(tenant, client, server)| {
        let client = scene.start_container(client, tenant, 5);
        (client, scene.start_container(server, tenant, 6))
    });
    let downloads = Vec::from_iter(pairs.iter().flat_map(|(client, server)| {
        server.ips.iter().map(|ip| Download::start(client, server, *ip))
    }));
    assert!(is_readable_between_hosts(&scene, &downloads));

    for number in 1..=3 {
        scene.set_netpipe_binary(number, checkout::netpipe_binary());
        scene.stop_agent(number, Signal::SIGTERM);
        scene.await_no_process(number);
        scene.start_agent(number);
    }

    let switched = scene.run_until_store_responds(1, "fabric init --transport wireguard");
    switched.status(0).stdout_has("changed: fabric over wireguard");
    assert!(!is_readable_between_hosts(&scene, &downloads));
    for number in 1..=3 {
        assert!(!scene.host(number).sh("ss -lun").contains(":4789"));
    }
    scene.run_until_ok(1, "fabric status");
    downloads.into_iter().for_each(Download::stop);
}

#[test]
fn transport_switch_is_atomic_despite_a_failed_probe_or_a_kill() {
    if !needs("wireguard") || !needs("gre") || !needs("nftables") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let client = scene.start_container(1, "acme", 5);
    let server = scene.start_container(2, "acme", 6);
    let downloads = [Download::start(&client, &server, server.ips[0])];
    let switch = |transport: &str| format!("fabric init --transport {transport}");

    // WireGuard's own packets would pass this firewall for as long as h2 keeps sending.
    scene.wan.router_sh(
        "nft 'add table inet t; add chain inet t f { type filter hook forward priority 0; }; \
         add rule inet t f oifname to2 udp dport 51820 ct state new drop; add rule inet t f meta l4proto gre drop'",
    );
    for (transport, cause) in
        [("wireguard", "on `h2`, no packet arrives from `h1`"), ("gre", "h1: allow IP protocol 47")]
    {
        let refused = scene.run_until_store_responds(1, &switch(transport));
        refused.status(1).stderr_has(cause).stderr_has("nothing has changed");
    }
    scene.wan.router_sh("nft delete table inet t");

    let kill_at = |point: &str| {
        let call = scene.call(1, switch("wireguard"));
        let run = call.env("NETPIPE_FAULT", format!("kill:{point}")).run();
        assert_eq!(run.code(), None, "{run:?}");
    };
    kill_at("1");
    for number in [1, 2] {
        assert_eq!(read_membership(&scene, number)["fabric"]["transport"], "vxlan");
        assert!(!scene.host(number).sh("ss -lun").contains(":51820"));
    }

    // A VPN has the usual port on h2.
    scene
        .host(2)
        .sh("ip link add vpn0 type wireguard; wg set vpn0 listen-port 51820; ip link set vpn0 up");
    kill_at("2");
    await_transport(&scene, &[1, 2], "wireguard");
    scene.await_healthy_with_voters(1, "h1");
    assert!(!is_readable_between_hosts(&scene, &downloads));
    assert_eq!(scene.fabric_status(1)["hosts"][1]["port"], 51821);

    for transport in ["gre", "vxlan"] {
        scene.run_until_store_responds(1, &switch(transport)).status(0);
        assert!(is_readable_between_hosts(&scene, &downloads));
        scene.run_until_ok(2, "check");
        assert!(!scene.host(2).sh("ss -lun").contains(":51821"));
    }
    downloads.into_iter().for_each(Download::stop);
}

#[test]
fn a_host_that_is_off_switches_when_it_returns() {
    if !needs("wireguard") || !needs("nftables") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let client = scene.start_container(1, "acme", 5);
    let server = scene.start_container(2, "acme", 6);
    scene.cut_power(2);

    let switched = scene.run_until_store_responds(1, "fabric init --transport wireguard");
    switched.status(0).stderr_has("`h2` is off");
    scene.start_agent(2);
    await_transport(&scene, &[2], "wireguard");
    let downloads = [Download::start(&client, &server, server.ips[0])];
    assert!(!is_readable_between_hosts(&scene, &downloads));
    downloads.into_iter().for_each(Download::stop);
}

#[test]
fn a_restore_of_an_earlier_backup_keeps_the_encryption() {
    if !needs("wireguard") || !needs("nftables") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(3, 2, "");
    let backup = scene.host(3).directory().join("fabric.backup");
    scene.run_until_ok(1, &format!("fabric backup {}", backup.display()));
    scene.run_until_store_responds(1, "fabric init --transport wireguard").status(0);

    // No host that knows of the transport change answers the new manager.
    scene.cut_power(1);
    scene.cut_power(2);
    scene.run_until_ok(3, &format!("fabric restore {}", backup.display()));
    scene.start_agent(3);
    scene.start_agent(2);
    await_status_failure(&scene, 2);
    assert_eq!(read_membership(&scene, 2)["fabric"]["transport"], "wireguard");

    scene.run_until_store_responds(3, "fabric init --transport wireguard").status(0);
    assert_eq!(scene.fabric_status(3)["hosts"][1]["probe"]["full"], true);
}
