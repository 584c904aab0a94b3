//! `netpipe kv proxy` in front of three members, of which the one that it was configured with dies.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use super::turns::{for_each_cluster_kind, kv_with_long_timeout};
use super::{Running, fails, netpipe, run, serve, stdout, words};
use crate::etcd::cluster::Cluster;
use crate::server::{Etcd35, NetpipeAsEtcd, ServerProgram, TestKvServer, free_loopback_addresses};

struct Proxy {
    _process: Running,
    address: SocketAddr,
    url: String,
}

impl Proxy {
    /// Starts a proxy that is configured with the first member only.
    fn start(cluster: &Cluster) -> Self {
        let proxy =
            Self::with(netpipe().arg("proxy"), &cluster.url(0), free_loopback_addresses(1)[0]);
        while proxy.figure("members") < 3 {}
        proxy
    }

    /// The proxy of a version of etcd, or netpipe's by that name.
    fn as_etcd(version: ServerProgram, member: &TestKvServer, options: &str) -> Self {
        let mut command = version.command(&[]);
        command.args(["grpc-proxy", "start"]).args(words(options));
        let address = free_loopback_addresses(1)[0];
        if version == Etcd35 {
            // etcd's proxy exits after five seconds if it cannot reach the address that it advertises.
            command.args(["--advertise-client-url", &address.to_string()]);
        }
        Self::with(&mut command, member.endpoint(), address)
    }

    fn with(command: &mut Command, endpoint: &str, address: SocketAddr) -> Self {
        command.args(["--endpoints", endpoint, "--listen-addr"]);
        let mut process = Running::start(command.arg(address.to_string()));
        while TcpStream::connect(address).is_err() {
            assert_eq!(process.process.0.try_wait().unwrap(), None);
        }
        Self { _process: process, address, url: format!("http://{address}") }
    }

    /// The answer to a request of HTTP/1.1.
    fn plain(&self, method: &str, path: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(self.address).unwrap();
        let length = body.len();
        let head = format!("{method} {path} HTTP/1.1\r\nHost: proxy\r\nConnection: close\r\n");
        write!(stream, "{head}Content-Length: {length}\r\n\r\n{body}").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    }

    fn figure(&self, name: &str) -> usize {
        let all = self.plain("GET", "/metrics", "");
        let start = format!("netpipe_proxy_{name} ");
        let value = all.lines().find_map(|line| line.strip_prefix(&start));
        value.unwrap().parse().unwrap()
    }
}

#[test]
fn identical_watches_are_coalesced_and_miss_nothing() {
    const CHANGES: usize = 40;
    for_each_cluster_kind(|mut cluster| {
        let proxy = Proxy::start(&cluster);
        let watch = |more: &[&str]| {
            let args = [&["watch", "a/", "--prefix"], more].concat();
            Running::start(kv_with_long_timeout(&proxy.url).args(args))
        };
        let mut watches = [(); 3].map(|()| watch(&[]));
        while proxy.figure("watches") < 3 {}
        assert_eq!(proxy.figure("feeds"), 1);
        for change in 0..CHANGES {
            if change == CHANGES / 2 {
                cluster.members[0].kill();
            }
            let key = format!("a/{change}");
            // etcd refuses requests that arrive just as its leader dies.
            while !run(kv_with_long_timeout(&proxy.url).args(["put", &key, "v"]), "")
                .status
                .success()
            {}
        }
        stdout(kv_with_long_timeout(&proxy.url).args(["put", "a/end", "v"]));
        let told = |watch: &mut Running| {
            let mut all = Vec::new();
            while all.last().is_none_or(|key| key != "a/end") {
                all.push(watch.lines(3).remove(1));
            }
            all
        };
        // Compare with a direct watch on a surviving member.
        let mut direct = kv_with_long_timeout(&cluster.url(1));
        direct.args(["watch", "a/", "--prefix", "--rev", "1"]);
        let all = told(&mut Running::start(&mut direct));
        assert!(all.len() > CHANGES);
        for watch in &mut watches {
            assert_eq!(told(watch), all);
        }
    });
}

#[test]
fn a_watch_from_the_compacted_revision_outlives_an_older_one() {
    let mut cluster = Cluster::start(NetpipeAsEtcd, 1);
    let member = &mut cluster.members[0];
    let address = free_loopback_addresses(1)[0];
    let proxy = Proxy::with(netpipe().arg("proxy"), member.endpoint(), address);
    let kv = |line: &str| {
        let mut command = kv_with_long_timeout(&proxy.url);
        command.args(words(line));
        command
    };
    let _older = Running::start(&mut kv("watch a"));
    while proxy.figure("watches") < 1 {}
    for line in ["put b 1", "put b 2", "compact 3"] {
        stdout(&mut kv(line));
    }
    let mut watch = Running::start(&mut kv("watch a --rev 3"));
    while proxy.figure("watches") < 2 {}
    assert_eq!(proxy.figure("feeds"), 1);

    // The shared watch resumes at revision 2, which is gone.
    member.kill();
    member.spawn();
    member.await_serving();
    stdout(kv_with_long_timeout(member.endpoint()).args(["put", "a", "1"]));
    assert_eq!(watch.lines(3), ["PUT", "a", "1"]);
}

#[test]
fn locks_leases_and_json_pass_through_and_the_proxy_fails_over() {
    for_each_cluster_kind(|mut cluster| {
        let proxy = Proxy::start(&cluster);
        let kv = || kv_with_long_timeout(&proxy.url);
        assert_eq!(stdout(kv().args(["put", "a", "1"])), "OK\n");
        let mut holder = Running::start(kv().args(["lock", "l", "--", "sh", "-c", "echo; cat"]));
        holder.lines(1);
        let mut next = Running::start(kv().args(["lock", "l", "--", "echo", "mine"]));
        while stdout(kv().args(["get", "l/", "--prefix", "--count-only"])) != "2\n" {}
        cluster.members[0].kill();
        assert_eq!(stdout(kv().args(["get", "a", "--print-value-only"])), "1\n");
        drop(holder.process.0.stdin.take());
        assert_eq!(next.lines(1), ["mine"]);
        let answer = proxy.plain("POST", "/v3/kv/range", r#"{"key": "YQ=="}"#);
        assert!(answer.contains(r#""value":"MQ==""#), "{answer}");
        let members = stdout(kv().args(["member", "list"]));
        assert_eq!(members.lines().count(), 3);
        let left = cluster.members.iter_mut().skip(1);
        left.for_each(|member| member.kill());
        while !fails(kv().args(["get", "a"]), 1).contains("behind this proxy") {}
    });
}

#[test]
fn each_client_has_its_own_rights() {
    for_each_cluster_kind(|cluster| {
        let proxy = Proxy::start(&cluster);
        let root = |line: &str| {
            stdout(kv_with_long_timeout(&proxy.url).args(line.split(' ')));
        };
        root("put secret 1");
        root("user add root:pw");
        root("user add bob:pw");
        root("role add reader");
        root("role grant-permission reader read open");
        root("user grant-role bob reader");
        root("auth enable --user root:pw");
        let watch = |user: &str, key: &str| {
            let mut command = kv_with_long_timeout(&proxy.url);
            command.args(["watch", key, "--user", user]);
            command
        };
        let mut allowed = Running::start(&mut watch("root:pw", "secret"));
        while proxy.figure("watches") < 1 {}
        let refused = fails(&mut watch("bob:pw", "secret"), 1);
        assert!(refused.contains("PermissionDenied"), "{refused}");
        stdout(kv_with_long_timeout(&proxy.url).args(["put", "secret", "2", "--user", "root:pw"]));
        assert_eq!(allowed.lines(3), ["PUT", "secret", "2"]);
    });
}

/// What clients of a namespace see, and then the keys of the whole store.
fn within_a_namespace(version: ServerProgram) -> Vec<String> {
    let member = serve(Etcd35);
    let proxy = Proxy::as_etcd(version, &member, "--namespace shop/");
    let outside = |line: &str| stdout(kv_with_long_timeout(member.endpoint()).args(words(line)));
    let inside = |line: &str| stdout(kv_with_long_timeout(&proxy.url).args(words(line)));
    outside("put a outside");
    outside("put z outside");
    let lines = [
        "put a 1",
        "put shop/b 2",
        "put a 3 --prev-kv",
        "get '' --prefix",
        "get b --from-key",
        "get a b",
        "del b --from-key --prev-kv",
    ];
    let mut seen = lines.map(inside).to_vec();
    let txn = "value(\"a\") = \"3\"\n\nput c 4\nget a\n\nput d 5\n\n";
    seen.push(
        String::from_utf8(run(kv_with_long_timeout(&proxy.url).arg("txn"), txn).stdout).unwrap(),
    );
    let watch = "watch '' --prefix --prev-kv --rev 1";
    seen.extend(Running::start(kv_with_long_timeout(&proxy.url).args(words(watch))).lines(11));
    seen.push(outside("get '' --prefix"));
    seen
}

#[test]
fn namespace_behaves_as_in_etcds_proxy() {
    let seen = within_a_namespace(NetpipeAsEtcd);
    assert_eq!(seen, within_a_namespace(Etcd35));
    assert_eq!(seen.last().unwrap(), "a\noutside\nshop/a\n3\nshop/c\n4\nz\noutside\n");
}

#[test]
fn locks_elections_leases_and_json_stay_in_the_namespace() {
    let member = serve(NetpipeAsEtcd);
    let proxy = Proxy::as_etcd(NetpipeAsEtcd, &member, "--namespace shop/");
    let outside = |line: &str| stdout(kv_with_long_timeout(member.endpoint()).args(words(line)));
    for line in ["lock l", "elect l me"] {
        let mut holder = Running::start(kv_with_long_timeout(&proxy.url).args(words(line)));
        let key = holder.lines(1).remove(0);
        assert_eq!(outside("get '' --prefix --keys-only").trim(), format!("shop/{key}"));
        let lease = key.strip_prefix("l/").unwrap();
        outside(&format!("put secret 1 --lease {lease}"));
        let keys =
            stdout(kv_with_long_timeout(&proxy.url).args(["lease", "timetolive", lease, "--keys"]));
        assert!(keys.contains(&format!("[{key}]")), "{keys}");
        holder.signal("TERM");
        holder.end();
    }
    proxy.plain("POST", "/v3/kv/put", r#"{"key": "YQ==", "value": "MQ=="}"#);
    assert_eq!(outside("get '' --prefix"), "shop/a\n1\n");
    let all = proxy.plain("POST", "/v3/kv/deleterange", r#"{"range_end": "AA=="}"#);
    assert!(all.contains("key is not provided"), "{all}");
}

#[test]
fn proxies_of_etcd_and_netpipe_list_each_other_while_they_run() {
    let member = serve(Etcd35);
    let options = "--resolver-prefix proxies --resolver-ttl 2";
    let theirs = Proxy::as_etcd(Etcd35, &member, options);
    let [own, third] = ["a", "c"].map(|name| {
        let options = format!("{options} --advertise-client-url {name}.test:1");
        Proxy::as_etcd(NetpipeAsEtcd, &member, &options)
    });
    let address = theirs.address.to_string();
    let proxies = |list: &str| list.matches(".test:1").count() + list.matches(&address).count();
    let comes_to_list = |proxy: &Proxy, count| {
        let list = || stdout(kv_with_long_timeout(&proxy.url).args(["member", "list"]));
        while proxies(&list()) != count {
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    };
    comes_to_list(&own, 3);
    comes_to_list(&theirs, 3);
    stdout(kv_with_long_timeout(member.endpoint()).args(["del", "proxies/c.test:1"]));
    comes_to_list(&own, 3);
    drop(third);
    comes_to_list(&own, 2);
}

#[test]
fn the_port_for_metrics_serves_no_keys() {
    let member = serve(NetpipeAsEtcd);
    let address = free_loopback_addresses(1)[0];
    let options = format!("--metrics-addr http://{address} --enable-pprof=true --auto-tls=false");
    let mut proxy = Proxy::as_etcd(NetpipeAsEtcd, &member, &options);
    stdout(kv_with_long_timeout(&proxy.url).args(["put", "a", "1"]));
    proxy.address = address;
    assert_eq!(proxy.figure("members"), 1);
    assert!(proxy.plain("GET", "/health", "").contains(r#""true""#));
    let answer = proxy.plain("POST", "/v3/kv/range", r#"{"key": "YQ=="}"#);
    assert!(answer.starts_with("HTTP/1.1 404"), "{answer}");
    fails(kv_with_long_timeout(&address.to_string()).args(["get", "a"]), 1);
}

#[test]
fn a_watch_in_a_namespace_ends_with_a_request_that_is_too_long() {
    let member = serve(NetpipeAsEtcd);
    let proxy = Proxy::as_etcd(NetpipeAsEtcd, &member, "--namespace shop/ --max-send-bytes 1000");
    let request = format!(r#"{{"create_request": {{"key": "{}"}}}}"#, "a".repeat(1600));
    let answer = proxy.plain("POST", "/v3/watch", &request);
    assert!(answer.contains("too large"), "{answer}");
}

#[test]
fn proxy_accepts_only_the_configured_tls_versions_and_ciphers() {
    let member = serve(NetpipeAsEtcd);
    let data = tempfile::tempdir().unwrap();
    let tls = format!("--auto-tls --data-dir {}", data.path().display());
    let start = |options: &str| Proxy::as_etcd(NetpipeAsEtcd, &member, &format!("{tls} {options}"));
    let takes = |proxy: &Proxy, offer: &str| {
        let mut client = Command::new("openssl");
        client.args(["s_client", "-connect", &proxy.address.to_string()]);
        run(client.args(words(offer)), "").status.success()
    };
    let newest = start("--tls-min-version TLS1.3");
    assert!(takes(&newest, "-tls1_3") && !takes(&newest, "-tls1_2"));
    let cipher = "--listen-cipher-suites TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    let older = start(&format!("--tls-max-version TLS1.2 {cipher}"));
    assert!(takes(&older, "-cipher ECDHE-ECDSA-AES256-GCM-SHA384"));
    assert!(!takes(&older, "-cipher ECDHE-ECDSA-AES128-GCM-SHA256"));
    assert!(!takes(&older, "-tls1_3"));
}
