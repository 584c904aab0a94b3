//! netpipe's Docker networks while the shared store is unreachable.

use nix::sys::signal::Signal;

use super::engine::{Engine, PrivateEngine};
use crate::dhcp::server::LoggingProcess;
use crate::support::TestEtcd;
use crate::support::poll::{RECONNECT_TIMEOUT, until_within};

#[test]
fn containers_keep_their_addresses_and_names_without_the_store() {
    let private = PrivateEngine::start(None);
    let engine = Engine::in_directory(&private.directory());
    let (host, mut etcd) = (engine.host(), TestEtcd::start(engine.namespaces()));
    let variables = [("NETPIPE_ENGINE", engine.url.clone()), ("NETPIPE_KV", etcd.url.clone())];
    let call = |line: &str| host.command(line).envs(variables.clone());
    let socket = private.directory().join("plugins/netpipe.sock");
    let start = || {
        let agent =
            LoggingProcess::start(call(&format!("agent --docker-plugin {}", socket.display())));
        agent.wait_for_line("connected: ");
        agent
    };
    let docker = |line: &str| engine.run_cli(line).status(0).out;
    let inside = |name: &str, line: &str| {
        let pid = engine.run_cli(&format!("inspect -f {{{{.State.Pid}}}} {name}")).out;
        host.try_sh(&format!("nsenter -n -t {} {line}", pid.trim())).out
    };
    let addresses = |name: &str| {
        let shown = inside(name, "ip -o -4 address");
        let own = shown.split_whitespace().filter(|word| word.ends_with("/24"));
        own.collect::<String>()
    };
    let both = || ["web", "db"].map(addresses);
    let theirs = ["10.3.0.1/24", "10.3.0.2/24"];
    let finds = |name: &str, other: &str, address: &str| {
        until_within(RECONNECT_TIMEOUT, &format!("{name} finds {other}"), || {
            let line = format!("busybox nslookup -type=a {other} 10.3.0.254");
            inside(name, &line).contains(&format!("{address}\n"))
        });
    };
    call("bridge add br3 --address 10.3.0.254/24").run().status(0);
    let mut agent = start();
    docker(
        "network create -d netpipe --ipam-driver netpipe --internal --subnet 10.3.0.0/24 --gateway 10.3.0.254 -o bridge=br3 lan",
    );
    for (name, policy) in [("web", "always"), ("db", "no")] {
        docker(&format!(
            "run -d --stop-timeout 2 --restart {policy} --name {name} --network lan local/busybox"
        ));
        agent.wait_for_line(&format!("attached: {name} "));
    }
    assert_eq!(both(), theirs);
    docker("stop db");

    etcd.send_signal(Signal::SIGSTOP);
    agent.wait_for_line("does not respond");
    docker("restart web");
    docker("start db");
    assert_eq!(both(), theirs);
    finds("db", "web", "10.3.0.1");
    let new = engine.run_cli("run --rm --network lan local/busybox true");
    new.status(125).stderr_has("does not respond");

    // The agent and Docker start without the store.
    etcd.stop();
    agent.kill();
    let agent = start();
    private.run_engine_script(&["restart"]);
    until_within(RECONNECT_TIMEOUT, "web runs", || addresses("web") == theirs[0]);
    docker("start db");
    assert_eq!(both(), theirs);
    finds("web", "db", "10.3.0.2");

    etcd.start_again();
    until_within(RECONNECT_TIMEOUT, "the store has the records", || {
        let listed = call("list").run().out;
        listed.contains("web") && listed.contains("db") && call("check").run().code() == Some(0)
    });
    docker("restart web");
    assert_eq!(both(), theirs);
    let new = docker("run --rm --network lan local/busybox ip -o -4 address");
    assert!(new.contains(" 10.3.0.3/24 "), "{new}");

    // Release the address of `web`, as happens when Docker 28 assigns it to a container that
    // started concurrently.
    docker("stop web db");
    let listed = call("ip list --json").run().json();
    let space = listed[0]["network"].as_str().unwrap();
    call(&format!("ip release {space} 10.3.0.1")).run().status(0);
    // The agent renews its copy of the records with this start.
    docker("start db");
    docker("stop db");
    etcd.stop();
    private.run_engine_script(&["restart"]);
    until_within(RECONNECT_TIMEOUT, "web runs", || addresses("web") == theirs[1]);
    docker("rm -f web db");
    drop(agent);
}
