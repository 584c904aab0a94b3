//! What somebody types who knows Docker, and what netpipe does not ask because it knows.

use serde_json::json;

use crate::dhcp::server::LoggingProcess;
use crate::support::{Host, needs};

#[test]
fn docker_verbs_work_as_aliases() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("network create lan --bridge br0 --subnet 10.0.0.0/24").status(0);
    host.netpipe("attach netns:blue net:lan").stdout_has("with 10.0.0.1/24");
    for (dockers, own) in [
        ("ls", "list"),
        ("ps --json", "list --json"),
        ("inspect netns:blue", "show netns:blue"),
        ("version", "--version"),
        ("network ls", "network list"),
        ("network inspect lan", "network show lan"),
        ("bridge ls", "bridge list"),
        ("help", "--help"),
    ] {
        let wanted = host.netpipe(own).status(0).out;
        host.netpipe(dockers).status(0).stdout(&wanted);
    }
    for (line, hint) in [
        ("network connect lan web", "netpipe attach"),
        ("network create pool --subnet 10.1.0.0/24", "--tenant"),
        ("inspect pool", "netpipe network show pool"),
        ("help lan", "the topics"),
    ] {
        host.netpipe(line).stderr_has(hint);
    }
    host.netpipe("rm netns:blue").stdout_has("detached");
    host.netpipe("network rm lan").stdout_has("removed: network lan");
}

#[test]
fn help_is_a_short_overview_with_topics() {
    let host = Host::new();
    let map = host.netpipe("--help").status(0).stdout_lacks("--kv").out;
    assert!(map.lines().count() <= 60, "{map}");
    host.netpipe("help store").status(0).stdout_has("--kv-cert");
    host.netpipe("help attach").status(0).stdout_has("--vlan");
    host.netpipe("help service").status(0);
    host.netpipe("version --json").stdout_has("\"version\"");
    host.netpipe("help nothing").status(2);
}

#[test]
fn network_create_with_only_a_name_creates_a_tenant() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    let before = host.snapshot();
    host.netpipe("network add lan --bridge br0").status(2).stderr_has("needs --subnet");
    assert_eq!(host.snapshot(), before);
    for word in ["registered", "there already"] {
        host.netpipe("network create shop")
            .status(0)
            .stdout_has(&format!("{word}: network shop of tenant shop, 10."));
    }
}

#[test]
fn a_network_gives_all_its_containers_a_default_route() {
    let host = Host::new();
    let [blue, red, green] = ["blue", "red", "green"].map(|name| host.add_container(name));
    let add = "network add lan --bridge br0 --subnet 10.0.0.0/24 --default-route";
    host.netpipe(add).status(2).stderr_has("--gateway");
    host.netpipe(format!("{add} --gateway 10.0.0.1")).status(0);
    host.netpipe("attach netns:blue net:lan").status(0);
    host.netpipe("network show lan").stdout_has("10.0.0.1 (default route)");
    host.netpipe("attach netns:red net:lan --metric 7").status(0);
    host.netpipe("attach netns:green br0 10.0.0.9/24@10.0.0.254").status(0);
    for (container, route) in [
        (&blue, "via 10.0.0.1 dev eth1"),
        (&red, "via 10.0.0.1 dev eth1 proto static metric 7"),
        (&green, "via 10.0.0.254 dev eth1"),
    ] {
        let routes = container.sh("ip route show default");
        assert!(routes.contains(route) && routes.lines().count() == 1, "{routes}");
    }
    let file = host.directory().join("lan.yaml");
    let exported = host.netpipe("export").stdout_has("default-route: true").out;
    std::fs::write(&file, exported).unwrap();
    host.netpipe("detach --all netns:blue").status(0);
    for verb in ["apply", "plan --exit-code"] {
        host.netpipe(format!("{verb} -f {}", file.display())).status(0);
    }
    blue.sh("ip route del default");
    host.netpipe("check").status(1);
    host.netpipe("check --repair").status(0);
    assert!(blue.sh("ip route show default").contains("via 10.0.0.1"));
}

#[test]
fn shape_defaults_to_the_only_interface() {
    if !needs("tbf") {
        return;
    }
    let host = Host::new();
    host.add_container("blue");
    let shape = "shape netns:blue --rate 1mbit";
    host.netpipe(shape).status(4);
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.netpipe(shape).stdout_has("shaped: netns:blue eth1");
    host.netpipe("attach netns:blue br1 10.1.0.5/24").status(0);
    host.netpipe(shape).status(2).stderr_has("eth1, eth2");
}

#[test]
fn trace_accepts_a_dns_name_with_a_port() {
    let host = Host::new();
    let [_, red] = ["blue", "red"].map(|name| host.add_container(name));
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.netpipe("attach netns:red br0 10.0.0.6/24 --alias db").status(0);
    let listen = || std::net::TcpListener::bind("0.0.0.0:5432").unwrap();
    let _server = red.namespaces().run(listen);
    let hosts = host.directory().join("hosts");
    std::fs::write(&hosts, "10.0.0.6 db.example.test\n").unwrap();
    host.sh(&format!("mount --bind {} /etc/hosts", hosts.display()));
    for to in ["netns:red", "10.0.0.6", "db", "db.br0", "db.example.test"] {
        host.netpipe(format!("trace netns:blue {to}:5432"))
            .status(0)
            .stdout_has("(10.0.0.6 port 5432)");
    }
    host.add_container("red:5432");
    host.netpipe("trace netns:blue netns:red:5432").stderr_has("has no address");
    host.netpipe("trace netns:blue db:5433").status(1);
    host.netpipe("trace netns:blue db:5432 80").status(2);
}

#[test]
fn completion_offers_commands_topics_and_names() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24 --alias www").status(0);
    for (line, wanted) in [
        ("ins", "inspect"),
        ("vers", "version"),
        ("help sto", "store"),
        ("network cre", "create"),
        ("rm netns:b", "netns:blue"),
        ("shape netns:blue et", "eth1"),
        ("dns ww", "www"),
        ("host del h", "h1"),
        ("agent pause br", "br0"),
    ] {
        let last = line.split(' ').count().to_string();
        let call = host.command(format!("-- netpipe {line}"));
        let call = call.env("NETPIPE_COMPLETE", "bash");
        let offered = call.env("_CLAP_COMPLETE_INDEX", last).run().out;
        assert!(offered.lines().any(|one| one == wanted), "{line}: {offered}");
    }
}

#[test]
fn output_fits_the_terminal_and_shows_addresses_and_times() {
    let host = Host::new();
    let name = "a-rather-long-name-of-a-project-and-of-its-service-1";
    host.add_container(name);
    host.netpipe("bridge add bridge-of-15chr --address 10.0.0.1/24").status(0);
    host.netpipe(format!("attach netns:{name} bridge-of-15chr 10.0.0.5/24")).status(0);
    host.netpipe("stats").stdout_has(name);
    let narrow = host.command("stats").env("COLUMNS", "80").run();
    let stats = narrow.status(0).stdout_has("RECEIVES").stdout_has(name).out;
    assert!(stats.lines().all(|line| line.chars().count() <= 80), "{stats}");
    let wide = host.command("stats").env("COLUMNS", "200").run();
    wide.stdout_has(name).stdout_has("ERRORS");
    for format in ["svg", "dot", "mermaid"] {
        host.netpipe(format!("graph --format {format}")).stdout_has("10.0.0.1/24");
    }
    let nodes = host.netpipe("graph --json").json();
    assert_eq!(nodes["nodes"][1]["addresses"], json!(["10.0.0.1/24"]));

    let agent = LoggingProcess::start(host.command("agent").env("NETPIPE_LOG", "netpipe=info"));
    // It has read the store by then.
    agent.wait_for_line("DNS is answered");
    let events = LoggingProcess::start(host.command("events").env("TZ", "UTC"));
    // It hears only of what happens after the agent has taken its connection, which is before a later one.
    host.sh(&format!("until ss -xp | grep -q pid={},; do sleep 0.02; done", events.pid()));
    host.netpipe("agent status").status(0);
    let day = host.sh("date -u +%Y-");
    host.netpipe(format!("detach netns:{name}")).status(0);
    let line = events.wait_for_line(&format!("  detached: netns:{name} eth1 bridge-of-15chr"));
    assert!(line.starts_with(day.trim()), "{line}");
}
