//! Attaching Docker containers by each kind of name.

use super::engine::{Container, Engine};
use crate::support::Host;

#[test]
fn name_id_and_id_prefix_select_the_same_container() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    let name = &web.name;
    let call = |target: &str| {
        host.command(format!("attach {target} br0 10.0.0.5/24"))
            .env("NETPIPE_ENGINE", &engine.url)
            .run()
            .status(0)
    };
    call(name).stdout(&format!("attached: {name} eth1 in br0 with 10.0.0.5/24\n"));
    for target in
        [web.id.as_str(), &web.id[..12], &format!("docker:{name}"), &format!("docker:{}", web.id)]
    {
        call(target).stdout(&format!("unchanged: {name} eth1 in br0 with 10.0.0.5/24\n"));
    }
    assert!(web.sh("ip -br address show eth1").contains("10.0.0.5/24"));
    let report = host.netpipe("list --json").json();
    assert_eq!(report[0]["container"], web.id.as_str());
    host.command(format!("detach {}", &web.id[..12]))
        .env("NETPIPE_ENGINE", &engine.url)
        .run()
        .status(0)
        .stdout_has(&format!("detached: {name} eth1"));
}

#[test]
fn two_containers_reach_each_other_despite_dockers_forward_policy() {
    let engine = Engine::docker();
    let host = engine.host();
    let policy = host.sh("iptables -S FORWARD; cat /proc/sys/net/bridge/bridge-nf-call-iptables");
    assert!(policy.contains("-P FORWARD DROP"), "{policy}");
    assert!(policy.ends_with("1\n"), "{policy}");
    let bridge = format!("br{}", std::process::id() % 1_000_000);
    let (one, two) = (engine.run(""), engine.run(""));
    let before = host.snapshot();
    let defaults = one.sh("ip route show default");
    for (web, n) in [(&one, 5), (&two, 6)] {
        let line = format!("attach {} {bridge} 10.88.0.{n}/24 fd88::{n}/64", web.name);
        let call = host.command(&line).env("NETPIPE_ENGINE", &engine.url);
        call.run().status(0).stdout_has("np0");
    }
    assert!(one.can_ping("10.88.0.6") && one.can_ping("fd88::6"));
    assert!(two.can_ping("10.88.0.5") && two.can_ping("fd88::5"));
    assert_eq!(one.sh("ip route show default"), defaults);
    for web in [&one, &two] {
        let line = format!("detach {}", web.name);
        let call = host.command(&line).env("NETPIPE_ENGINE", &engine.url);
        call.run().status(0);
    }
    let now = host.snapshot();
    let ours = |one: &crate::support::Snapshot| {
        let lines = before.difference(one);
        let mine = lines.into_iter().filter(|line| line.contains(&bridge));
        mine.collect::<Vec<_>>()
    };
    assert_eq!(ours(&now), Vec::<String>::new());
}

#[test]
fn dockers_default_route_is_replaced_and_restored() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("");
    let before = web.sh("ip route");
    host.command(format!("attach {} br0 10.88.1.5/24@10.88.1.1", web.name))
        .env("NETPIPE_ENGINE", &engine.url)
        .run()
        .status(0);
    let during = web.sh("ip route show default");
    assert!(during.starts_with("default via 10.88.1.1 dev np0"), "{during}");
    host.command(format!("detach {}", web.name)).env("NETPIPE_ENGINE", &engine.url).run().status(0);
    assert_eq!(web.sh("ip route"), before);
}

#[test]
fn a_stopped_container_is_a_clear_error() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.create("--network none");
    let before = host.snapshot();
    host.command(format!("attach {} br0 10.0.0.5/24", web.name))
        .env("NETPIPE_ENGINE", &engine.url)
        .run()
        .status(1)
        .stdout("")
        .stderr(&format!(
            "error: cannot attach `{name}` to `br0`: container `{name}` is not running\n\
             hint: start it; `netpipe attach --wait` waits for it\n",
            name = web.name
        ));
    for line in [format!("exec {} -- true", web.name), format!("route {} show", web.name)] {
        host.command(line.as_str())
            .env("NETPIPE_ENGINE", &engine.url)
            .run()
            .status(1)
            .stderr_has(&format!("hint: start it first: docker start {}", web.name));
    }
    before.assert_same(&host.snapshot());
}

#[test]
fn container_named_host_takes_precedence_over_the_host_keyword() {
    let (engine, host) = (Engine::docker(), Host::new());
    let call = |line: &str| host.command(line).env("NETPIPE_ENGINE", &engine.url).run();
    let hint = "for this host itself, write `/proc/self/ns/net`";
    call("network add shop").status(0);
    call("attach docker:host net:shop").status(4);
    call("attach host net:shop").status(0).stdout_has(" nph");

    let namesake = engine.create_named("host", "--network none");
    namesake.run_cli("start");
    let detached = call("detach host").status(0).stderr_has(hint);
    detached.stdout_has("nothing to detach");
    call("attach host net:shop").status(0).stderr_has(hint);
    assert!(namesake.sh("ip -br address").contains("10.64.0.3"));
    let exported = call("export").status(0).stdout_has("docker:host");
    exported.stdout_has("/proc/self/ns/net");
    call("check").status(0);
    call("detach host").status(0).stdout_has("host eth1");
    let detached = call("detach /proc/self/ns/net").status(0);
    detached.stdout_has("detached: host nph");
}

#[test]
fn a_container_in_the_hosts_network_is_refused() {
    let engine = Engine::docker();
    let host = engine.host();
    let web = engine.run("--network host");
    let before = host.snapshot();
    host.command(format!("attach {} br77 10.0.0.5/24", web.name))
        .env("NETPIPE_ENGINE", &engine.url)
        .run()
        .status(2)
        .stderr_has("is in the host's own network namespace")
        .stderr_has("hint: it runs with the host's network; start it with a network of its own");
    let ours = before.difference(&host.snapshot());
    assert!(ours.iter().all(|line| !line.contains("br77")), "{ours:#?}");
}

#[test]
fn misspelt_container_name_gets_a_suggestion() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    host.command(format!("attach {}x br0 10.0.0.5/24", web.name))
        .env("NETPIPE_ENGINE", &engine.url)
        .run()
        .status(4)
        .stderr_has(&format!("hint: did you mean `{}`?", web.name));
}

#[test]
fn a_compose_services_name_is_answered_with_its_own_container() {
    let (engine, host) = (Engine::docker(), Host::new());
    let similar = engine.create("--network none");
    let service = format!("{}x", similar.name);
    let options = format!("--network none --label com.docker.compose.service={service}");
    let own = engine.create_named(&format!("shop-{service}-1"), &options);

    for line in [format!("attach {service} br0 10.0.0.5/24"), format!("detach {service}")] {
        host.command(line)
            .env("NETPIPE_ENGINE", &engine.url)
            .run()
            .status(4)
            .stderr_has(&format!("did you mean `{}`?", own.name));
    }
}

#[test]
fn unknown_container_is_reported_as_not_found() {
    let (engine, host) = (Engine::docker(), Host::new());
    let before = host.snapshot();
    for target in ["it-nobody", "docker:it-nobody", "ffffffffffff"] {
        host.command(format!("attach {target} br0 10.0.0.5/24"))
            .env("NETPIPE_ENGINE", &engine.url)
            .run()
            .status(4)
            .stderr_has("no such container: ")
            .stderr_has("hint: the engine at ");
    }
    before.assert_same(&host.snapshot());
}

#[test]
fn attach_check_and_detach_work_with_podman() {
    let (engine, host) = (Engine::podman(), Host::new());
    let web = engine.run("--network none");
    host.netpipe(format!("--engine {} attach {} br0 10.0.0.5/24", engine.url, web.name))
        .status(0)
        .stdout(&format!("attached: {} eth1 in br0 with 10.0.0.5/24\n", web.name));
    assert!(web.sh("ip -br address show eth1").contains("10.0.0.5/24"));
    host.netpipe(format!("--engine {} check", engine.url)).status(0);
    host.netpipe(format!("--engine {} detach {}", engine.url, web.name)).status(0);
}

#[test]
fn hints_about_a_podman_container_name_podman() {
    let (engine, host) = (Engine::podman(), Host::new());
    let web = engine.run("--network none --label netpipe.in=none");
    let call = |line: &str| host.command(line).env("NETPIPE_ENGINE", &engine.url).run();
    web.run_cli("stop -t 2");

    let start = format!("podman start {}", web.name);
    call(&format!("exec {} true", web.name)).status(1).stderr_has(&start);
    call("status").stdout_has(&start);
    call("attach nobody br0 10.0.0.5/24").status(4).stderr_has("`podman ps -a`");
}

/// Starts containers until two have IDs with the same first digit, which takes at most 17.
fn namesakes(engine: &Engine) -> [Container<'_>; 2] {
    let mut all: Vec<Container<'_>> = Vec::new();
    loop {
        let new = engine.create("--network none");
        if let Some(at) = all.iter().position(|old| old.id[..1] == new.id[..1]) {
            return [all.swap_remove(at), new];
        }
        all.push(new);
    }
}

#[test]
fn an_id_prefix_that_several_containers_have_is_refused() {
    let host = Host::new();
    for engine in [Engine::docker(), Engine::podman()] {
        let both = namesakes(&engine);
        let same = both[0].id.bytes().zip(both[1].id.bytes());
        let length = same.take_while(|(one, other)| one == other).count();
        let prefix = &both[0].id[..length];
        let before = host.snapshot();
        for line in [
            format!("attach {prefix} br0 10.0.0.5/24"),
            format!("attach {prefix} br0 10.0.0.5/24 --wait=60"),
            format!("exec {prefix} true"),
            format!("detach {prefix}"),
        ] {
            let call = host.command(&line).env("NETPIPE_ENGINE", &engine.url);
            let run = call
                .run()
                .status(2)
                .stdout("")
                .stderr_has(&format!("`{prefix}` matches the ids of several containers: "))
                .stderr_has("hint: specify a longer prefix, or a name");
            for one in &both {
                let shown = format!("`{}` ({})", one.name, &one.id[..12]);
                assert!(run.err.contains(&shown), "{}", run.err);
            }
        }
        before.assert_same(&host.snapshot());
    }
}
