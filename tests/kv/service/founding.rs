//! Members that bootstrap a cluster by discovery, without a static list of peers.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::poll::{RECONNECT_TIMEOUT, until_within};
use crate::server::{Etcd35, Netpipe, TestKvServer, free_loopback_addresses};
use crate::{ChildGuard, checkout};

/// The start of a command line whose program has this file as its resolv.conf.
fn resolver_prefix(file: &Path) -> Vec<String> {
    let script = "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
    let file = file.to_str().unwrap();
    Vec::from(["unshare", "--mount", "sh", "-c", script, file].map(String::from))
}

fn with_resolver(file: &Path, program: &Path) -> Command {
    let prefix = resolver_prefix(file);
    let mut command = Command::new(&prefix[0]);
    command.args(&prefix[1..]).arg(program);
    command
}

fn netpipe() -> &'static Path {
    Path::new(checkout::netpipe_binary())
}

/// Starts a member that listens here, and is called by `host`.
fn member(
    data: &Path,
    resolver: Option<&Path>,
    (client, peer): (SocketAddr, SocketAddr),
    host: &str,
    how: &[&str],
) -> TestKvServer {
    let name = format!("m{}", peer.port());
    let scheme = if how.contains(&"--cert-file") { "https" } else { "http" };
    let advertised = format!("{scheme}://{host}:{}", peer.port());
    let mut member = TestKvServer::new(Netpipe, &format!("{scheme}://{client}"))
        .with_name_and_peer(&name, &format!("{scheme}://{peer}"))
        .with_options(["--insecure", "--advertise-peer", &advertised]);
    member.data = data.join(name);
    member.prefix = resolver.map_or_default(resolver_prefix);
    member.spawn_with(|command| command.args(how).current_dir(data));
    member
}

/// Retries a command until it succeeds, and returns its output.
fn until_done(command: impl Fn() -> Command) -> String {
    until_within(RECONNECT_TIMEOUT, "the command fails", || {
        let output = command().output().unwrap();
        output
            .status
            .success()
            .then(|| String::from_utf8(output.stdout.clone()).unwrap())
            .ok_or(output)
    })
}

fn names(listed: &str) -> usize {
    let listed: serde_json::Value = serde_json::from_str(listed).unwrap();
    let members = listed["members"].as_array().unwrap().iter();
    members.filter(|member| member["started"] == true).count()
}

#[test]
fn members_discover_each_other_through_another_store() {
    for program in [Netpipe, Etcd35] {
        let known = TestKvServer::start(program);
        let told = Command::new(netpipe())
            .args(["kv", "discovery", "new", "--size", "3", "--endpoints"])
            .arg(&known.client)
            .output()
            .unwrap();
        let url = String::from_utf8(told.stdout).unwrap();
        let how = ["--discovery", url.trim()];
        let data = tempfile::tempdir().unwrap();
        let all = free_loopback_addresses(8);
        let place = |number: usize| (all[number], all[number + 4]);
        let ip = all[0].ip().to_string();
        let members = [0, 1, 2].map(|number| member(data.path(), None, place(number), &ip, &how));
        let list = || {
            let mut list = Command::new(netpipe());
            list.args([
                "kv",
                "member",
                "list",
                "--json",
                "--endpoints",
                &format!("http://{}", all[0]),
            ]);
            list
        };
        while names(&until_done(list)) < 3 {}
        // Once the cluster has formed, a further member is refused, and its members restart without
        // the discovery store.
        let mut late = member(data.path(), None, place(3), &ip, &how);
        assert_eq!(late.wait_for_exit().code(), Some(3));
        drop((known, members));
        let _members = [0, 1].map(|number| member(data.path(), None, place(number), &ip, &how));
        assert_eq!(names(&until_done(list)), 3);
    }
}

/// A DNS server with three ports for each of two services, and the file that names it to a resolver.
fn dns(data: &Path, all: &[SocketAddr], services: [&str; 2]) -> (ChildGuard, PathBuf) {
    let ip = all[0].ip();
    let resolver = data.join("resolv.conf");
    std::fs::write(&resolver, format!("nameserver {ip}\n")).unwrap();
    let mut dns = Command::new("dnsmasq");
    dns.args(["--keep-in-foreground", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"]);
    dns.args(["--bind-interfaces", "--user=root", "--pid-file="]);
    dns.arg(format!("--listen-address={ip}")).arg(format!("--address=/lab.test/{ip}"));
    for number in 0..3 {
        for (service, port) in services.iter().zip([all[number].port(), all[number + 3].port()]) {
            dns.arg(format!("--srv-host=_etcd-{service}._tcp.lab.test,h{number}.lab.test,{port}"));
        }
    }
    (ChildGuard(dns.stdin(Stdio::null()).spawn().unwrap()), resolver)
}

#[test]
fn members_and_clients_find_each_other_in_the_dns() {
    let data = tempfile::tempdir().unwrap();
    let all = free_loopback_addresses(6);
    let place = |number: usize| (all[number], all[number + 3]);
    let (_dns, resolver) = dns(data.path(), &all, ["client", "server-blue"]);
    let how = ["--discovery-srv", "lab.test", "--discovery-srv-name", "blue"];
    let _members = [0, 1, 2].map(|number| {
        let host = format!("h{number}.lab.test");
        member(data.path(), Some(&resolver), place(number), &host, &how)
    });
    let list = || {
        let mut list = with_resolver(&resolver, netpipe());
        list.args(["kv", "member", "list", "--json", "--kv", "srv:lab.test"]);
        list
    };
    while names(&until_done(list)) < 3 {}
    for program in [netpipe().to_owned(), PathBuf::from(Etcd35.tool_path("etcdctl"))] {
        let mut put = with_resolver(&resolver, &program);
        if program == netpipe() {
            put.arg("kv");
        }
        let put = put.args(["put", "a", "1", "--discovery-srv", "lab.test"]).output().unwrap();
        assert!(put.status.success(), "{put:?}");
    }
}

const MEMBER_TLS: &str = "--cert-file tls/server.crt --key-file tls/server.key \
    --trusted-ca-file tls/ca.crt --client-cert-auth --peer-cert-file tls/peer.crt \
    --peer-key-file tls/peer.key --peer-trusted-ca-file tls/ca.crt --peer-client-cert-auth";
const CLIENT_TLS: &str = "--cacert tls/ca.crt --cert tls/client.crt --key tls/client.key";

/// A line of `netpipe kv` in the directory that has the certificates.
fn kv(data: &Path, resolver: Option<&Path>, line: &str) -> Command {
    let mut command = match resolver {
        Some(file) => with_resolver(file, netpipe()),
        None => Command::new(netpipe()),
    };
    command.current_dir(data).arg("kv").args(line.split(' '));
    command
}

#[test]
fn members_in_the_dns_need_certificates_for_the_domain() {
    let data = tempfile::tempdir().unwrap();
    let (data, all) = (data.path(), free_loopback_addresses(6));
    let (_dns, resolver) = dns(data, &all, ["client-ssl", "server-ssl"]);
    let kv = |line: &str| kv(data, Some(&resolver), line);
    let certs = "certs tls --host h0.lab.test --host h1.lab.test --host h2.lab.test";
    until_done(|| kv(certs));
    let how = format!("{MEMBER_TLS} --discovery-srv lab.test");
    let how: Vec<_> = how.split(' ').collect();
    let _members = [0, 1, 2].map(|nth| {
        let host = format!("h{nth}.lab.test");
        member(data, Some(&resolver), (all[nth], all[nth + 3]), &host, &how)
    });
    let first = format!("https://h0.lab.test:{}", all[0].port());
    let list = format!("member list --json {CLIENT_TLS} --endpoints {first}");
    while names(&until_done(|| kv(&list))) < 3 {}

    // An attacker who forges DNS could name any host that has a certificate for its own name.
    let put = format!("put a 1 --discovery-srv lab.test {CLIENT_TLS}");
    let refused = String::from_utf8(kv(&put).output().unwrap().stderr).unwrap();
    assert!(refused.contains("not valid for name \"lab.test\""), "{refused}");
    until_done(|| kv(&format!("{certs} --host lab.test --force")));
    assert_eq!(until_done(|| kv(&put)), "OK\n");
    let etcdctl = || {
        let mut command = with_resolver(&resolver, Etcd35.tool_path("etcdctl").as_ref());
        command.current_dir(data).args(put.split(' '));
        command
    };
    assert_eq!(until_done(etcdctl), "OK\n");
}

#[test]
fn members_discover_each_other_through_a_store_with_tls() {
    let data = tempfile::tempdir().unwrap();
    let (data, all) = (data.path(), free_loopback_addresses(6));
    let ip = all[0].ip().to_string();
    let kv = |line: String| until_done(|| kv(data, None, &line));
    kv(format!("certs tls --host {ip}"));
    kv(format!("certs other --host {ip}"));
    let start = |nth: usize, more: &str| {
        let how = MEMBER_TLS.split(' ').chain(more.split_whitespace());
        member(data, None, (all[nth], all[nth + 3]), &ip, &how.collect::<Vec<_>>())
    };
    let _known = start(0, "");
    let at = |nth: usize| format!("{CLIENT_TLS} --endpoints https://{}", all[nth]);
    let url = kv(format!("discovery new --size 2 {}", at(0)));
    let how = format!("--discovery {url} {}", CLIENT_TLS.replace("--", "--discovery-"));
    let mut wary = start(1, &how.replace("tls/ca", "other/ca"));
    assert_eq!(wary.wait_for_exit().code(), Some(1));
    let _members = [1, 2].map(|nth| start(nth, &how));
    while names(&kv(format!("member list --json {}", at(1)))) < 2 {}
}
