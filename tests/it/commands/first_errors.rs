//! The messages that a new user meets first: each is true, and its hint leads on.

use serde_json::json;

use crate::converge::agent::Agent;
use crate::docker::engine::Engine;
use crate::support::poll::until;
use crate::support::{Host, needs};

/// Leaves the file by which netpipe knows that the host is set up.
fn install_agent_unit(host: &Host) {
    let units = host.directory().join("etc/systemd/system");
    std::fs::create_dir_all(&units).unwrap();
    std::fs::write(units.join("netpipe-agent.service"), "").unwrap();
}

#[test]
fn before_setup_each_hint_for_the_agent_names_setup() {
    if !needs("nftables") {
        return;
    }
    let (engine, host) = (Engine::docker(), Host::new());
    let netpipe = |line: &str| {
        let call = host.command(line).env("NETPIPE_ENGINE", &engine.url);
        call.env("NETPIPE_SETUP_ROOT", host.directory()).run()
    };
    netpipe("dns").stdout_has("start it with: netpipe setup");
    netpipe("network add shop").status(0).stderr_has("no agent is running: run `netpipe setup`");
    netpipe("status").stdout_has("fix: start it: netpipe setup");
    netpipe("events").stderr_has("hint: start it: netpipe setup");

    install_agent_unit(&host);
    let run = netpipe("events").status(1);
    assert!(run.err.contains("start it: ") && !run.err.contains("setup"), "{}", run.err);
}

#[test]
fn attach_warns_only_while_a_restart_would_lose_the_link() {
    let (engine, host) = (Engine::docker(), Host::new());
    let netpipe = |line: &str| {
        let call = host.command(line).env("NETPIPE_ENGINE", &engine.url);
        call.env("NETPIPE_SETUP_ROOT", host.directory()).run()
    };
    let (web, _blue) = (engine.run("--network none"), host.add_container("blue"));
    let attach = format!("attach {} br0 10.0.0.5/24", web.name);
    netpipe(&attach).status(0).stderr(
        "warning: a container loses its link when it restarts, until you run `netpipe setup`\n",
    );
    netpipe("attach netns:blue br0 10.0.0.6/24").status(0).stderr("");

    let agent = Agent::start_with(&host, &[("NETPIPE_ENGINE", &engine.url)]);
    netpipe(&attach).status(0).stderr("");
    drop(agent);
    install_agent_unit(&host);
    netpipe(&attach).status(0).stderr("");
}

#[test]
fn show_and_status_report_the_unregistered_network_of_a_link() {
    let host = Host::new();
    let _containers = ["a", "b"].map(|name| host.add_container(name));
    host.netpipe("attach netns:a br0 10.0.0.5/24").status(0);
    assert_eq!(host.netpipe("list --json").json()[0]["network"], "br0");

    host.netpipe("network show br0")
        .status(4)
        .stdout_has("10.0.0.5")
        .stderr_has("network `br0` is not registered");
    assert_eq!(
        host.netpipe("status --json").json()["networks"],
        json!([{ "name": "br0", "tenant": null, "containers": 1 }])
    );
    host.netpipe("network list").stderr("in use, but not registered: br0\n");
    host.netpipe("attach netns:b net:br0").status(4).stderr_has("network `br0` is not registered");

    host.netpipe("detach netns:a").status(0);
    host.netpipe("network show br0").status(4);
    host.netpipe("status").stdout_has("networks: none");
}

#[test]
fn common_mistakes_get_docker_style_errors() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    let typo = format!("{}x", web.name);
    for command in ["show", "detach", "check"] {
        let call = host.command(format!("{command} {typo}"));
        let run = call.env("NETPIPE_ENGINE", &engine.url).run();
        run.status(4).stderr_has(&format!("no such container: {typo}\nhint: did you mean"));
    }

    host.netpipe("network add lab --subnet 10.1.0.0/24").status(0);
    host.netpipe("network add lab")
        .status(3)
        .stderr_has("network `lab` exists and belongs to no tenant\n");

    // A stopped engine may leave its socket behind.
    let socket = host.directory().join("stopped.sock");
    drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
    let call = host.command("attach web br0 10.0.0.5/24");
    let run = call.env("NETPIPE_ENGINE", format!("unix://{}", socket.display())).run();
    run.status(1).stderr_has("hint: is Docker running?");
}

#[test]
fn a_changed_setting_gets_only_the_hint_that_works() {
    let host = Host::new();
    let _container = host.add_container("a");
    host.netpipe("attach netns:a br0 10.0.0.5/24").status(0);
    let exact_hint = "hint: to make `eth1` match this command, pass --ifname eth1 --exact\n";
    host.netpipe("attach netns:a br1 10.0.0.5/24")
        .status(3)
        .stderr_has(&format!("is already on `eth1`\n{exact_hint}"));
    host.netpipe("attach netns:a br0 10.0.0.6/24 --mtu 1400")
        .status(3)
        .stderr_has(&format!("dev eth1`\n{exact_hint}"));
    host.netpipe("attach netns:a br0 10.0.0.6/24")
        .status(3)
        .stderr_has("hint: to add it to `eth1`, pass --ifname eth1\n");
    host.netpipe("attach netns:a br0 10.0.0.5/24 --mtu 1400 --ifname eth1 --exact").status(0);
}

#[test]
fn pipework_advises_no_other_interface_for_a_taken_address() {
    let host = Host::new();
    let _containers = ["a", "b"].map(|name| host.add_container(name));
    host.netpipe("pipework br0 netns:a 10.0.0.5/24").status(0);
    let run = host.netpipe("pipework br0 netns:b 10.0.0.5/24").status(1);
    assert!(run.err.ends_with("netpipe detach netns:a eth1\n"), "{}", run.err);
}

#[test]
fn status_advises_gc_for_a_vanished_namespace() {
    let host = Host::new();
    host.sh("ip netns add gone");
    host.netpipe("attach netns:gone br0 10.0.0.5/24").status(0);
    host.sh("ip netns del gone");
    let _agent = Agent::start_with(&host, &[]);
    let problem = until("the agent reports nothing", || {
        let problem = host.netpipe("status --json").json()["problems"][0].to_string();
        if problem.contains("the agent cannot repair") { Ok(problem) } else { Err(problem) }
    });
    assert!(problem.contains("`netpipe gc` removes"), "{problem}");
}

#[test]
fn trace_names_a_mistyped_service_and_check_a_missing_table_once() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    let _containers = ["a", "b"].map(|name| host.add_container(name));
    host.netpipe("network add shop").status(0);
    host.netpipe("attach netns:a net:shop --service api").status(0);
    host.netpipe("attach netns:b net:shop").status(0);
    host.netpipe("trace netns:b apj").status(4).stderr(
        "error: no such container or service: apj\nhint: did you mean the service `api`?\n",
    );

    host.sh("for name in $(ls /run/netns); do ip netns exec $name nft flush ruleset; done");
    let run = host.netpipe("check").status(1);
    let count = run.out.matches("`netpipe-neighbours` is missing").count();
    assert_eq!(count, 1, "{}", run.out);
}
