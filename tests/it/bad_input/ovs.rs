//! Open vSwitch: sockets that are not a database or misbehave, and invalid names and VLANs.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{BadInputCase, assert_all_rejected, bad, new_test_host};
use crate::support::Host;

const HOW: &str = "write unix:/PATH";

macro_rules! address {
    ($address:expr, $says:expr) => {
        bad(&["--ovs-db", $address, "bridge", "list"], 2, $says, HOW)
    };
}

macro_rules! with {
    ($option:expr, $value:expr, $says:expr, $hint:expr) => {
        bad(&["attach", "netns:blue", "ovs0", "none", $option, $value], 2, $says, $hint)
    };
}

const VLAN: &str = "a VLAN is a number from 1 to 4094";

pub const CASES: &[BadInputCase<'_>] = &[
    address!("tcp:10.0.0.1:6640", "it is not a loopback address"),
    address!("tcp:127.0.0.1:0", "the port must not be 0"),
    address!("tcp:localhost", "`tcp:` needs an IP address"),
    address!("ssl:127.0.0.1:6640", "netpipe does not support TLS for OVSDB"),
    address!("punix:/run/db.sock", "it is a listening address"),
    address!("unix:db.sock", "the path is not absolute"),
    address!("http://127.0.0.1", "unknown connection method"),
    address!("", "the path is not absolute"),
    with!("--vlan", "0", "0 means no VLAN", VLAN),
    with!("--vlan", "4095", "4095 is reserved", VLAN),
    with!("--vlan", "4096", "it is larger than 4094", VLAN),
    with!("--trunk", "10-5", "10-5", ""),
    with!("--trunk", "10,native=10", "it has no VLAN but the native one", "--vlan"),
    with!("--trunk", "native=5,10", "`native=` comes once", "10,20-29,native=5"),
    bad(
        &["attach", "netns:blue", "ovs0", "none", "--vlan", "5", "--trunk", "6"],
        2,
        "cannot be used with",
        "",
    ),
    bad(
        &["attach", "netns:blue", "ovs:lan9", "none"],
        3,
        "`lan9` is a bridge, not an Open vSwitch bridge",
        "specify an Open vSwitch bridge, or a new name",
    ),
    bad(
        &["attach", "netns:blue", "ovs:nic0", "none"],
        3,
        "`nic0` is a veth, not an Open vSwitch bridge",
        "specify an Open vSwitch bridge, or a new name",
    ),
    bad(
        &["attach", "netns:blue", "bridge:theirs", "none"],
        3,
        "`theirs` is a tun, not a bridge",
        "specify a bridge",
    ),
    bad(&["bridge", "add", "ovs:lan9"], 3, "`lan9` is a bridge, not an Open vSwitch bridge", ""),
    bad(&["bridge", "add", "macvlan:x"], 2, "`macvlan` is not a kind of bridge", "`ovs:NAME`"),
    bad(
        &["bridge", "add", "bridge:x", "--ovs"],
        2,
        "`bridge:` specifies a Linux bridge, but `ovs` an Open vSwitch bridge",
        "",
    ),
    bad(
        &["bridge", "add", "br1", "--datapath", "netdev"],
        2,
        "`datapath` applies only to an Open vSwitch bridge",
        "`ovs:NAME`",
    ),
    bad(
        &["bridge", "add", "ovs1", "--datapath", "kernel"],
        2,
        "`kernel` is not a type of datapath",
        "`netdev` for the daemon's own",
    ),
    bad(
        &["bridge", "add", "theirs", "--ovs"],
        3,
        "Open vSwitch bridge `theirs` already exists, and is not managed by netpipe",
        "attach to it as it is",
    ),
    bad(
        &["bridge", "del", "theirs"],
        3,
        "it is not managed by netpipe, so it was not removed",
        "ovs-vsctl del-br theirs",
    ),
    bad(
        &["bridge", "add", "ovs1", "--port", "taken0"],
        3,
        "`taken0` is already a port of the Open vSwitch bridge `theirs`",
        "ovs-vsctl del-port taken0",
    ),
    bad(
        &["bridge", "add", "ovs1", "--port", "none0"],
        4,
        "no such link on this host: none0",
        "see `ip link`",
    ),
    bad(
        &["bridge", "add", "ovs1", "--port", "inlan0"],
        3,
        "`inlan0` is already a port of another device",
        "ip link set inlan0 nomaster",
    ),
    bad(
        &["attach", "netns:blue", "theirs", "none", "--host-ifname", "gone0"],
        3,
        "`gone0` is already a port of the Open vSwitch bridge `theirs`",
        "ovs-vsctl del-port gone0",
    ),
];

fn with_ovs() -> Host {
    let host = new_test_host();
    host.start_ovs();
    host.sh("ip link add taken0 type veth peer name x0 && \
         ip link add inlan0 type veth peer name x1 && ip link set inlan0 master lan9");
    host.vsctl("add-br theirs -- set Bridge theirs datapath_type=netdev -- add-port theirs taken0");
    host.vsctl("--no-wait add-port theirs gone0");
    host
}

#[test]
fn bad_names_and_vlans_of_open_vswitch_are_refused() {
    assert_all_rejected(with_ovs, CASES);
}

/// The behaviour of a fake database socket.
type Act = fn(UnixStream);

fn socket(host: &Host, name: &str, act: Act) -> PathBuf {
    let path = host.directory().join(name);
    let listener = UnixListener::bind(&path).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            std::thread::spawn(move || act(stream.unwrap()));
        }
    });
    path
}

fn question(stream: &mut UnixStream) {
    let _ = stream.read(&mut [0; 64 << 10]);
}

fn answers(mut stream: UnixStream, answer: &str) {
    question(&mut stream);
    let _ = stream.write_all(answer.as_bytes());
    let _ = stream.read(&mut [0; 1]);
}

fn garbage(stream: UnixStream) {
    answers(stream, "HTTP/1.1 400 Bad Request\r\n\r\n");
}

fn hangs(mut stream: UnixStream) {
    while matches!(stream.read(&mut [0; 4096]), Ok(1..)) {}
}

fn closes(mut stream: UnixStream) {
    question(&mut stream);
}

fn sends_too_much(mut stream: UnixStream) {
    question(&mut stream);
    let _ = stream.write_all(b"{\"id\":1,\"error\":null,\"result\":\"");
    while stream.write_all(&[b'x'; 64 << 10]).is_ok() {}
}

fn trickles(mut stream: UnixStream) {
    question(&mut stream);
    let _ = stream.write_all(b"{");
    while stream.write_all(b" ").is_ok() {
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn chatters(mut stream: UnixStream) {
    question(&mut stream);
    let update = br#"{"method":"update","id":null,"params":[null,{}]}"#;
    while stream.write_all(update).is_ok() {}
}

fn nests(mut stream: UnixStream) {
    question(&mut stream);
    let _ = stream.write_all(b"{\"result\":");
    while stream.write_all(&[b'['; 4096]).is_ok() {}
}

fn another_database(stream: UnixStream) {
    answers(
        stream,
        r#"{"id":1,"result":null,"error":{"error":"unknown database","details":"no"}}"#,
    );
}

fn no_list(stream: UnixStream) {
    answers(stream, r#"{"id":1,"result":{},"error":null}"#);
}

fn too_few(stream: UnixStream) {
    answers(stream, r#"{"id":1,"result":[{}],"error":null}"#);
}

fn older(stream: UnixStream) {
    answers(
        stream,
        r#"{"id":1,"result":[{"error":"unknown column","details":"datapath_types\u0007"}],"error":null}"#,
    );
}

const ELSEWHERE: &str = "pass the socket of ovsdb-server with --ovs-db unix:/PATH";
const HANGS: &str = "check whether ovsdb-server hangs";
/// How long netpipe waits for a silent database.
const SOON: Duration = Duration::from_secs(5);
const LATE: Duration = Duration::from_secs(9);

/// Name, behaviour, a piece of the message, a piece of the hint, and the time limit.
type Row = (&'static str, Act, &'static str, &'static str, Duration);

const SOCKETS: &[Row] = &[
    ("garbage", garbage, "does not speak OVSDB", ELSEWHERE, SOON),
    ("hangs", hangs, "does not respond", HANGS, LATE),
    ("closes", closes, "closed the connection", "see the log of ovsdb-server", SOON),
    ("too-much", sends_too_much, "sends a message of more than 16 MiB", ELSEWHERE, SOON),
    ("trickles", trickles, "does not respond", HANGS, LATE),
    ("chatters", chatters, "does not respond", HANGS, LATE),
    ("nests", nests, "does not speak OVSDB", ELSEWHERE, SOON),
    (
        "another",
        another_database,
        "refuses: unknown database",
        "it may be the server of another database",
        SOON,
    ),
    ("no-list", no_list, "does not speak OVSDB", ELSEWHERE, SOON),
    ("too-few", too_few, "does not speak OVSDB", ELSEWHERE, SOON),
    (
        "older",
        older,
        "unknown column: datapath_types\\u{7}",
        "it may be older than Open vSwitch 2.4",
        SOON,
    ),
];

#[test]
fn each_misbehaving_ovsdb_socket_gets_its_own_error() {
    let host = new_test_host();
    for (name, act, says, hint, longest) in SOCKETS {
        let path = socket(&host, name, *act);
        fails(&host, &path, (says, hint), *longest);
    }
}

/// Asserts that an attach through the database at `path` fails for this reason, in time, changing
/// nothing.
fn fails(host: &Host, path: &Path, (says, hint): (&str, &str), longest: Duration) {
    let before = host.snapshot();
    let start = Instant::now();
    let db = format!("unix:{}", path.display());
    let line = ["--ovs-db", &db, "attach", "netns:blue", "ovs0", "10.0.0.5/24"];
    host.netpipe(line).status(1).stderr_has(says).stderr_has(hint);
    let took = start.elapsed();
    assert!(took < longest, "{}: {took:?}", path.display());
    before.assert_same_kernel(&host.snapshot());
}

#[test]
fn an_unreachable_ovsdb_socket_is_reported() {
    let host = new_test_host();
    let soon = SOON;
    let start = "start Open vSwitch";
    let missing = host.directory().join("missing");
    fails(&host, &missing, ("No such file or directory", start), soon);
    let below = missing.join("db.sock");
    fails(&host, &below, ("cannot reach the OVSDB server", start), soon);
    let file = host.directory().join("file");
    std::fs::write(&file, "").unwrap();
    let nothing = "no program listens there";
    fails(&host, &file, ("Connection refused", nothing), soon);
    let dead = host.directory().join("dead");
    drop(UnixListener::bind(&dead).unwrap());
    fails(&host, &dead, ("Connection refused", nothing), soon);
    // Without any sign of Open vSwitch, `ovs0` still means one of its bridges.
    host.netpipe("attach netns:blue ovs0 10.0.0.5/24")
        .status(1)
        .stderr_has("cannot reach the OVSDB server at `unix:/var/run/openvswitch/db.sock`");
    // Commands that need no Open vSwitch do not complain about it.
    host.netpipe("bridge list").status(0).stderr("");
    host.netpipe("gc").status(0).stderr("");
}

#[test]
fn a_private_ovsdb_socket_needs_root() {
    let host = new_test_host();
    let path = socket(&host, "private", hangs);
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    std::fs::set_permissions(host.directory(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let db = format!("unix:{}", path.display());
    let list = host.command(["--ovs-db", &db, "bridge", "show", "ovs0"]);
    list.with_uid(65534).run().status(1).stderr_has("error: netpipe needs root\nhint: sudo ");
}

#[test]
fn linux_bridges_stay_usable_while_ovsdb_hangs() {
    let host = new_test_host();
    let path = socket(&host, "hangs", hangs);
    let db = format!("unix:{}", path.display());
    let run = host.netpipe(["--ovs-db", &db, "bridge", "list"]).status(0);
    assert!(run.out.contains("lan9"), "{}", run.out);
    run.stderr_has("Open vSwitch bridges are not listed: the OVSDB server at");
    host.netpipe(["--ovs-db", &db, "bridge", "show", "lan9"]).status(0);
    host.netpipe(["--ovs-db", &db, "attach", "netns:blue", "br0", "10.0.0.5/24"]).status(0);
}

#[test]
fn check_reports_an_ovsdb_server_that_cannot_be_queried() {
    let host = new_test_host();
    host.netpipe("check").status(0);
    let path = socket(&host, "garbage", garbage);
    let db = format!("unix:{}", path.display());
    let check = |more: &[&str]| {
        let mut words = vec!["--ovs-db", db.as_str(), "check"];
        words.extend(more);
        host.netpipe(words.as_slice())
    };
    check(&[])
        .status(1)
        .stdout_has("Open vSwitch: drift\n  cannot list its tunnels: the OVSDB server at")
        .stderr_has("differ from the records");
    check(&["--repair"]).status(1).stdout_has("Open vSwitch: not repaired");
    let rows = check(&["--json"]).status(1).json();
    assert_eq!(rows[0]["switch"], db);
    assert!(!rows[0]["drift"][0].is_null(), "{rows}");
}

#[test]
fn a_signal_interrupts_the_wait_for_ovsdb() {
    let host = new_test_host();
    let before = host.snapshot();
    let path = host.directory().join("hangs");
    let listener = UnixListener::bind(&path).unwrap();
    let db = format!("unix:{}", path.display());
    let call = host.command(["--ovs-db", &db, "attach", "netns:blue", "ovs0", "10.0.0.5/24"]);
    let child = call.spawn();
    let (mut asked, _) = listener.accept().unwrap();
    question(&mut asked);
    let start = Instant::now();
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).unwrap();
    let mut child = child;
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert!(start.elapsed() < Duration::from_secs(3));
    before.assert_same_kernel(&host.snapshot());
}
