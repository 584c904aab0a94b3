//! A host that runs a store member, but has no store settings.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::dhcp::server::LoggingProcess;
use crate::support::poll::{RECONNECT_TIMEOUT, until_within};
use crate::support::{Host, TestCommand};

const TLS: &str = "--cert-file tls/server.crt --key-file tls/server.key --trusted-ca-file tls/ca.crt \
                   --client-cert-auth --peer-cert-file tls/peer.crt --peer-key-file tls/peer.key \
                   --peer-trusted-ca-file tls/ca.crt";

fn host_with_certificates() -> Host {
    let host = Host::new();
    host.sh("ip link set lo up");
    let certs = host.command("kv certs tls").current_dir(host.directory());
    certs.run().status(0);
    host
}

/// The `nth` of three members; the first is the host's.
fn member(host: &Host, nth: u8) -> TestCommand<'_> {
    let url = "https://127.0.0.1";
    let line = format!(
        "kv serve --name m{nth} --listen-client {url}:2{nth}79 --listen-peer {url}:2{nth}80 \
         --initial-cluster m1={url}:2180,m2={url}:2280,m3={url}:2380 {TLS}"
    );
    let call = host.command(line).current_dir(host.directory());
    match nth {
        1 => call,
        _ => call.env("NETPIPE_STATE_DIR", host.directory().join(format!("m{nth}"))),
    }
}

#[test]
fn the_host_uses_the_other_members_while_its_own_is_away() {
    let host = host_with_certificates();
    let mut members = [1, 2, 3].map(|nth| LoggingProcess::start(member(&host, nth)));
    for member in &members {
        member.wait_for_line("serves clients");
    }
    let works = |line: &str| {
        until_within(RECONNECT_TIMEOUT, line, || host.netpipe(line).code() == Some(0));
    };
    works("kv status");
    host.netpipe("kv status").stdout_lacks("advice");
    works("network add lab --bridge br0 --subnet 10.0.0.0/24");
    host.add_container("web");

    members[0].send_signal(Signal::SIGSTOP);
    until_within(RECONNECT_TIMEOUT, "the repair reaches the store", || {
        let repair = host.command("check --repair").env("NETPIPE_LOG", "netpipe=info");
        let repair = repair.run().status(0);
        !repair.err.contains("working on the local copy")
    });
    members[0].kill();
    works("attach netns:web net:lab auto");
    let status = host.netpipe("kv status").status(1);
    status.stdout_has("m1 does not respond").stdout_lacks("nothing can be changed");
}

#[test]
fn a_member_with_its_data_elsewhere_is_found_for_status_and_backup() {
    let host = host_with_certificates();
    host.netpipe("network add lab --subnet 10.0.0.0/24").status(0);
    let line = format!(
        "kv serve --data-dir data --listen-client https://localhost:2379 \
         --listen-peer https://localhost:2380 {TLS}"
    );
    let mut member = LoggingProcess::start(host.command(line).current_dir(host.directory()));
    member.wait_for_line("serves clients");
    let listeners = host.sh("ss -Hltn sport = 2379");
    assert!(
        listeners.contains("127.0.0.1:2379") && listeners.contains("[::1]:2379"),
        "{listeners}"
    );
    host.netpipe("kv status").status(0).stdout_has("leader");
    let backup = host.command("kv snapshot save backup.db").current_dir(host.directory());
    backup.run().status(0);
    // The keys are still those of the host's own store.
    host.netpipe("kv get --prefix /netpipe").stdout_has("networks/lab");
    member.kill();
    host.netpipe("kv status").status(2).stderr_has("needs a server");
}

#[test]
fn member_does_not_delay_boot_waiting_for_its_address_or_a_quorum() {
    let host = Host::new();
    host.sh("ip link set lo up");
    let line = "kv serve --insecure --name a --listen-client http://192.0.2.1:2379 \
                --listen-peer http://192.0.2.1:2380 \
                --initial-cluster a=http://192.0.2.1:2380,b=http://127.0.0.1:2280";
    host.netpipe(line).status(1).stderr_has("cannot listen");
    let path = host.directory().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
    let start = || {
        let member = LoggingProcess::start(host.command(line).env("NOTIFY_SOCKET", &path));
        let mut text = [0; 7];
        systemd.recv(&mut text).unwrap();
        assert_eq!(&text, b"READY=1");
        member
    };
    let first = start();
    first.send_signal(Signal::SIGTERM);
    first.assert_exits_with(0);

    let second = start();
    host.sh("ip address add 192.0.2.1/32 dev lo");
    let other = "kv serve --insecure --name b --listen-client http://127.0.0.1:2279 \
                 --listen-peer http://127.0.0.1:2280 \
                 --initial-cluster a=http://192.0.2.1:2380,b=http://127.0.0.1:2280";
    let other = host.command(other).env("NETPIPE_STATE_DIR", host.directory().join("b"));
    let _other = LoggingProcess::start(other);
    second.wait_for_line("serves clients");
    let put = "kv put key value --endpoints http://192.0.2.1:2379";
    until_within(RECONNECT_TIMEOUT, put, || host.netpipe(put).code() == Some(0));
}
