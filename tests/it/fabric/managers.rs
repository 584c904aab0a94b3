//! The fabric maintains its store by itself: voters, permissions and certificates.

use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::scene::{
    FAILOVER_TIMEOUT, FabricFixture, assert_reachability_matrix, host_names_with_role,
};
use crate::support::RunOutput;
use crate::support::poll::until_within;

#[test]
fn a_lost_voter_is_replaced_and_one_that_leaves_hands_over() {
    let scene = FabricFixture::with_joined_hosts(4, 2, "");
    scene.await_healthy_with_voters(2, "h1");
    let token = scene.create_join_token("--uses 2");
    // Of two spare hosts, the one whose agent is seen first would vote.
    scene.join_fabric(3, &token);
    scene.await_healthy_with_voters(3, "h1 h2 h3");
    scene.join_fabric(4, &token);
    scene.await_healthy_with_voters(4, "h1 h2 h3");
    scene.add_tenant_network(4, "acme", "");
    let all: Vec<_> =
        (1..=4).map(|number| scene.start_container(number, "acme", 10 + number as u8)).collect();
    assert_reachability_matrix(&all);
    scene.kill_host_processes(1);
    until_within(FAILOVER_TIMEOUT, "the voter is not replaced", || {
        let voters = host_names_with_role(&scene.fabric_status(4), "voter");
        (voters == "h2 h3 h4").ok_or(voters)
    });
    // The host is only unresponsive, so it keeps its addresses and its traffic.
    assert_reachability_matrix(&all);
    scene.run_until_ok(2, "ip list").stdout_has("h1/netns:acme-11");
    scene.start_agent(1);
    scene.await_healthy_with_voters(1, "h2 h3 h4");
    until_within(FAILOVER_TIMEOUT, "it keeps what a manager has", || {
        let left = ["ca.key", "manager.crt", "member"]
            .map(|name| scene.fabric_file_path(1, name).exists());
        (left == [false; 3]).ok_or(left)
    });
    scene.run_until_ok(2, "fabric leave");
    scene.await_healthy_with_voters(1, "h1 h3 h4");
    scene.run_until_ok(3, "fabric leave");
    scene.await_healthy_with_voters(4, "h1");
    scene.run_until_ok(1, "fabric leave");
    scene.await_healthy_with_voters(4, "h4");
    scene.run_until_ok(4, "ip list").stdout_has("h4/").stdout_lacks("h1/");
}

#[test]
fn one_voter_recovers_the_store_and_a_removed_one_deletes_the_ca_key() {
    let scene = FabricFixture::with_joined_hosts(3, 3, "");
    (1..=3).for_each(|number| scene.await_healthy_with_voters(number, "h1 h2 h3"));
    scene.add_tenant_network(1, "acme", "");
    let all = [scene.start_container(3, "acme", 5), scene.start_container(2, "acme", 6)];
    assert_reachability_matrix(&all);
    scene.netpipe(2, "fabric init --recover").status(3).stderr_has("has its majority");
    for number in [1, 3] {
        scene.kill_host_processes(number);
    }
    scene.netpipe(2, "fabric status").status(1).stdout_has("fabric init --recover");
    scene.netpipe(2, "fabric init --recover").status(0).stdout_has("recovered: ");
    assert_reachability_matrix(&all);
    scene.start_container(2, "acme", 7).assert_reaches(&all[1]);
    scene.run_until_ok(2, "host del h1");
    scene.start_agent(1);
    until_within(FAILOVER_TIMEOUT, "it keeps the key", || {
        (!scene.fabric_file_path(1, "ca.key").exists()).ok_or("still there")
    });
    scene.netpipe(1, "fabric token").status(1);
}

#[test]
fn a_voter_hands_over_only_to_a_host_that_it_reaches() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene
        .host(2)
        .sh("nft 'add table inet t; add chain inet t i { type filter hook input priority 0; }; \
         add rule inet t i iifname up0 tcp dport 7472 drop'");
    scene.run_until_ok(2, "fabric init").stderr_has("TCP port 7472");
    scene.netpipe(1, "fabric leave").status(1).stderr_has("no other host takes");
    scene.await_healthy_with_voters(1, "h1");
    scene.netpipe(2, "doctor").stdout_has("revision").stdout_lacks("permission denied");
}

#[test]
fn a_running_command_follows_the_store_to_another_host() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    let _web = scene.host(2).add_container("web");
    let attach = scene.call(2, "attach netns:web br0 10.0.0.5/24");
    let attach = attach.inject_fault("stop:1").spawn_piped();
    let pid = Pid::from_raw(attach.id().cast_signed());
    let stopped = waitpid(pid, Some(WaitPidFlag::WUNTRACED)).unwrap();
    assert_eq!(stopped, WaitStatus::Stopped(pid, Signal::SIGSTOP));
    scene.run_until_ok(1, "fabric leave");
    kill(pid, Signal::SIGCONT).unwrap();
    RunOutput::wait(attach, "attach", FAILOVER_TIMEOUT).status(0).stderr("");
    scene.run_until_ok(2, "check netns:web");
}

#[test]
fn a_voter_whose_member_keeps_failing_is_replaced() {
    let scene = FabricFixture::with_joined_hosts(4, 3, "");
    scene.await_healthy_with_voters(1, "h1 h2 h3");
    scene.join_fabric(4, &scene.create_join_token(""));
    scene.kill_host_processes(3);
    let _taken = until_within(FAILOVER_TIMEOUT, "the member's port stays taken", || {
        let place = scene.host(3).namespaces();
        place.run(|| std::net::TcpListener::bind("0.0.0.0:7473"))
    });
    scene.start_agent(3);
    until_within(FAILOVER_TIMEOUT, "the voter is not replaced", || {
        let voters = host_names_with_role(&scene.fabric_status(1), "voter");
        (voters == "h1 h2 h4").ok_or(voters)
    });
    scene
        .netpipe(1, "fabric status")
        .status(1)
        .stdout_has("h3: its copy of the store keeps failing");
}

/// Runs a store client with a host's own certificate.
fn as_host(scene: &FabricFixture, number: usize, line: &str) -> RunOutput {
    let [ca, cert, key] = ["ca.crt", "host.crt", "host.key"]
        .map(|name| scene.fabric_file_path(number, name).display().to_string());
    let access =
        format!("--endpoints https://192.0.1.2:7472 --cacert {ca} --cert {cert} --key {key}");
    scene.netpipe(number, format!("kv {line} {access}"))
}

#[test]
fn host_writes_only_its_own_keys_and_none_after_its_removal() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(2, "acme", "");
    let all = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    assert_reachability_matrix(&all);
    as_host(&scene, 2, "put /netpipe/v1/marks/h2/any 1").status(0);
    for key in [
        "attachments/h1/web/eth0",
        "fabric/nodes/h2",
        "fabric/vteps/h1",
        "fabric/settings",
        "tokens/x",
        "agents/h1",
        "marks/h22",
    ] {
        as_host(&scene, 2, &format!("put /netpipe/v1/{key} 1"))
            .status(1)
            .stderr_has("permission denied");
    }
    for line in ["user list", "member add x --peer-urls https://192.0.2.2:9", "auth disable"] {
        as_host(&scene, 2, line).status(1).stderr_has("permission denied");
    }
    until_within(FAILOVER_TIMEOUT, "its agent is not seen", || {
        let run = scene.netpipe(1, "host del h2 --dry-run");
        run.err.contains("is running").ok_or(run)
    });
    scene.stop_agent(2, nix::sys::signal::Signal::SIGTERM);
    scene.await_no_process(2);
    scene.run_until_ok(1, "host del h2");
    as_host(&scene, 2, "put /netpipe/v1/marks/h2/any 1").status(1);
    scene.netpipe(1, "ip list").status(0).stdout_lacks("10.1.0.6");
    until_within(FAILOVER_TIMEOUT, "it still gets in", || {
        all[1].query_responder_name(all[0].ips[0]).map_or(Ok(()), Err)
    });
    scene.netpipe(2, "fabric status").status(4).stderr_has("was removed from the fabric");
    // The host rejoins with its containers, as a new host.
    scene.netpipe(2, "fabric leave").status(0);
    scene.join_fabric(2, &scene.create_join_token(""));
    assert_reachability_matrix(&all);
}

#[test]
fn expired_certificates_are_renewed_with_the_known_key() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.await_healthy_with_voters(2, "h1");
    let read = |number, name| fs::read_to_string(scene.fabric_file_path(number, name)).unwrap();
    let mut before = Vec::new();
    for (number, name) in [(1, "manager.crt"), (1, "host.crt"), (2, "host.crt")] {
        scene.kill_host_processes(number);
        let mut params = rcgen::CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(2001, 1, 1);
        let key = rcgen::KeyPair::from_pem(&read(number, "host.key")).unwrap();
        let expired = params.self_signed(&key).unwrap().pem();
        fs::write(scene.fabric_file_path(number, name), &expired).unwrap();
        before.push((number, name, expired));
    }
    for number in [2, 1] {
        scene.start_agent(number);
    }
    scene.await_healthy_with_voters(2, "h1");
    scene.add_tenant_network(2, "acme", "");
    assert!(before.iter().all(|(number, name, text)| read(*number, name) != *text));
}

#[test]
fn status_reports_a_wrong_clock_and_ignores_a_future_dated_backup() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.await_healthy_with_voters(2, "h1");
    for offset in ["+400d", "-400d"] {
        let program = crate::checkout::netpipe_binary();
        let line = format!("--exclude-monotonic -f {offset} {program} fabric status");
        let call = scene.host(2).command_as("faketime", line);
        let run = call.env("NETPIPE_HOST", "h2").run().status(1);
        let told = format!("{}{}", run.out, run.err);
        assert!(told.contains("clock") && !told.contains("--recover"), "{told}");
    }

    let future = scene.host(1).state_dir().join("backups/2999-01-01.backup");
    until_within(FAILOVER_TIMEOUT, "a daily backup", || {
        super::backups::list_daily_backups(&scene, 1).pop().ok_or("none")
    });
    scene.kill_host_processes(1);
    fs::remove_dir_all(scene.fabric_file_path(1, "member")).unwrap();
    scene.host(1).sh(&format!("touch -d '400 days' {}", future.display()));
    let run = scene.netpipe(1, "fabric status").status(1);
    let told = format!("{}{}", run.out, run.err);
    assert!(told.contains(".backup") && !told.contains("2999"), "{told}");
}
