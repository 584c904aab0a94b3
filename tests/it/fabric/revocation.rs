//! Removing a host revokes its access: hosts that still run, tokens, and the CA.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, TenantContainer, assert_reachability_matrix};
use crate::support::RunOutput;
use crate::support::poll::until_within;
use crate::support::server::TestKvServer;

/// Whether a datagram gets from one container to another. No answer is needed, so routes back do not count.
fn arrives(from: &TenantContainer, to: &TenantContainer) -> bool {
    let bind = |guest: &TenantContainer| {
        let socket = guest.container.namespaces().run(|| UdpSocket::bind("0.0.0.0:0"));
        socket.unwrap()
    };
    let (sender, receiver) = (bind(from), bind(to));
    let port = receiver.local_addr().unwrap().port();
    let _ = sender.send_to(b"x", (to.ips[0], port));
    let wait = Duration::from_millis(500);
    receiver.set_read_timeout(Some(wait)).unwrap();
    receiver.recv(&mut [0]).is_ok()
}

/// Runs `work` while numbered datagrams go from one container to another, and asserts that none is
/// lost.
fn without_loss<T>(from: &TenantContainer, to: &TenantContainer, work: impl FnOnce() -> T) -> T {
    let bind = |guest: &TenantContainer| {
        let socket = guest.container.namespaces().run(|| UdpSocket::bind("0.0.0.0:0"));
        socket.unwrap()
    };
    let (sender, receiver) = (bind(from), bind(to));
    let end = (to.ips[0], receiver.local_addr().unwrap().port());
    let wait = Duration::from_secs(5);
    receiver.set_read_timeout(Some(wait)).unwrap();
    let is_over = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&is_over);
    let stream = std::thread::spawn(move || {
        for nth in (0_u32..).take_while(|_| !seen.load(Ordering::SeqCst)) {
            sender.send_to(&nth.to_be_bytes(), end).unwrap();
            assert!(receiver.recv(&mut [0; 4]).is_ok(), "datagram {nth} is lost");
            std::thread::sleep(Duration::from_millis(5));
        }
    });
    let done = work();
    is_over.store(true, Ordering::SeqCst);
    stream.join().unwrap();
    done
}

/// The options of `netpipe kv` for a voter's member, with the certificate `name` and the key in `directory`.
pub(super) fn access(scene: &FabricFixture, voter: usize, directory: &Path, name: &str) -> String {
    format!(
        "--endpoints https://192.0.{voter}.2:7472 --cacert {} --cert {} --key {}",
        scene.fabric_file_path(voter, "ca.crt").display(),
        directory.join(name).display(),
        directory.join("host.key").display()
    )
}

fn ca(scene: &FabricFixture, number: usize) -> String {
    fs::read_to_string(scene.fabric_file_path(number, "ca.crt")).unwrap()
}

#[track_caller]
fn knows_of_its_removal(scene: &FabricFixture, number: usize) {
    scene.netpipe(number, "fabric status").status(4).stderr_has("was removed from the fabric");
}

#[test]
fn forced_removal_locks_out_a_running_host() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(2, "acme", "");
    let all = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    assert_reachability_matrix(&all);
    assert!(arrives(&all[1], &all[0]));
    let own = access(&scene, 1, &scene.fabric_file_path(2, ""), "host.crt");
    let log = scene.host(2).directory().join("watch.log");
    let line = format!(
        "exec {} kv watch --prefix /netpipe/v1/x {own} > {} 2>&1",
        crate::checkout::netpipe_binary(),
        log.display()
    );
    let mut watch = scene.host(2).command_as("sh", ["-c", &line]).spawn();
    let root = access(&scene, 1, &scene.fabric_file_path(1, ""), "manager.crt");
    let put = |value| scene.run_until_ok(1, &format!("kv put /netpipe/v1/x {value} {root}"));
    let watched = || fs::read_to_string(&log).unwrap_or_default();
    until_within(FAILOVER_TIMEOUT, "the watch does not begin", || {
        put("before");
        watched().contains("before").ok_or_else(watched)
    });
    until_within(FAILOVER_TIMEOUT, "its agent is not seen", || {
        let run = scene.netpipe(1, "host del h2 --dry-run");
        run.err.contains("h2 --force").ok_or(run)
    });
    scene.netpipe(1, "host del h1 --force").status(2);
    scene.netpipe(2, "host del h1 --force").status(1);
    scene
        .netpipe(1, "host del h2 --force --dry-run")
        .status(0)
        .stdout_has("would be freed: 10.1.0.6");

    let before = ca(&scene, 1);
    let report = scene.netpipe(1, "host del h2 --force --json");
    let report = report.status(0).json();
    assert_eq!((&report["removed"], &report["ca"]), (&json!(true), &Value::Null));
    assert_eq!(ca(&scene, 1), before, "it never had the CA's key");
    put("after");
    for line in ["get /netpipe/v1/x", "lease grant 60", "member list"] {
        scene.netpipe(2, format!("kv {line} {own} --command-timeout 1s")).status(1);
    }
    until_within(FAILOVER_TIMEOUT, "its packets still get in", || {
        (!arrives(&all[1], &all[0])).ok_or("arrives")
    });
    knows_of_its_removal(&scene, 2);
    scene.netpipe(1, "ip list").status(0).stdout_lacks("h2/");
    assert!(!watched().contains("after"), "{}", watched());
    let _ = watch.kill().and_then(|()| watch.wait());
    assert_eq!(scene.list_store_keys(1, "fabric/removed/").len(), 1);
    assert!(scene.fabric_file_path(1, "removed.json").exists());

    scene
        .netpipe(2, format!("fabric restore {}", super::backups::back_up(&scene, 1)))
        .status(4)
        .stderr_has("`netpipe fabric leave` here, and then restore again");

    // The host rejoins with its containers, as a new host.
    scene.netpipe(2, "fabric leave").status(0);
    scene.join_fabric(2, &scene.create_join_token(""));
    assert_reachability_matrix(&all);
}

#[test]
fn tokens_admit_one_host_within_an_hour_by_default() {
    let scene = FabricFixture::new(4);
    let created = scene.netpipe(1, "fabric init --transport vxlan --json");
    let first = created.status(0).json()["token"].as_str().unwrap().to_owned();
    scene.start_agent(1);
    let second = scene.create_join_token("");
    let listed = scene.netpipe(1, "fabric token list --json").status(0).json();
    assert_eq!(listed.as_array().unwrap().len(), 2);
    for token in listed.as_array().unwrap() {
        let seconds_left = token["expires"].as_u64().unwrap() - crate::support::unix_now();
        assert!((3000..=3600).contains(&seconds_left), "{token}");
    }

    for (number, token) in [(2, first), (3, second)] {
        let join = format!("fabric join {token}");
        scene.run_until_ok(number, &join).stdout_has("joined");
        scene.run_until_ok(number, &join).stdout_has("there already");
        scene.netpipe(4, join).status(1).stderr_has("no uses left");
    }
}

#[test]
fn tokens_are_listed_and_revoked() {
    let scene = FabricFixture::with_joined_hosts(2, 1, "");
    let made = scene.netpipe(1, "fabric token --uses 2 --json");
    let made = made.status(0).json();
    let (token, id) = (made["token"].as_str().unwrap(), made["id"].as_str().unwrap());
    let (second, third) = (scene.create_join_token(""), scene.create_join_token("--ttl 1h"));
    let listed = scene.netpipe(1, "fabric token list --json").status(0).json();
    let entry = json!({ "id": id, "expires": made["expires"], "uses": 2 });
    assert!(listed.as_array().unwrap().contains(&entry), "{listed}");
    let table = scene.netpipe(1, "fabric token ls").status(0);
    table.stdout_has(id).stdout_lacks("npf1-");
    for (word, status) in [(id, 0), (id, 4), (&second, 0), ("nonsense", 2), ("", 2)] {
        let line = format!("fabric token revoke {word}");
        scene.netpipe(1, line).status(status);
    }
    let is_refused = |token: &str| {
        let join = scene.netpipe(2, format!("fabric join {token}"));
        join.status(1).stderr_has("was revoked");
    };
    is_refused(token);
    is_refused(&second);
    scene.netpipe(1, "fabric token revoke --all").status(0);
    is_refused(&third);
    assert_eq!(scene.list_store_keys(1, "tokens/"), [""; 0]);
}

/// Copies a manager's keys and certificates, as if its disk were stolen.
fn copy_keys(scene: &FabricFixture, number: usize) -> PathBuf {
    let copy = scene.host(number).directory().join("copy");
    fs::create_dir(&copy).unwrap();
    for name in ["ca.crt", "ca.key", "host.key", "manager.crt"] {
        fs::copy(scene.fabric_file_path(number, name), copy.join(name)).unwrap();
    }
    copy
}

/// Replaces the manager's certificate in `directory` with one for a new key, signed by the CA there.
fn sign_anew(directory: &Path) {
    let read = |name| fs::read_to_string(directory.join(name)).unwrap();
    let ca = CertificateDer::from_pem_slice(read("ca.crt").as_bytes()).unwrap();
    let name = b"netpipe fabric ";
    let at = ca.windows(name.len()).position(|part| part == name).unwrap();
    let params = |name: &str| {
        let mut params =
            rcgen::CertificateParams::new(["manager.netpipe.internal".into()]).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params
    };
    let issuer = params(str::from_utf8(&ca[at..at + name.len() + 16]).unwrap());
    let issuer = rcgen::Issuer::new(issuer, rcgen::KeyPair::from_pem(&read("ca.key")).unwrap());
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = params("root").signed_by(&key, &issuer).unwrap();
    fs::write(directory.join("manager.crt"), certificate.pem()).unwrap();
    fs::write(directory.join("host.key"), key.serialize_pem()).unwrap();
}

/// Sends bytes to a port of a voter with the manager's certificate in `directory`, and returns all that comes back,
/// or the error that ends the connection.
fn exchange(
    scene: &FabricFixture,
    (voter, port): (usize, u16),
    directory: &Path,
    bytes: &[u8],
) -> String {
    let certificate = |path: PathBuf| CertificateDer::from_pem_file(path).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate(scene.fabric_file_path(voter, "ca.crt"))).unwrap();
    let chain = ["manager.crt", "ca.crt"].map(|name| certificate(directory.join(name)));
    let key = PrivateKeyDer::from_pem_file(directory.join("host.key")).unwrap();
    let provider = Arc::new(netpipe_store::etcd::crypto_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain.into(), key)
        .unwrap();
    let name = "manager.netpipe.internal".try_into().unwrap();
    let tls = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
    let to = format!("192.0.{voter}.2:{port}");
    let tcp = scene.host(1).namespaces().run(|| TcpStream::connect(to));
    let (mut stream, mut answer) = (rustls::StreamOwned::new(tls, tcp.unwrap()), Vec::new());
    let ended = stream.write_all(bytes);
    let ended = ended.and_then(|()| stream.read_to_end(&mut answer));
    format!("{} {ended:?}", String::from_utf8_lossy(&answer))
}

/// Whether a voter's client port, peer port and controller accept the certificate in `directory` as
/// a manager's.
fn is_accepted(scene: &FabricFixture, voter: usize, directory: &Path) -> [bool; 3] {
    let access = access(scene, voter, directory, "manager.crt");
    let store = scene.netpipe(1, format!("kv user list {access} --command-timeout 2s"));
    let peer = exchange(scene, (voter, 7473), directory, &[0; 64]);
    let own = fs::read_to_string(scene.fabric_file_path(voter, "membership.json")).unwrap();
    let own: Value = serde_json::from_str(&own).unwrap();
    let body = json!({ "Managers": own["fabric"] }).to_string();
    let frame = [&(body.len() as u32).to_be_bytes(), body.as_bytes()].concat();
    let controller = exchange(scene, (voter, 7471), directory, &frame);
    [store.code() == Some(0), !peer.contains("AlertReceived"), controller.contains("\"Ok\"")]
}

#[test]
fn the_ca_is_replaced_by_a_command_and_when_a_manager_is_removed_by_force() {
    let scene = FabricFixture::with_joined_hosts(5, 3, "");
    scene.await_healthy_with_voters(1, "h1 h2 h3");
    let token = scene.create_join_token("");
    scene.join_fabric(4, &token);
    scene.add_tenant_network(1, "acme", "");
    let all = [1, 2, 4].map(|number| scene.start_container(number, "acme", 10 + number as u8));
    assert_reachability_matrix(&all);
    let id = |number| {
        let own = fs::read_to_string(scene.fabric_file_path(number, "membership.json")).unwrap();
        serde_json::from_str::<Value>(&own).unwrap()["fabric"]["id"].clone()
    };
    let (first, first_id) = (ca(&scene, 1), id(1));
    scene.netpipe(4, "fabric rotate-ca").status(1).stderr_has("only a manager");
    scene.stop_agent(4, Signal::SIGTERM);

    let rotated = without_loss(&all[1], &all[0], || scene.netpipe(2, "fabric rotate-ca --json"));
    assert_eq!(rotated.status(0).json()["behind"], json!(["h4"]));
    let second = ca(&scene, 1);
    assert!(second != first && [2, 3].map(|number| ca(&scene, number)) == [&*second; 2]);
    scene.netpipe(5, format!("fabric join {token}")).status(1).stderr_has("was revoked");

    // h1 is the acting manager. With two hosts left that run, h3 may stop being a manager during its own command.
    let stolen = copy_keys(&scene, 1);
    let forged = stolen.join("forged");
    fs::create_dir(&forged).unwrap();
    for name in ["ca.crt", "ca.key"] {
        fs::copy(stolen.join(name), forged.join(name)).unwrap();
    }
    sign_anew(&forged);
    // The agents start again with the new CA.
    for directory in [&stolen, &forged] {
        until_within(FAILOVER_TIMEOUT, "the copied keys are refused", || {
            let accepted = is_accepted(&scene, 2, directory);
            (accepted == [true; 3]).ok_or(accepted)
        });
    }
    let removed = without_loss(&all[1], &all[2], || scene.netpipe(3, "host del h1 --force"));
    removed
        .status(0)
        .stdout_has("replaced: the fabric's CA")
        .stderr_has("until their agents run: h4");
    assert!(ca(&scene, 2) != second);
    for directory in [&stolen, &forged] {
        assert_eq!(is_accepted(&scene, 2, directory), [false; 3]);
    }
    assert!(!arrives(&all[0], &all[1]));
    knows_of_its_removal(&scene, 1);

    // h4 has missed both replacements.
    assert_eq!(ca(&scene, 4), first);
    scene.start_agent(4);
    scene.await_healthy_with_voters(4, "h2 h3 h4");
    assert_eq!((ca(&scene, 4), id(4)), (ca(&scene, 2), first_id));
    // Its agent starts again with the new certificate, and only then removes h1.
    until_within(FAILOVER_TIMEOUT, "the removed host's packets still get in", || {
        (!arrives(&all[0], &all[2])).ok_or("arrives")
    });
    scene.stop_agent(1, Signal::SIGTERM);
    scene.join_fabric(5, &scene.create_join_token(""));
    scene.start_container(5, "acme", 15).assert_reaches(&all[2]);
}

#[test]
fn removing_a_former_manager_replaces_the_ca() {
    let scene = FabricFixture::with_joined_hosts(4, 3, "");
    scene.await_healthy_with_voters(1, "h1 h2 h3");
    scene.join_fabric(4, &scene.create_join_token(""));
    scene.await_healthy_with_voters(4, "h1 h2 h3");
    let root = access(&scene, 1, &scene.fabric_file_path(1, ""), "manager.crt");
    let rewrite = |key: &str, change: &dyn Fn(&mut Value)| {
        let key = format!("/netpipe/v1/fabric/{key}");
        let read = scene.run_until_ok(1, &format!("kv get {key} --print-value-only"));
        let mut record = serde_json::from_str(&read.out).unwrap();
        change(&mut record);
        let put = scene.call(1, format!("kv put {key} {root}"));
        put.stdin_text(&record.to_string()).run().status(0);
    };
    // h3 is replaced as a voter while it is off, so it keeps the key.
    scene.kill_host_processes(3);
    rewrite("vteps/h3", &|vtep| vtep["member_fails"] = true.into());
    until_within(FAILOVER_TIMEOUT, "the voter is not replaced", || {
        let voters = super::scene::host_names_with_role(&scene.fabric_status(1), "voter");
        (voters == "h1 h2 h4").ok_or(voters)
    });
    scene.stop_agent(2, Signal::SIGTERM);
    let before = ca(&scene, 1);
    scene
        .netpipe(1, "host del h4 --force")
        .status(3)
        .stderr_has("no majority without `h4`")
        .stderr_has("start the manager `h2`");
    scene.netpipe(1, "host del h3 --force").status(0).stdout_has("removed: host h3");
    assert_ne!(ca(&scene, 1), before);
    scene.start_agent(2);
    until_within(FAILOVER_TIMEOUT, "the CA is not replaced", || {
        let all = [1, 2, 4].map(|number| ca(&scene, number));
        (!all.contains(&before)).ok_or("the first")
    });
    scene.await_healthy_with_voters(2, "h1 h2 h4");

    // A voter that has missed a replacement gets the key although the store has no majority without it.
    scene.stop_agent(4, Signal::SIGTERM);
    scene.netpipe(1, "fabric rotate-ca").status(0);
    scene.kill_host_processes(2);
    scene.start_agent(4);
    scene.add_tenant_network(4, "acme", "");
}

/// Starts an etcd with a password on h4, and a fabric of the other three hosts in it.
fn in_etcd(scene: &FabricFixture) -> TestKvServer {
    let url = "http://192.0.4.2:2379";
    let etcd = scene.spawn_etcd(4, url);
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        scene.run_until_ok(4, &format!("kv {line} --endpoints {url}"));
    }
    let init = format!("fabric init --kv {url} --kv-prefix /lab --kv-user root --transport vxlan");
    let init: RunOutput = scene.call(1, init).env("NETPIPE_KV_PASSWORD", "secret").run();
    init.status(0);
    scene.start_agent(1);
    let token = scene.create_join_token("--uses 3");
    for number in [2, 3] {
        scene.join_fabric(number, &token);
    }
    etcd
}

#[test]
fn a_removed_host_writes_nothing_to_an_external_etcd() {
    let scene = FabricFixture::new(4);
    let mut etcd = in_etcd(&scene);
    scene.add_tenant_network(1, "acme", "");
    let all = [2, 3].map(|number| scene.start_container(number, "acme", 10 + number as u8));
    assert_reachability_matrix(&all);
    until_within(FAILOVER_TIMEOUT, "h3 is no manager", || {
        scene.netpipe(3, "fabric token").into_result()
    });

    // h3 is off at its removal, and h2 runs.
    scene.stop_agent(3, Signal::SIGTERM);
    scene
        .run_until_ok(1, "host del h3")
        .stderr_has("the password of the user `root`")
        .stderr_has("rotate-ca");
    let new = scene.start_container(1, "acme", 13);
    scene.netpipe(3, "fabric token").status(1).stderr_has("was removed");
    let _more = scene.host(3).add_container("more");
    let is_refused = || {
        let attach = scene.netpipe(3, "attach netns:more net:acme");
        attach.status(1).stderr_has("was removed from the fabric");
    };
    is_refused();
    scene.start_agent(3);
    is_refused();
    all[0].assert_reaches(&new);
    scene
        .netpipe(1, "host del h2 --force")
        .status(0)
        .stdout_has("replaced: the fabric's CA")
        .stderr_has("the password of the user `root`");
    for number in [2, 3] {
        until_within(FAILOVER_TIMEOUT, "it keeps the CA's key", || {
            (!scene.fabric_file_path(number, "ca.key").exists()).ok_or(number)
        });
        scene.netpipe(number, "check --repair");
        knows_of_its_removal(&scene, number);
    }
    assert!(!arrives(&all[0], &new));
    let keys = scene.list_store_keys(1, "");
    let of_removed = |key: &&String| key.split('/').any(|part| ["h2", "h3"].contains(&part));
    assert_eq!(keys.iter().find(of_removed), None);
    scene.netpipe(1, "ip list").status(0).stdout_lacks("h2/").stdout_lacks("h3/");
    // The removed host still has its own records.
    scene.netpipe(2, "fabric leave").status(0);
    scene.netpipe(2, "ip list").status(0).stdout_has("10.1.0.12");
    scene.kill_host_processes(4);
    etcd.wait_for_exit();
}

#[test]
fn manager_removed_without_force_is_locked_out_too() {
    let scene = FabricFixture::with_joined_hosts(3, 3, "");
    scene.await_healthy_with_voters(1, "h1 h2 h3");
    let root = access(&scene, 1, &scene.fabric_file_path(3, ""), "manager.crt");
    let writes = || scene.netpipe(3, format!("kv put /trial x {root}")).code() == Some(0);
    assert!(writes());
    scene.kill_host_processes(3);
    until_within(FAILOVER_TIMEOUT, "its lease lasts", || {
        scene.netpipe(1, "host del h3").code() == Some(0)
    });
    assert!(!writes());
    assert_ne!(scene.netpipe(3, "fabric token").code(), Some(0));
    scene.run_until_ok(1, "fabric token");
}
