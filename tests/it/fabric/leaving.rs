//! `leave` and `host del` when they are killed, `leave` at a terminal and beside Docker's calls, and the checks of a
//! repeated `join`.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::checkout;
use crate::support::RunOutput;
use crate::support::poll::until_within;

#[test]
fn a_killed_leave_is_finished_by_the_next_command() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let (far, near) = (scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6));
    let join = format!("fabric join {}", scene.create_join_token(""));
    let hosts = || scene.list_store_keys(1, "fabric/nodes").len();

    for (options, cause) in [
        ("--advertise 192.0.1.2", "`h1` has the address 192.0.1.2 too"),
        ("--host-name h1", "in the fabric as `h2`"),
    ] {
        let repeated = scene.netpipe(2, format!("{join} {options}"));
        repeated.status(3).stderr_has(cause);
    }
    let leave = format!("{} fabric leave", checkout::netpipe_binary());
    let at_terminal = scene.host(2).command_as("script", ["-qec", &leave, "/dev/null"]);
    let declined = at_terminal.stdin_text("n\n").run().status(1);
    declined.stdout_has("Containers on this host (1) will no longer reach");
    near.assert_reaches(&far);

    let kill = || scene.call(2, "fabric leave").inject_fault("kill:1").run().assert_killed();
    kill();
    assert_eq!(hosts(), 2);
    scene.run_until_ok(2, &join).stdout_has("joined");
    near.assert_reaches(&far);

    kill();
    scene.netpipe(2, "fabric leave").status(0).stdout_has("left");
    assert_eq!(hosts(), 1);
    scene.netpipe(1, "ip list").stdout_lacks("10.1.0.6");
    scene.netpipe(2, "ip list").stdout_has("10.1.0.6");
    let left = scene.host(2).sh("ls /run/netns; nft list tables");
    assert!(!left.contains("netpipe.fabric") && !left.contains("netpipe-fabric"), "{left}");
    assert!(!scene.fabric_file_path(2, "").exists());
}

#[test]
fn a_killed_removal_is_reported_and_finished_by_the_next() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let _guest = scene.start_container(2, "acme", 6);
    scene.kill_host_processes(2);
    for point in ["kill:1", "kill:2"] {
        let remove = scene.call(1, "host del h2 --force");
        remove.inject_fault(point).run().assert_killed();
        until_within(FAILOVER_TIMEOUT, "the removal is not reported", || {
            let status = scene.netpipe(1, "fabric status");
            let is_told = status.out.contains("netpipe host del h2 --force");
            is_told.ok_or(status)
        });
    }
    // The lease of the host's agent has not ended yet, but the removal has begun.
    scene.netpipe(1, "host del h2").status(0);
    scene.netpipe(1, "ip list").stdout_lacks("10.1.0.6");
    scene.run_until_ok(1, "fabric status").stdout_lacks("h2");
}

#[test]
fn a_host_that_returns_during_its_removal_is_not_left_half_removed() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let _guest = scene.start_container(2, "acme", 6);
    scene.stop_agent(2, Signal::SIGTERM);
    until_within(FAILOVER_TIMEOUT, "the agent's lease has not ended", || {
        scene.list_store_keys(1, "agents/h2").is_empty()
    });
    let remove = scene.call(1, "host del h2").inject_fault("stop:1").spawn_piped();
    let pid = Pid::from_raw(remove.id().cast_signed());
    let stopped = waitpid(pid, Some(WaitPidFlag::WUNTRACED)).unwrap();
    assert_eq!(stopped, WaitStatus::Stopped(pid, Signal::SIGSTOP));
    // Simulate the key of an agent that started before it learnt of the removal.
    scene.run_until_ok(1, "kv put /netpipe/v1/agents/h2 {}");
    kill(pid, Signal::SIGCONT).unwrap();
    RunOutput::wait(remove, "host del h2", FAILOVER_TIMEOUT).status(0);
    scene.netpipe(1, "ip list").stdout_lacks("10.1.0.6");
    scene.run_until_ok(1, "fabric status").stdout_lacks("h2");
}

#[test]
fn a_leave_leaves_the_agent_no_zombie() {
    let scene = FabricFixture::new(1);
    scene.init_fabric("");
    // After a boot, the controller is the agent's child.
    scene.cut_power(1);
    scene.start_agent(1);

    scene.run_until_ok(1, "fabric leave");
    let parents = Vec::from_iter(scene.host_pids(1).iter().map(ToString::to_string));
    let list_children = format!("ps -o stat= --ppid {} || true", parents.join(","));
    until_within(FAILOVER_TIMEOUT, "a zombie stays", || {
        !scene.host(1).sh(&list_children).contains('Z')
    });
}

#[test]
fn agent_started_during_a_leave_notices_the_next_join() {
    let scene = FabricFixture::with_joined_hosts(2, 1, "");
    // The agent starts again when the membership ends, and `leave` deletes the directory after that.
    let directory = scene.fabric_file_path(2, "");
    std::fs::create_dir_all(&directory).unwrap();
    scene.start_agent(2);
    let watch = format!(" ino:{:x} ", directory.metadata().unwrap().ino());
    until_within(FAILOVER_TIMEOUT, "the agent does not watch the directory", || {
        let all = scene.host_pids(2).into_iter();
        let all = all.map(|pid| format!("cat /proc/{pid}/fdinfo/*;"));
        let mut cat = std::process::Command::new("sh");
        let watches = cat.args(["-c", &String::from_iter(all)]).output().unwrap();
        String::from_utf8_lossy(&watches.stdout).contains(&watch)
    });
    std::fs::remove_dir(&directory).unwrap();
    scene.run_until_ok(2, &format!("fabric join {}", scene.create_join_token("")));
    until_within(FAILOVER_TIMEOUT, "the agent has not followed", || {
        let status = scene.netpipe(1, "fabric status");
        (status.code() == Some(0)).ok_or(status)
    });
}

/// Sends a Docker driver call that needs the store. Returns the response, or `None` while the agent
/// restarts.
fn remove_network(socket: &Path) -> Option<String> {
    let (mut stream, mut answer) = (UnixStream::connect(socket).ok()?, String::new());
    let body = format!(r#"{{"NetworkID":"{:064}"}}"#, 7);
    let head = "POST /NetworkDriver.DeleteNetwork HTTP/1.1\r\nHost: plugin\r\nContent-Length";
    write!(stream, "{head}: {}\r\n\r\n{body}", body.len()).ok()?;
    stream.read_to_string(&mut answer).ok()?;
    Some(answer.split_once("\r\n\r\n")?.1.to_owned())
}

#[test]
fn dockers_calls_work_while_the_last_host_leaves() {
    let scene = FabricFixture::new(1);
    scene.init_fabric("");
    let socket = scene.host(1).directory().join("plugin.sock");
    let line = format!("agent --docker-plugin {}", socket.display());
    let mut agent = scene.call(1, line).spawn();
    let answers = || {
        until_within(FAILOVER_TIMEOUT, "the agent's Docker plugin is off", || {
            remove_network(&socket).ok_or("silence")
        })
    };
    assert_eq!(answers(), "{}");
    let (has_left, end) = (AtomicBool::new(false), Instant::now() + FAILOVER_TIMEOUT);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !has_left.load(Ordering::SeqCst) && Instant::now() < end {
                let answer = remove_network(&socket);
                assert!(answer.as_ref().is_none_or(|it| it == "{}"), "{answer:?}");
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        scene.netpipe(1, "fabric leave").status(0);
        has_left.store(true, Ordering::SeqCst);
    });
    assert_eq!(remove_network(&socket).as_deref(), Some("{}"));
    scene.kill_host_processes(1);
    agent.wait().unwrap();
}
