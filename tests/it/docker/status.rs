//! The findings of `netpipe status` about Docker's containers.

use std::time::Duration;

use serde_json::Value;

use super::access::{docker, netpipe};
use super::network::DriverFixture;
use super::tenants::{add_network, start_fixture};
use crate::support::poll::{until, until_within};
use crate::support::{RunOutput, TestCommand};

/// Runs a container in the network `shop`.
fn run(site: &DriverFixture, options: &str, command: &str) -> RunOutput {
    let line = format!("run --network shop --stop-signal KILL {options} local/busybox {command}");
    docker(site, &line)
}

/// The sorted `problems` or `warnings`, each as `CODE SUBJECT`.
fn findings(status: &Value, list: &str) -> Vec<String> {
    let words = |it: &Value| format!("{} {}", it["code"], it["subject"]).replace('"', "");
    let mut all = Vec::from_iter(status[list].as_array().unwrap().iter().map(words));
    all.sort();
    all
}

#[track_caller]
fn await_problems(site: &DriverFixture, wanted: &[&str]) -> Value {
    until_within(Duration::from_secs(120), "status has other problems", || {
        let run = netpipe(site, "status --json");
        let status: Value = serde_json::from_str(&run.out).unwrap();
        let code = i32::from(!wanted.is_empty());
        let is_right = findings(&status, "problems") == wanted && run.code() == Some(code);
        is_right.then_some(status).ok_or(run)
    })
}

#[test]
fn each_broken_server_is_one_problem_until_stopped() {
    let site = start_fixture();
    add_network(&site, "shop");
    for (options, command) in [
        ("deaf -p 81:80", "httpd -f -p 127.0.0.1:80"),
        ("fine -p 82:80 -p 83:443", "httpd -f"),
        ("cut", "httpd -f"),
        ("db -l 'netpipe.in=3306 from cut'", "httpd -f -p 5432"),
        ("frozen", "httpd -f"),
        ("sick --health-cmd false --health-interval 3s --health-retries 1", "httpd -f"),
        ("proxy -p 80:80 --restart unless-stopped", "false"),
        ("ended -p 84:80", "false"),
        ("job", "false"),
    ] {
        run(&site, &format!("-d --name {options}"), command).status(0);
    }
    docker(&site, "network disconnect shop cut").status(0);
    docker(&site, "pause frozen").status(0);
    run(&site, "-d --name late -p 82:80", "httpd -f").status(125);
    let status = await_problems(
        &site,
        &[
            "container-crashing proxy",
            "container-disconnected cut",
            "container-failed ended",
            "container-failed late",
            "container-unhealthy sick",
            "port-closed db",
            "port-closed deaf",
        ],
    );
    assert!(findings(&status, "warnings").contains(&"container-paused frozen".into()));
    for remedy in [
        "network connect shop cut",
        "unpause frozen",
        "rm ended",
        "stop db deaf fine sick proxy",
        "start late",
    ] {
        docker(&site, remedy).status(0);
    }
    site.host.sh("nft 'table ip old { chain in { type nat hook prerouting priority -150; tcp dport 82 redirect to 8; }; }'");
    netpipe(&site, "status")
        .stdout_has("another NAT rule may take port 82/tcp from `late`")
        .stdout_has("no default route");
    let warnings = await_problems(&site, &[])["warnings"].to_string();
    assert!(warnings.contains("docker start db deaf fine job proxy sick"), "{warnings}");
}

#[test]
fn jobs_and_a_stopped_service_raise_no_alarm() {
    let site = start_fixture();
    add_network(&site, "shop");
    run(&site, "-d -l netpipe.discovery=true", "httpd -f").status(0);
    until("status fails", || netpipe(&site, "status").into_result());
    let script = "for round in 1 2 3; do for label in in=none service=app; do
        docker -H $0 run --rm --network shop -l netpipe.$label local/busybox sleep 0.3; done; done";
    let mut jobs =
        TestCommand::new(site.host.namespaces(), "sh", ["-ec", script, &site.engine.url])
            .spawn_piped();
    while jobs.try_wait().unwrap().is_none() {
        netpipe(&site, "status").status(0);
    }
    assert!(jobs.wait().unwrap().success());

    run(&site, "-d --name app -l netpipe.service=web", "httpd -f").status(0);
    run(&site, "-d --name api -l 'netpipe.in=80 from app'", "httpd -f").status(0);
    until("the service has no backend", || netpipe(&site, "status").out.contains("1 of 1 healthy"));
    docker(&site, "stop app").status(0);
    let status = netpipe(&site, "status --json").status(0).json();
    let warnings = findings(&status, "warnings");
    assert!(warnings.contains(&"service-idle web.shop".into()), "{warnings:?}");
}

#[test]
fn status_reports_an_invalid_service_port_as_a_label_mistake() {
    let site = start_fixture();
    add_network(&site, "shop");
    for options in [
        "valid -l netpipe.service=db:5432",
        "empty -l netpipe.service=",
        "typo -l netpipe.service=db:abc",
    ] {
        run(&site, &format!("-d --name {options}"), "httpd -f").status(0);
    }

    await_problems(&site, &["label-mistake typo"]);
    netpipe(&site, "status").stdout_has("`db:abc` is not a valid service and port");
}
