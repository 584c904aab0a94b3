//! A member or a proxy gives the host's own records to root only.

use crate::dhcp::server::LoggingProcess;
use crate::support::{Host, RunOutput};

const ROOT: u32 = 0;
const NOBODY: u32 = 65534;

fn host_with_records() -> Host {
    let host = Host::new();
    host.sh("ip link set lo up");
    host.netpipe("network add lan --subnet 10.1.0.0/16 --bridge br0").status(0);
    host
}

fn start(host: &Host, line: &str) -> LoggingProcess {
    let server = LoggingProcess::start(host.command(line).current_dir(host.directory()));
    server.wait_for_line("serves clients");
    server
}

fn curl(host: &Host, user: u32, arguments: &str) -> RunOutput {
    let call = host.command_as("curl", format!("-q -sS -m 60 --noproxy * {arguments}"));
    call.current_dir("/").with_uid(user).run()
}

fn can_read(host: &Host, user: u32, address: &str) -> bool {
    let request = format!(r#"-d {{"key":"AA==","range_end":"AA=="}} {address}/v3/kv/range"#);
    curl(host, user, &request).out.contains("revision")
}

#[track_caller]
fn assert_only_root_reads(host: &Host, address: &str) {
    assert!(can_read(host, ROOT, address), "{address}");
    assert!(!can_read(host, NOBODY, address), "{address}");
}

#[test]
fn the_hosts_member_and_its_proxies_refuse_other_users() {
    let host = host_with_records();
    let _early = start(&host, "kv proxy --endpoints localhost:2379");
    let member = start(&host, "kv serve --listen-metrics http://127.0.0.1:2381");
    let _of_settings = start(
        &host,
        "--kv http://127.0.0.1:2379 --state-dir other kv proxy --listen-addr 127.0.0.1:23791",
    );

    for address in ["127.0.0.1:2379", "[::1]:2379", "127.0.0.1:23790", "127.0.0.1:23791"] {
        assert_only_root_reads(&host, address);
    }
    member.wait_for_line("refused a connection from user 65534");
    curl(&host, NOBODY, "-f 127.0.0.1:2381/health").status(0);
    host.netpipe("kv get --endpoints 127.0.0.1:2379 --prefix /netpipe --keys-only")
        .stdout_has("lan");

    // Each user is logged once a minute, so this one is another.
    curl(&host, NOBODY - 1, "127.0.0.1:2380");
    member.wait_for_line("refused a connection from user 65533");
}

#[test]
fn a_password_or_insecure_admits_other_users() {
    let host = host_with_records();
    let mut member = start(&host, "kv serve --insecure");
    assert!(can_read(&host, NOBODY, "127.0.0.1:2379"));
    member.kill();

    let _member = start(&host, "kv serve --bcrypt-cost 4");
    let _proxy = start(&host, "kv proxy --endpoints localhost:2379 --insecure");
    assert!(can_read(&host, NOBODY, "127.0.0.1:23790"));

    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        host.netpipe(format!("kv {line}")).status(0);
    }
    let login = r#"-d {"name":"root","password":"secret"} 127.0.0.1:2379/v3/auth/authenticate"#;
    curl(&host, NOBODY, login).stdout_has("token");
    assert!(!can_read(&host, NOBODY, "127.0.0.1:2379"));
}

#[test]
fn a_server_with_its_own_data_is_open_like_etcd() {
    let host = host_with_records();
    let _server = start(&host, "kv serve --data-dir data");
    let _proxy = start(&host, "kv proxy --endpoints localhost:2379");

    for address in ["127.0.0.1:2379", "127.0.0.1:23790"] {
        assert!(can_read(&host, NOBODY, address), "{address}");
    }
}

#[test]
fn a_member_that_would_refuse_its_peers_does_not_start() {
    let host = host_with_records();
    host.sh("ip address add 192.0.2.1/32 dev lo");
    let alone = "--name a --peer-auto-tls --listen-peer https://192.0.2.1:2380";
    let founder =
        format!("{alone} --initial-cluster a=https://192.0.2.1:2380,b=https://192.0.2.2:2380");
    let assert_refused = |line: String| {
        let run = host.command(line).current_dir(host.directory()).run();
        run.status(2).stderr_has("--peer-trusted-ca-file").stderr_has("--insecure");
    };
    assert_refused(format!("kv serve {founder}"));
    assert_refused(format!("setup --dry-run --root image --member -- {founder}"));
    host.netpipe("network list").status(0).stdout_has("lan");

    start(&host, &format!("kv serve {alone}")).kill();
    let mut member = start(&host, &format!("kv serve {alone}"));
    host.netpipe("kv member add b --learner --peer-urls https://192.0.2.2:2380").status(0);
    member.kill();
    assert_refused(format!("kv serve {alone}"));
    start(&host, &format!("kv serve {alone} --insecure")).kill();
}
