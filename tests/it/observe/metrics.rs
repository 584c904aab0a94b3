//! Metrics for Prometheus, and the same series as cAdvisor's.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::checkout::require_env_var;
use crate::dhcp::server::{DhcpLan, LoggingProcess};
use crate::docker::engine::{Engine, PrivateEngine};
use crate::support::poll::until_within;
use crate::support::{Host, TestCommand};

#[test]
fn metrics_report_netpipes_own_state() {
    let host = Host::new();
    host.netpipe("bridge add br0 --address 10.0.0.1/29").status(0);
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/29").status(0);
    host.add_container("blue");
    host.netpipe("attach netns:blue net:lab 10.0.0.5/29").status(0);
    let file = host.directory().join("netpipe.prom");
    let line = format!("metrics --output {}", file.display());
    host.netpipe(&line).status(0).stdout("");
    let text = fs::read_to_string(file).unwrap();
    for sample in [
        "netpipe_attachments{state=\"active\"} 1",
        "netpipe_attachment_up{target=\"netns:blue\",ifname=\"eth1\",link=\"br0\",network=\"lab\"} 1",
        "netpipe_network_addresses{network=\"lab\",family=\"ipv4\"} 6",
        "netpipe_network_addresses_free{network=\"lab\",family=\"ipv4\"} 4",
        "netpipe_agent_up 0",
        "netpipe_problems 0",
        "netpipe_store_up 1",
    ] {
        assert!(text.contains(&format!("\n{sample}\n")), "{sample} in {text}");
    }
    host.netpipe("agent --metrics 0.0.0.0:9273")
        .status(2)
        .stderr_has("anyone who can reach 0.0.0.0:9273 could read the metrics");
}

/// Whether netpipe is expected to export a cAdvisor series. It does not add up a container's files,
/// and omits series that are zero unless cAdvisor is configured or built for them. File systems
/// without a device vary with other tests.
fn is_told(labels: &str) -> bool {
    let without = ["cpu_load_average_10s", "tasks_state", "machine_nvm_"];
    let is_hosts = labels.contains(r#""id":"/""#);
    if is_hosts && labels.contains("container_network") {
        // cAdvisor reads the host's interfaces from process 1, which is not on the test's host.
        return false;
    }
    let is_of_disk = is_hosts && labels.contains(r#""device":"/dev/"#);
    let is_of_files = labels.contains("container_fs_") && !labels.contains("_bytes_total");
    !without.iter().any(|name| labels.contains(name)) && (is_of_disk || !is_of_files)
}

/// The series of a job, without what differs by job.
fn series(answer: &Value, job: &str) -> BTreeMap<String, f64> {
    let all = answer["data"]["result"].as_array().unwrap().iter();
    let own = all.filter(|one| one["metric"]["job"] == job);
    let own = own.map(|one| {
        let mut labels = one["metric"].as_object().unwrap().clone();
        labels.remove("job");
        labels.remove("instance");
        let value = one["value"][1].as_str().unwrap().parse().unwrap();
        (serde_json::to_string(&labels).unwrap(), value)
    });
    own.collect()
}

/// Prometheus scrapes both, so that dashboards for cAdvisor are known to show the same.
#[test]
fn cadvisor_metrics_match_real_cadvisor() {
    let private = PrivateEngine::start(None);
    let engine = Engine::in_directory(&private.directory());
    let host = engine.host();
    let programs = require_env_var("NETPIPE_TEST_MONITORING");
    let program = |name: &str| format!("{programs}/{name}");
    let web = engine.create_named(&Engine::unique_name(), "--memory 64m --cpus 0.5 --label team=a");
    web.run_cli("start");
    let cadvisor = format!(
        "-port 9281 -listen_ip 127.0.0.1 -docker {} -docker_only -housekeeping_interval 1s -logtostderr",
        engine.url
    );
    let _cadvisor = LoggingProcess::start(host.command_as(program("cadvisor"), cadvisor));
    let agent = host.command("agent --no-dns --metrics 127.0.0.1:9282 --cadvisor");
    let agent = LoggingProcess::start(agent.env("NETPIPE_ENGINE", &engine.url));
    agent.wait_for_line("connected: ");
    let config = host.directory().join("prometheus.yml");
    // The interval is also the limit of a scrape, and cAdvisor is slow on a busy machine.
    let text = "global: {scrape_interval: 3s}
scrape_configs:
  - {job_name: cadvisor, static_configs: [{targets: ['127.0.0.1:9281']}]}
  - {job_name: netpipe, static_configs: [{targets: ['127.0.0.1:9282']}]}
";
    fs::write(&config, text).unwrap();
    let prometheus = format!(
        "--config.file={} --storage.tsdb.path={} --web.listen-address=127.0.0.1:9283",
        config.display(),
        host.directory().join("prometheus").display()
    );
    let prometheus = LoggingProcess::start(TestCommand::new(
        engine.namespaces(),
        program("prometheus"),
        prometheus,
    ));
    prometheus.wait_for_line("Server is ready");
    let of_web = format!("{{name=\"{}\"}}", web.name);
    for (query, some) in [
        (of_web.as_str(), "container_network"),
        (r#"{id="/"}"#, "container_fs_inodes"),
        (r#"{__name__=~"machine_.*|container_scrape_error"}"#, "machine_cpu_sockets"),
    ] {
        comes_to_agree(&host, query, some);
    }
}

/// Prometheus loads the example's rules, without their delays, and alerts until the cause is gone.
#[test]
fn the_alert_rules_fire() {
    let prometheus = format!("{}/prometheus", require_env_var("NETPIPE_TEST_MONITORING"));
    let host = Host::new();
    host.sh("ip link set lo up");
    host.netpipe("network add shop").status(0);
    let _containers = ["worker", "db"].map(|name| host.add_container(name));
    host.netpipe("attach netns:worker net:shop").status(0);
    let attach = |list| host.netpipe(["attach", "netns:db", "net:shop", "--in", list]);
    attach("5432 from wroker, 5432 from nightly").status(0);
    let agent = LoggingProcess::start(host.command("agent --no-dns --metrics 127.0.0.1:9282"));
    let rules = include_str!("../../../examples/alerts.yml");
    let directory = host.directory();
    fs::write(directory.join("alerts.yml"), rules).unwrap();
    fs::write(
        directory.join("now.yml"),
        rules.replace("for: ", "# ").replace("alert: Netpipe", "alert: "),
    )
    .unwrap();
    let config = "global: {scrape_interval: 5s, evaluation_interval: 1s}
rule_files: [alerts.yml, now.yml]
scrape_configs: [{job_name: hosts, static_configs: [{targets: ['127.0.0.1:9282']}]}]";
    fs::write(directory.join("config.yml"), config).unwrap();
    let options = format!(
        "--config.file={0}/config.yml --storage.tsdb.path={0}/data --web.listen-address=127.0.0.1:9283",
        directory.display()
    );
    let prometheus = LoggingProcess::start(host.command_as(prometheus, options));
    prometheus.wait_for_line("Server is ready");
    let awaits = |line: &str, fires: bool| {
        until_within(Duration::from_secs(90), line, || {
            let all = host.sh(r#"curl -s 127.0.0.1:9283/api/v1/alerts |
                jq -r '.data.alerts[] | "\(.state) \(.labels.alertname) \(.annotations.summary)"'"#);
            (all.contains(line) == fires).ok_or(all)
        });
    };
    awaits("firing Problem netpipe: list-mistake wroker.shop on ", true);
    awaits("firing Warning netpipe: list-doubtful nightly.shop on ", true);
    awaits("pending NetpipeWarning", true);
    attach("5432 from worker").status(0);
    awaits("Problem", false);
    awaits("MetricsMissing", false);
    drop(agent);
    awaits("firing MetricsMissing netpipe on 127.0.0.1:9282", true);
}

/// Waits until netpipe has matched each of cAdvisor's series, which must include `some`. The two
/// sample at different times, so changing values agree only occasionally.
fn comes_to_agree(host: &Host, query: &str, some: &str) {
    let ask =
        format!("curl -sG --data-urlencode 'query={query}' http://127.0.0.1:9283/api/v1/query");
    let end = Instant::now() + Duration::from_secs(90);
    let mut agreed = BTreeSet::new();
    loop {
        let answer: Value = serde_json::from_str(&host.sh(&ask)).unwrap();
        let (mut theirs, ours) = (series(&answer, "cadvisor"), series(&answer, "netpipe"));
        let has_looked = theirs.keys().any(|labels| labels.contains(some));
        let alike = theirs.iter().filter(|(labels, value)| {
            let own = ours.get(*labels);
            own.is_some_and(|own| is_near(labels, *own, **value))
        });
        agreed.extend(alike.map(|(labels, _)| labels.clone()));
        theirs.retain(|labels, _| is_told(labels) && !agreed.contains(labels));
        if has_looked && theirs.is_empty() {
            return;
        }
        assert!(Instant::now() < end, "{theirs:#?} are not in {ours:#?}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn is_near(labels: &str, own: f64, theirs: f64) -> bool {
    // With small counters, one more packet or write is a large relative change.
    let moves = labels.contains("container_network") || labels.contains("io_current");
    let slack = if labels.contains("container_cpu") { 0.2 } else { 0.0 };
    moves || (own - theirs).abs() <= theirs.abs() * 0.2 + slack
}

#[test]
fn every_metric_used_by_the_dashboard_is_exported() {
    let engine = Engine::docker();
    let _web = engine.run("--network none");
    let lan = DhcpLan::new();
    let _server = lan.start_dnsmasq("--dhcp-range=10.9.0.50,10.9.0.50,120");
    let before = crate::support::unix_now();
    lan.host.sh(
        "ip link add up0 type veth peer name up1 && ip link set up0 up && ip link set up1 up && \
         ip address add 192.0.2.1/24 dev up0",
    );
    for line in [
        "attach netns:blue br0 dhcp",
        "network add lab --bridge br1 --subnet 10.1.0.0/24",
        "attach netns:blue net:lab auto -i eth5",
        "tunnel add vxlan vx1 --vni 1 --local 192.0.2.1 --remote 192.0.2.2 --bridge br1",
    ] {
        lan.netpipe(line).status(0);
    }
    let agent = lan.host.command("agent --no-dns --metrics 127.0.0.1:9273");
    let agent = LoggingProcess::start(agent.env("NETPIPE_ENGINE", &engine.url));
    agent.wait_for_line("connected: ");
    lan.host.sh("ip link del br1");
    agent.wait_for_line("repaired: netns:blue eth5");
    let text = lan.host.sh("curl -sf http://127.0.0.1:9273/metrics");
    let value = |start: &str| {
        let line = text.lines().find(|line| line.starts_with(start));
        let value = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        value.unwrap_or_else(|| panic!("no {start} in {text}")) as u64
    };
    assert!((before + 120..before + 600).contains(&value("netpipe_lease_expires_seconds{")));
    assert_eq!(value("netpipe_tunnel_up{tunnel=\"vx1\"}"), 1);
    assert!(value("netpipe_agent_events_total{event=\"repaired\"}") > 0);
    let dashboard = include_str!("../../../examples/grafana.json");
    assert!(serde_json::from_str::<Value>(dashboard).unwrap()["panels"].is_array());
    let words = dashboard.split(|c: char| !c.is_ascii_alphabetic() && c != '_');
    for name in words.filter(|word| word.starts_with("netpipe_")) {
        value(&format!("{name}{{"));
    }
}
