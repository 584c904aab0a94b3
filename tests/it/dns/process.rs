//! The DNS server's process, on a host without systemd.

use std::fs::File;
use std::io::{Write as _, read_to_string};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Client, NOERROR, Scene, gist};
use crate::support::Host;
use crate::support::poll::until;

pub fn dns_pid(host: &Host) -> Option<u32> {
    let lock =
        File::open(host.state_dir().join("locks/dns-d41d8cd98f00b204e9800998ecf8427e")).ok()?;
    lock.try_lock_shared().err()?;
    read_to_string(lock).ok()?.parse().ok()
}

#[track_caller]
pub fn wait_for_dns_exit(host: &Host) {
    until("the DNS server's end", || dns_pid(host).is_none());
}

pub fn signal_dns(host: &Host, signal: Signal) {
    kill(Pid::from_raw(dns_pid(host).unwrap().cast_signed()), signal).unwrap();
}

#[test]
fn a_killed_or_hung_server_is_replaced_and_an_unused_one_ends_with_the_agent() {
    let mut scene = Scene::new("");
    for signal in [Signal::SIGKILL, Signal::SIGSTOP] {
        signal_dns(&scene.host, signal);
        scene.agent.wait_for_line("DNS is answered");
        let client = Client::new(&scene.web);
        client.ask(1, "db");
        assert_eq!(gist(&client.told()), (1, NOERROR, 1), "{signal}");
    }
    scene.agent.kill();
    wait_for_dns_exit(&scene.host);
}

/// An upgrade restarts the server in this way. The client repeats no query.
#[test]
fn a_restart_loses_no_query() {
    let scene = Scene::new("");
    let (client, state_dir) = (Client::new(&scene.web), scene.host.state_dir());
    for id in 0..5 {
        client.ask(id, "db");
        let mut server = UnixStream::connect(state_dir.join("dns.sock")).unwrap();
        server.write_all(b"\"restart\"").unwrap();
        server.shutdown(Shutdown::Write).unwrap();
        read_to_string(server).unwrap();
        client.ask(id, "db");
        for _ in 0..2 {
            assert_eq!(gist(&client.told()), (id, NOERROR, 1));
        }
        scene.agent.wait_for_line("DNS is answered");
    }
}
