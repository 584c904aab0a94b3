//! The three hosts of docs/cluster.md are a cluster, and share a registry.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::checkout;
use crate::dhcp::server::LoggingProcess;
use crate::support::wan::Wan;
use crate::support::{ChildGuard, TestCommand};

/// The commands that the page shows for host `number`, block by block.
fn blocks(number: usize) -> Vec<String> {
    let page = checkout::repo_root().join("docs/cluster.md");
    let page = std::fs::read_to_string(page).unwrap();
    let chapter = page.split("\n## ").find(|chapter| chapter.starts_with("Three hosts"));
    let blocks = chapter.unwrap().split("```sh\n").skip(1);
    blocks.map(|block| here(block.split("```").next().unwrap(), number)).collect()
}

/// Rewrites a block of the first host for host `number`, with the test's addresses.
fn here(block: &str, number: usize) -> String {
    let mut text = block.replace("--name a", ["--name a", "--name b", "--name c"][number - 1]);
    for flag in ["--listen-client", "--listen-peer"] {
        let own = format!("{flag} https://10.0.0.{number}:");
        text = text.replace(&format!("{flag} https://10.0.0.1:"), &own);
    }
    for host in 1..=3 {
        text = text.replace(&format!("10.0.0.{host}"), &format!("192.0.{host}.2"));
    }
    let text = text.replace("cd /etc/netpipe\n", "");
    text.replace("attach web", "attach netns:web")
}

#[test]
fn three_hosts_share_a_registry_as_in_the_manual() {
    let wan = Wan::new(3, 1500);
    let shared = tempfile::tempdir().unwrap();
    let program = Path::new(checkout::netpipe_binary()).parent().unwrap();
    let call = |number: usize, text: &str| {
        let host = &wan.hosts[number - 1].host;
        TestCommand::new(host.namespaces(), "sh", ["-ec", text])
            .env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", program.display()))
            .env("NETPIPE_STATE_DIR", host.state_dir())
            .env("NETPIPE_HOST", format!("h{number}"))
            .env("NETPIPE_SETUP_ROOT", host.directory())
            .current_dir(shared.path())
    };
    let [certs, setup, network, attach] = &blocks(1)[..] else {
        panic!("the chapter has other blocks");
    };
    call(1, certs).run().status(0);
    // An empty store, as the package's agent leaves it, does not block the setup.
    call(2, "netpipe gc; test -e $NETPIPE_STATE_DIR/kv.redb").run().status(0);
    assert!(setup.starts_with("netpipe setup"));
    // With another root, the test must start what systemd would.
    let serve = |number| {
        call(number, &blocks(number)[1]).run().status(0);
        call(number, "cd / && exec netpipe kv serve").spawn()
    };
    let mut members = [1, 2, 3].map(serve).map(ChildGuard);
    // A reader of the page would wait until the members have started.
    let started = "until netpipe kv endpoint health >/dev/null 2>&1; do :; done";
    call(1, &format!("{started}\n{network}")).run().status(0);
    for number in 1..=3 {
        wan.hosts[number - 1].host.add_container("web");
        let shown = call(number, attach).run().status(0);
        // Each has the next address.
        shown.stdout_has(&format!("10.1.0.{number}"));
    }
    who_is_there_is_known_without_a_member(&mut members, &|number, line| {
        call(number, &format!("exec netpipe {line}"))
    });
}

fn who_is_there_is_known_without_a_member<'a>(
    members: &mut [ChildGuard],
    netpipe: &dyn Fn(usize, &str) -> TestCommand<'a>,
) {
    let stays = LoggingProcess::start(netpipe(2, "agent"));
    let mut goes = LoggingProcess::start(netpipe(3, "agent"));
    let with_agents = || {
        // It may fail while the others elect a leader.
        let told = netpipe(2, "host list --json").run().out;
        let all: Vec<serde_json::Value> = serde_json::from_str(&told).unwrap_or_default();
        let hosts = all.iter().filter(|one| one["agent"] == true);
        hosts.map(|one| one["host"].clone()).collect::<Vec<_>>()
    };
    let come_to_be = |hosts: &[&str]| {
        let end = Instant::now() + Duration::from_secs(60);
        while with_agents() != hosts {
            assert!(Instant::now() < end, "{:?}, not {hosts:?}", with_agents());
        }
    };
    come_to_be(&["h2", "h3"]);
    members[0].0.kill().unwrap();
    come_to_be(&["h2", "h3"]);
    goes.kill();
    stays.wait_for_line("host-left");
    come_to_be(&["h2"]);
}
