//! Engines that are missing, are something else, or misbehave.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::Child;
use std::thread;
use std::time::{Duration, Instant};

use netpipe_store::{Kv, LocalKv};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{Backlog, listen};
use nix::unistd::Pid;

use super::new_test_host;
use crate::support::{Host, RunOutput, TestCommand};

fn attach(host: &Host, change: impl FnOnce(TestCommand<'_>) -> TestCommand<'_>) -> RunOutput {
    let before = host.snapshot();
    let run = change(host.command("attach web br0 10.0.0.5/24")).run();
    before.assert_same(&host.snapshot());
    run.stdout("").stderr_has("error: cannot attach `web` to `br0`: ")
}

#[test]
fn attach_fails_with_hints_when_no_engine_is_found() {
    let host = new_test_host();
    attach(&host, |call| call)
        .status(1)
        .stderr_has("no container engine: there is no socket at /var/run/docker.sock")
        .stderr_has("hint: start Docker or Podman")
        .stderr_has("hint: a namespace needs no engine");
}

#[test]
fn a_missing_engine_socket_is_reported() {
    let host = new_test_host();
    attach(&host, |call| call.env("NETPIPE_ENGINE", "unix:///no/such"))
        .status(1)
        .stderr_has("/no/such")
        .stderr_has("hint: ");
}

#[test]
fn a_regular_file_as_engine_socket_is_reported() {
    let host = new_test_host();
    let file = host.directory().join("file");
    fs::write(&file, "x").unwrap();
    let url = format!("unix://{}", file.display());
    attach(&host, |call| call.env("NETPIPE_ENGINE", &url))
        .status(1)
        .stderr_has(&file.display().to_string())
        .stderr_has("hint: ");
}

#[test]
fn an_unknown_docker_context_is_reported() {
    let host = new_test_host();
    attach(&host, |call| call.env("DOCKER_CONTEXT", "lab"))
        .stderr_has("docker context `lab` has no docker endpoint")
        .stderr_has("hint: see `docker context ls`");
}

#[test]
fn a_remote_engine_is_refused() {
    let host = new_test_host();
    attach(&host, |call| call.env("DOCKER_HOST", "tcp://10.0.0.1:2375"))
        .status(2)
        .stderr_has("engine `tcp://10.0.0.1:2375` is not a unix socket of this host");
}

/// A listener that sends `answer` to every client.
fn fake(host: &Host, answer: &'static [u8]) -> String {
    let path: PathBuf = host.directory().join("fake.sock");
    let listener = UnixListener::bind(&path).unwrap();
    // The thread runs until the test process exits, and holds only its socket.
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut request = [0; 4096];
            if stream.read(&mut request).is_ok() {
                let _ = stream.write_all(answer);
            }
        }
    });
    format!("unix://{}", path.display())
}

/// An engine that responds to every request with `json`.
fn says(host: &Host, json: &str) -> String {
    let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: ";
    let answer = format!("{head}{}\r\n\r\n{json}", json.len());
    fake(host, answer.leak().as_bytes())
}

#[test]
fn malformed_engine_responses_are_reported() {
    for answer in [
        &b""[..],
        b"\0\0\0\0 garbage \xff\xfe\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n{]}",
        b"HTTP/1.1 200 OK\r\nContent-Length: 999999\r\n\r\n{",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"HTTP/1.1 500 Oh\r\nContent-Length: 16\r\n\r\n{\"message\":\"no\"}",
        b"SSH-2.0-OpenSSH_9.2\r\n",
    ] {
        let host = new_test_host();
        let url = fake(&host, answer);
        attach(&host, |call| call.env("NETPIPE_ENGINE", &url)).status(1).stderr_has("engine");
    }
}

#[test]
fn a_container_with_pid_0_is_reported_as_not_running() {
    let host = new_test_host();
    let url =
        says(&host, "{\"Id\":\"a\",\"Name\":\"/web\",\"State\":{\"Running\":true,\"Pid\":0}}");
    attach(&host, |call| call.env("NETPIPE_ENGINE", &url))
        .status(1)
        .stderr_has("container `web` is not running");
}

#[test]
fn a_container_pid_in_the_host_namespace_is_refused() {
    let host = new_test_host();
    let mut sleeper = TestCommand::new(host.namespaces(), "sleep", "30").spawn();
    let state = format!(
        "{{\"Id\":\"a\",\"Name\":\"/web\",\"State\":{{\"Running\":true,\"Pid\":{}}}}}",
        sleeper.id()
    );
    let url = says(&host, &state);
    attach(&host, |call| call.env("NETPIPE_ENGINE", &url))
        .status(2)
        .stderr_has("is in the host's own network namespace")
        .stderr_has("hint: it runs with the host's network");
    sleeper.kill().unwrap();
    sleeper.wait().unwrap();
}

/// An engine that accepts connections and never responds.
fn mute(host: &Host) -> (UnixListener, String) {
    let path = host.directory().join("mute.sock");
    let listener = UnixListener::bind(&path).unwrap();
    (listener, format!("unix://{}", path.display()))
}

#[test]
fn a_request_to_a_hung_engine_times_out() {
    let host = new_test_host();
    let (_listener, url) = mute(&host);
    let start = Instant::now();
    attach(&host, |call| call.env("NETPIPE_ENGINE", &url))
        .status(1)
        .stderr_has("waiting for the container engine at ")
        .stderr_has("did not respond")
        .stderr_has("hint: is Docker running?");
    assert!(start.elapsed() < Duration::from_secs(12));
}

#[test]
fn a_signal_ends_the_wait_for_an_engine_that_hangs() {
    let host = new_test_host();
    let (listener, url) = mute(&host);
    for line in ["attach web br0 none", "attach web br0 none --wait", "doctor"] {
        let call = host.command(line).env("NETPIPE_ENGINE", &url);
        let child = call.spawn_piped();
        // The request is on its way, and gets no response.
        let (_connection, _) = listener.accept().unwrap();
        let pid = Pid::from_raw(child.id().cast_signed());
        kill(pid, Signal::SIGINT).unwrap();
        let run = RunOutput::wait(child, line, Duration::from_secs(5));
        if line != "doctor" {
            run.status(130);
        }
    }
}

/// An engine with a full backlog: one client has connected, and no other can until it is accepted.
fn full(host: &Host) -> (UnixListener, UnixStream, String) {
    let (listener, url) = mute(host);
    listen(&listener, Backlog::new(0).unwrap()).unwrap();
    let path = url.strip_prefix("unix://").unwrap();
    let first = UnixStream::connect(path).unwrap();
    (listener, first, url)
}

/// Waits until the process handles SIGHUP (bit 0 of SigCgt in proc_pid_status(5)), the last of its
/// signals.
fn handles_signals(child: &Child) {
    let path = format!("/proc/{}/status", child.id());
    let start = Instant::now();
    loop {
        let status = fs::read_to_string(&path).unwrap();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
        let caught = u64::from_str_radix(caught.unwrap().trim(), 16).unwrap();
        if caught & 1 != 0 {
            return;
        }
        assert!(start.elapsed() < Duration::from_secs(30), "{status}");
        thread::yield_now();
    }
}

#[test]
fn connecting_to_an_engine_with_a_full_backlog_times_out() {
    let host = new_test_host();
    let (_listener, _first, url) = full(&host);
    let start = Instant::now();
    attach(&host, |call| call.env("NETPIPE_ENGINE", &url))
        .status(1)
        .stderr_has("did not respond")
        .stderr_has("hint: is Docker running?");
    assert!(start.elapsed() < Duration::from_secs(12));
    let start = Instant::now();
    host.command("doctor").env("NETPIPE_ENGINE", &url).run();
    assert!(start.elapsed() < Duration::from_secs(12));
}

#[test]
fn a_signal_interrupts_connecting_to_an_engine_with_a_full_backlog() {
    let host = new_test_host();
    let (_listener, _first, url) = full(&host);
    for (line, signal, status) in [
        ("attach web br0 none", Signal::SIGINT, 130),
        ("attach web br0 none --wait", Signal::SIGTERM, 143),
    ] {
        let call = host.command(line).env("NETPIPE_ENGINE", &url);
        let child = call.spawn_piped();
        handles_signals(&child);
        kill(Pid::from_raw(child.id().cast_signed()), signal).unwrap();
        RunOutput::wait(child, line, Duration::from_secs(5)).status(status);
    }
}

#[test]
fn attach_waits_for_a_briefly_busy_engine() {
    let host = new_test_host();
    let (listener, _first, url) = full(&host);
    let call = host.command("attach web br0 none").env("NETPIPE_ENGINE", &url);
    let child = call.spawn_piped();
    handles_signals(&child);
    let (_first, _) = listener.accept().unwrap();
    let (mut asked, _) = listener.accept().unwrap();
    assert!(asked.read(&mut [0; 4096]).unwrap() > 0);
    let json = "{\"Id\":\"a\",\"Name\":\"/web\",\"State\":{\"Running\":false,\"Pid\":0}}";
    write!(asked, "HTTP/1.0 200 OK\r\n\r\n{json}").unwrap();
    drop(asked);
    RunOutput::wait(child, "attach", Duration::from_secs(10))
        .status(1)
        .stderr_has("container `web` is not running");
}

#[test]
fn gc_queries_a_hung_engine_only_once() {
    let host = new_test_host();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    {
        let store = LocalKv::open(&host.state_dir()).unwrap();
        let (key, value) =
            host.dump_store().into_iter().find(|(key, _)| key.contains("/attachments/")).unwrap();
        for name in ["one", "two", "three"] {
            let key = key.replace("netns:blue", name);
            let value = value.replace("netns:blue", name);
            store.put(key.as_bytes(), value.as_bytes()).unwrap();
        }
    }
    let (_listener, url) = mute(&host);
    let start = Instant::now();
    let run = host.command("gc").env("NETPIPE_ENGINE", &url).run().status(1);
    assert_eq!(run.err.matches("did not respond").count(), 1, "{}", run.err);
    assert!(start.elapsed() < Duration::from_secs(12));
}
