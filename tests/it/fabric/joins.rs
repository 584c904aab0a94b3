//! `fabric init`, `join` and `leave`: what they refuse, which records they migrate, and that they
//! are atomic.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, assert_reachability_matrix};
use super::token::DecodedJoinToken;
use crate::support::RunOutput;
use crate::support::poll::until_within;

/// Asserts that a command fails, and leaves nothing on its host.
#[track_caller]
fn refused(scene: &FabricFixture, number: usize, line: &str, status: i32) -> RunOutput {
    let before = scene.host(number).kernel_snapshot();
    let run = scene.netpipe(number, line).status(status);
    before.assert_same(&scene.host(number).kernel_snapshot());
    assert!(!scene.fabric_file_path(number, "").exists(), "{run:?}");
    assert_eq!(scene.host_pids(number), []);
    run
}

#[test]
fn each_refusal_names_its_cause_and_leaves_nothing() {
    let scene = FabricFixture::with_joined_hosts(4, 1, "");
    let brief = scene.create_join_token("--ttl 1");
    let (once, good) = (scene.create_join_token("--uses 1"), scene.create_join_token(""));
    scene.join_fabric(2, &once);
    let keys = scene.list_store_keys(1, "fabric/");
    scene.netpipe(4, "fabric init --transport vxlan").status(0);
    let changed = |change: &dyn Fn(&mut DecodedJoinToken)| {
        let mut token = DecodedJoinToken::parse(&good);
        change(&mut token);
        token.encode()
    };
    until_within(FAILOVER_TIMEOUT, "the token does not expire", || {
        (crate::support::unix_now() > DecodedJoinToken::parse(&brief).expires).ok_or("not yet")
    });
    for (words, status, cause) in [
        (good[..good.len() - 9].to_owned(), 2, "incomplete or mistyped"),
        (brief, 1, "the token has expired"),
        (once, 1, "the token has no uses left"),
        (changed(&|token| token.secret[0] ^= 1), 1, "does not belong to this fabric"),
        (changed(&|token| token.managers = vec![4, 192, 0, 4, 2]), 3, "another fabric"),
        (changed(&|token| token.managers = vec![4, 192, 0, 2, 2]), 1, "manager of the fabric"),
        (changed(&|token| token.port = 9), 1, "open TCP port 9 on the managers"),
        (format!("{good} --host-name h2"), 3, "another host with the name `h2`"),
        (format!("{good} --advertise 192.0.2.2"), 3, "`h2` has the address 192.0.2.2 too"),
        (format!("{good} --advertise 127.0.0.1"), 2, "cannot reach 127.0.0.1"),
    ] {
        refused(&scene, 3, &format!("fabric join {words}"), status).stderr_has(cause);
    }
    // NAT between the two, which VXLAN cannot pass.
    scene.wan.router_sh(
        "nft 'add table nat; add chain nat out { type nat hook postrouting priority 100; }; \
         add rule nat out ip saddr 192.0.3.2 masquerade'",
    );
    refused(&scene, 3, &format!("fabric join {good}"), 1)
        .stderr_has("behind NAT")
        .stderr_has("--transport wireguard");
    assert_eq!(scene.list_store_keys(1, "fabric/"), keys);
}

#[test]
fn host_joins_only_one_fabric_and_init_and_join_are_idempotent() {
    let scene = FabricFixture::with_joined_hosts(4, 1, "");
    let (once, good) = (scene.create_join_token("--uses 1"), scene.create_join_token(""));
    scene.join_fabric(2, &once);
    let other = scene.netpipe(4, "fabric init --json --transport vxlan").status(0).json();
    scene.netpipe(4, format!("fabric join {good}")).status(3).stderr_has("in another fabric");
    scene.netpipe(2, format!("fabric join {}", other["token"].as_str().unwrap())).status(3);
    until_within(FAILOVER_TIMEOUT, "it does not name the manager", || {
        let run = scene.netpipe(2, "fabric token").status(1);
        run.err.contains("run this on: h1").ok_or(run)
    });
    // `join` and `init` may be repeated, even with a token that is used up.
    scene.run_until_ok(2, &format!("fabric join {once}")).stdout_has("there already");
    scene
        .netpipe(1, "fabric init")
        .status(0)
        .stdout_has("there already")
        .stdout_has("netpipe fabric join npf1-");
    scene.netpipe(1, "fabric init --port 4790").status(3);
    scene.netpipe(3, "fabric status").status(4).stderr_has("fabric init");
}

#[test]
fn concurrent_joins_succeed_despite_idle_connections_on_the_port() {
    let scene = FabricFixture::with_joined_hosts(6, 1, "");
    let token = scene.create_join_token("--uses 5");
    let connect =
        || scene.host(2).namespaces().run(|| TcpStream::connect("192.0.1.2:7471")).unwrap();
    let _silent: Vec<_> = (0..8).map(|_| connect()).collect();
    let all = (2..=6).map(|number| scene.call(number, format!("fabric join {token}")).spawn());
    for mut join in all.collect::<Vec<_>>() {
        assert!(join.wait().unwrap().success());
    }
    assert_eq!(scene.list_store_keys(1, "fabric/nodes").len(), 6);
}

#[test]
fn join_port_limits_unauthenticated_clients() {
    let scene = FabricFixture::with_joined_hosts(3, 1, "");
    let token = scene.create_join_token("");
    let connect = || {
        let stream =
            scene.host(3).namespaces().run(|| TcpStream::connect("192.0.1.2:7471")).unwrap();
        stream.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
        stream
    };
    // TLS records that begin a handshake message and never finish it.
    let (mut endless, mut sent) = (connect(), 0);
    let first = [&[22, 3, 1, 16, 0, 1, 0, 0xff, 0][..], &[0; 4092]].concat();
    let more = [&[22, 3, 1, 16, 0][..], &[0; 4096]].concat();
    while endless.write_all(if sent == 0 { &first } else { &more }).is_ok() {
        sent += more.len();
        assert!(sent < 64 << 20, "it reads on");
    }
    let silent: Vec<_> = (0..100).map(|_| connect()).collect();
    scene.netpipe(2, format!("fabric join {token}")).status(0);
    for mut stream in silent {
        let end = stream.read(&mut [0]).map_err(|error| error.kind());
        std::assert_matches!(end, Ok(0) | Err(std::io::ErrorKind::ConnectionReset));
    }
}

#[test]
fn hosts_keep_their_containers_through_join_and_leave() {
    let scene = FabricFixture::new(2);
    // Each has a first tenant of its own, and both have `acme`.
    scene.add_tenant_network(1, "acme", "");
    for tenant in ["emca", "acme"] {
        scene.add_tenant_network(2, tenant, "");
    }
    let mut all = vec![
        scene.start_container(1, "acme", 5),
        scene.start_container(2, "emca", 5),
        scene.start_container(2, "emca", 6),
    ];
    let clash = scene.start_container(2, "acme", 5);
    scene.run_until_ok(1, "network add lab --bridge br0 --subnet 10.7.0.0/24");
    scene.run_until_ok(2, "network add lab --bridge br0 --subnet 10.8.0.0/24");
    let token = scene.init_fabric("");
    scene.start_agent(1);
    let keys = scene.list_store_keys(1, "networks");
    let told = refused(&scene, 2, &format!("fabric join {token}"), 3);
    told.stderr_has("network `lab`: the fabric has a different one")
        .stderr_has("10.1.0.5 of `acme`");
    assert_eq!(
        (scene.list_store_keys(1, "networks"), scene.list_store_keys(1, "fabric/nodes").len()),
        (keys, 1)
    );
    scene.run_until_ok(2, "network del lab");
    scene.run_until_ok(2, &format!("detach netns:{}", clash.name));
    all.push(scene.start_container(2, "acme", 7));
    scene.netpipe(2, format!("fabric join {token}")).status(0).stderr("").stdout_has("imported: 5");
    scene.start_agent(2);
    all.push(scene.start_container(1, "emca", 8));
    assert_reachability_matrix(&all);
    all[1].container.sh("ping -n -c 1 -w 20 192.0.1.1");
    for number in [1, 2] {
        drop(scene.run_until_ok(number, "check"));
    }
    scene.netpipe(2, "fabric leave").status(0).stderr("");
    // The health request of `check` and its response expire by themselves.
    let expires = |key: &str| key.ends_with("/question") || key.ends_with("/health");
    assert!(
        scene.list_store_keys(1, "").iter().all(|key| !key.contains("/h2") || expires(key)),
        "{:?}",
        scene.list_store_keys(1, "")
    );
    scene.netpipe(1, "ip list").status(0).stdout_lacks("h2/");
    scene.run_until_ok(2, "check");
    all[1].assert_reaches(&all[2]);
    assert_eq!(all[0].query_responder_name(all[3].ips[0]), None);
    scene.netpipe(2, "fabric leave").status(0).stdout_has("unchanged");
    // The last host to leave ends the fabric.
    scene.netpipe(1, "fabric leave").status(0).stderr("");
    for number in [1, 2] {
        until_within(FAILOVER_TIMEOUT, "something of the fabric is left", || {
            let left = scene.host(number).sh("ls /run/netns; nft list tables; ss -ltun");
            let is_gone = ["netpipe.fabric", "netpipe-fabric", ":747", ":4789"]
                .iter()
                .all(|it| !left.contains(it));
            (is_gone && !scene.fabric_file_path(number, "").exists()).ok_or(left)
        });
    }
    scene.netpipe(1, "network list").status(0).stdout_has("lab").stdout_has("emca");
    scene.run_until_ok(1, "check");
}

#[test]
fn failed_init_or_join_changes_nothing_and_a_killed_one_can_be_repeated() {
    let scene = FabricFixture::new(2);
    let twice = |number: usize, line: &str| {
        for fault in ["fail:1", "int:2", "fail:4"] {
            let before = scene.host(number).kernel_snapshot();
            let run = scene.call(number, line).inject_fault(fault).run();
            assert_ne!(run.code(), Some(0), "{fault}");
            run.stderr_has("nothing has changed");
            before.assert_same(&scene.host(number).kernel_snapshot());
            // A controller that was still starting finds no membership, and ends.
            scene.await_no_process(number);
            assert!(!scene.fabric_file_path(number, "").exists());
            scene.netpipe(number, "network list").status(0).stdout_has(&format!("own{number}"));
        }
        scene.call(number, line).inject_fault("kill:1").run().assert_killed();
        scene.netpipe(number, line).status(0);
        scene.start_agent(number);
    };
    for number in [1, 2] {
        scene.run_until_ok(
            number,
            &format!("network add own{number} --bridge br{number} --subnet 10.{number}.0.0/24"),
        );
    }
    twice(1, "fabric init --transport vxlan");
    // The token's single use is restored after each failure.
    twice(2, &format!("fabric join {}", scene.create_join_token("--uses 1")));
    scene.await_healthy_with_voters(1, "h1");
    assert_eq!(scene.list_store_keys(1, "networks").len(), 2);
}
