//! `netpipe stats`: which containers run, and their resource usage.

use std::io::Read;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::dhcp::server::LoggingProcess;
use crate::docker::engine::{Engine, PrivateEngine};
use crate::support::{Host, RunOutput, TestCommand};

fn stats(host: &Host, engine: &Engine, words: &str) -> Value {
    let call = host.command(format!("stats --json {words}"));
    call.env("NETPIPE_ENGINE", &engine.url).run().status(0).json()
}

fn of_an_engine(engine: &Engine, net: u8) {
    let host = engine.host();
    let busy = engine.create_named(&Engine::unique_name(), "--memory 64m --network none");
    busy.run_cli("start");
    let call = host.command(format!("attach {} br{net} 10.{net}.0.5/24", busy.name));
    call.env("NETPIPE_ENGINE", &engine.url).run().status(0);
    busy.run_cli_with_args("exec -d", "yes");
    busy.sh(&format!("ping -c 3 -i 0.01 -W 0.01 10.{net}.0.9 || true"));
    let stopped = engine.create("");

    let all = stats(&host, engine, "");
    assert!(all["host"]["processors"].as_u64() > Some(0), "{all}");
    assert!(all["host"]["memory"]["total_bytes"].as_u64() > Some(1 << 20));
    let of = |name: &str| {
        let mut containers = all["containers"].as_array().unwrap().iter();
        containers.find(|one| one["target"] == name).unwrap().clone()
    };
    let told = of(&busy.name);
    // Other tests may occupy the CPUs for longer than one sample.
    let works = (0..200).any(|_| {
        let now = stats(&host, engine, &busy.name);
        now["containers"][0]["cpu_percent"].as_f64() > Some(5.0)
    });
    assert!(works, "{told}");
    assert_eq!(told["memory_limit_bytes"], 64 << 20);
    assert!(told["memory_bytes"].as_u64() > Some(10_000), "{told}");
    let eth = &told["interfaces"][0];
    assert_eq!((&eth["ifname"], &eth["link"]), (&"eth1".into(), &format!("br{net}").into()));
    assert!(eth["sent"]["packets"].as_u64() > Some(0), "{told}");
    assert_ne!(of(&stopped.name)["state"], "running");
    let mut images = all["images"].as_array().unwrap().iter();
    let is_used = |image: &&Value| image["containers"].to_string().contains(&busy.name);
    assert!(images.find(is_used).unwrap()["bytes"].as_u64() > Some(1000));

    let one = stats(&host, engine, &busy.name);
    assert_eq!(one["containers"].as_array().unwrap().len(), 1);
    let call = host.command("stats nosuch").env("NETPIPE_ENGINE", &engine.url);
    call.run().status(4).stderr_has("no such running container: nosuch");
    let call = host.command(format!("stats {}", busy.name));
    let text = call.env("NETPIPE_ENGINE", &engine.url).run().status(0);
    text.stdout_has("CONTAINER").stdout_has(&format!("br{net}"));
}

#[test]
fn stats_measures_docker_containers() {
    of_an_engine(&Engine::docker(), 77);
}

#[test]
fn stats_measures_podman_containers() {
    of_an_engine(&Engine::podman(), 78);
}

/// Without an engine, containers are known only by their cgroups.
#[test]
fn stats_lists_namespaces_without_an_engine() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let all = host.netpipe("stats --json").status(0).json();
    // The control groups of other tests' containers are seen too.
    let mut containers = all["containers"].as_array().unwrap().iter();
    let blue = containers.find(|one| one["target"] == "netns:blue").unwrap();
    assert_eq!(blue["state"], "running");
    assert_eq!(blue["interfaces"][0]["network"], "br0");
    let mistaken = host.netpipe("stats --watch 300").status(2);
    mistaken.stderr_has("write --watch=300");
    let named = host.netpipe("stats nosuch 300 --watch=5").status(4);
    named.stderr_has("no such running container: nosuch");
}

#[test]
fn cached_container_list_hides_no_state_change() {
    let private = PrivateEngine::start(None);
    let engine = Engine::in_directory(&private.directory());
    let host = engine.host();
    host.netpipe("network add lan --subnet 10.0.0.0/24").status(0);
    for _ in 0..32 {
        engine.run_cli("create local/busybox").status(0);
    }
    let web = engine.create("--network none");
    let state = || stats(&host, &engine, &web.name)["containers"][0]["state"].clone();
    let saved = || host.sh(&format!("cat {}/stats.list-* || true", host.state_dir().display()));
    let comes_to_be_saved = |now: &str| {
        let is_saved = (0..200).any(|_| {
            assert_eq!(state(), now);
            !saved().is_empty()
        });
        assert!(is_saved, "{now}");
    };
    comes_to_be_saved("created");
    web.run_cli("start");
    comes_to_be_saved("running");
    let before = saved();
    web.run_cli_with_args("exec", "true");
    assert_eq!((state(), saved()), ("running".into(), before));
    // The restarted engine has forgotten the event of the container's exit.
    private.run_engine_script(&["restart"]);
    assert_eq!(state(), "exited");
}

#[test]
fn stats_watch_prints_repeated_updates() {
    let host = Host::new();
    host.add_container("blue");
    let watch = LoggingProcess::start(host.command("stats --watch=1 --json"));
    watch.wait_for_line("\"containers\"");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let later: Value = serde_json::from_str(&watch.wait_for_line("netns:blue")).unwrap();
    assert!(later["seconds"].as_f64() > Some(0.0), "{later}");
}

#[test]
fn a_signal_ends_a_watch_without_an_error() {
    let host = Host::new();
    let mut watch = host.command("stats --watch=1 --json").spawn_piped();
    watch.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    kill(Pid::from_raw(watch.id().cast_signed()), Signal::SIGTERM).unwrap();
    let run = RunOutput::wait(watch, "stats --watch", Duration::from_secs(60)).status(143);
    assert!(!run.err.contains("error"), "{}", run.err);
}

#[test]
fn a_linked_container_has_its_name_and_its_last_start() {
    let engine = Engine::docker();
    let host = engine.host();
    let db = engine.run("");
    // Docker sorts the names, and this one comes first.
    let app = engine.create_named(&format!("a-{}", db.name), &format!("--link {}", db.name));
    app.run_cli("start");
    assert_eq!(stats(&host, &engine, &db.name)["containers"][0]["target"], db.name);
    let started = || -> f64 {
        let call = host.command("metrics --cadvisor");
        let text = call.env("NETPIPE_ENGINE", &engine.url).run().status(0).out;
        let name = format!("name=\"{}\"", app.name);
        let mut lines = text.lines().filter(|line| line.contains(&name));
        let line = lines.find(|line| line.starts_with("container_start_time_seconds"));
        line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
    };
    let first = started();
    app.run_cli("restart -t 2");
    let (second, now) = (started(), crate::support::unix_now() as f64);
    assert!(first < second && (second - now).abs() < 60.0, "{first} {second} {now}");
}

#[test]
fn a_container_in_a_pod_is_measured() {
    let engine = Engine::podman();
    let podman = |line: String| {
        let line = format!("--url {} {line}", engine.url);
        TestCommand::new(engine.namespaces(), "podman", line).run().status(0);
    };
    let (pod, web) = (Engine::unique_name(), Engine::unique_name());
    podman(format!("pod create --infra=false --name {pod}"));
    podman(format!("run -d --pod {pod} --name {web} --network none local/busybox"));
    let told = stats(&engine.host(), &engine, &web);
    podman(format!("pod rm -f -t 0 {pod}"));
    assert!(told["containers"][0]["memory_bytes"].as_u64() > Some(0), "{told}");
}

#[test]
fn stats_measures_an_lxc_cgroup() {
    let host = Host::new();
    let name = format!("stats-{}", std::process::id());
    // Version 1 has a hierarchy by which containers are found, and one that counts processor time.
    let roots = host.sh("cd /sys/fs/cgroup; ls -d $PWD/cpuacct $PWD/devices || pwd");
    let groups = roots.lines().map(|root| format!("{root}/lxc.payload.{name}"));
    let groups = groups.collect::<Vec<_>>().join(" ");
    let script = format!(
        "for one in {groups}; do mkdir $one; echo $$ >$one/cgroup.procs; done; /bin/echo ready; exec sleep 600"
    );
    let mut guest =
        LoggingProcess::start(host.command_as("unshare", ["--net", "sh", "-ec", &script]));
    guest.wait_for_line("ready");
    let run = host.netpipe(format!("stats --json cgroup:{name}"));
    guest.kill();
    host.sh(&format!("rmdir {groups}"));
    let told = &run.status(0).json()["containers"][0];
    assert!(told["cpu_seconds"].as_f64() > Some(0.0), "{told}");
}
