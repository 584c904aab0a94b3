//! netpipe identifies a container by its ID, because names change and are reused.

use super::engine::{Container, Engine};
use crate::support::{Host, RunOutput};

fn netpipe(host: &Host, engine: &Engine, line: &str) -> RunOutput {
    host.command(line).env("NETPIPE_ENGINE", &engine.url).run()
}

/// Attaches a container and renames it. Returns it under the old, recorded name and under the new one.
fn renamed<'a>(host: &Host, engine: &'a Engine) -> (Container<'a>, Container<'a>) {
    let mut web = engine.run("--network none");
    let line = format!("attach {} br0 10.0.0.5/24", web.name);
    netpipe(host, engine, &line).status(0);
    let new = Engine::unique_name();
    web.run_cli_with_args("rename", &new);
    let old = std::mem::replace(&mut web.name, new);
    (web, engine.create_named(&old, "--network none"))
}

#[test]
fn renamed_container_is_found_by_its_new_name() {
    let (engine, host) = (Engine::docker(), Host::new());
    let (web, other) = renamed(&host, &engine);
    drop(other);
    let before = host.snapshot();
    netpipe(&host, &engine, "gc").status(0).stdout("nothing to collect\n");
    netpipe(&host, &engine, "check --repair").status(0);
    netpipe(&host, &engine, &format!("show {}", web.name)).status(0);
    netpipe(&host, &engine, &format!("list {}", web.name)).status(0).stdout_has("10.0.0.5/24");
    before.assert_same(&host.snapshot());
    netpipe(&host, &engine, &format!("detach {}", web.name)).status(0).stdout_has("detached: ");
    assert_eq!(host.dump_store(), []);
    assert!(!web.sh("ip -br link").contains("eth1"));
}

#[test]
fn new_container_with_the_old_name_takes_nothing_from_the_renamed_one() {
    let (engine, host) = (Engine::docker(), Host::new());
    let (web, other) = renamed(&host, &engine);
    other.run_cli("start");
    let before = host.snapshot();
    netpipe(&host, &engine, "check --repair").status(0);
    for line in ["check", "list", &format!("show {}", other.name)] {
        netpipe(&host, &engine, line).status(0).stderr_has(&format!(
            "the records of `{}` belong to the container that is now named `{}`",
            other.name, web.name
        ));
    }
    netpipe(&host, &engine, "gc").status(0);
    let (attach, detach) =
        (format!("attach {} br0 10.0.0.6/24", other.name), format!("detach {}", other.name));
    let preview = format!("{detach} --dry-run");
    for line in [&attach, &detach, &preview] {
        netpipe(&host, &engine, line)
            .status(3)
            .stderr_has("still exists under another name")
            .stderr_has(&format!("netpipe detach {}", &web.id[..12]));
    }
    before.assert_same(&host.snapshot());
    assert!(web.sh("ip -br address").contains("10.0.0.5/24"));
    netpipe(&host, &engine, &format!("detach {} --all", &web.id[..12])).status(0);
    netpipe(&host, &engine, &attach).status(0);
}

#[test]
fn detach_by_the_old_name_restores_a_renamed_containers_routes() {
    let (engine, host) = (Engine::docker(), Host::new());
    let mut web = engine.run("");
    let before = web.sh("ip route show default");
    let line = format!("attach {} br0 10.88.2.5/24@10.88.2.1", web.name);
    netpipe(&host, &engine, &line).status(0);
    let (old, new) = (web.name.clone(), Engine::unique_name());
    web.run_cli_with_args("rename", &new);
    web.name = new;
    netpipe(&host, &engine, &format!("detach {old}")).status(0);
    assert_eq!(web.sh("ip route show default"), before);
}

#[test]
fn commands_query_the_engine_named_in_the_record() {
    let (engine, podman, host) = (Engine::docker(), Engine::podman(), Host::new());
    let web = engine.run("--network none");
    let line = format!("attach {} br0 10.0.0.5/24", web.name);
    netpipe(&host, &engine, &line).status(0);
    netpipe(&host, &podman, "check").status(0);
    netpipe(&host, &podman, "gc").status(0).stdout("nothing to collect\n");
    host.sh("ip link del $(ip -br link show master br0 | cut -d@ -f1)");
    netpipe(&host, &podman, "check --repair").status(0);
    assert!(web.sh("ip -br address").contains("10.0.0.5/24"));
    web.run_cli("rm -f");
    netpipe(&host, &podman, "gc").status(0).stdout_has("released, the target no longer exists");
}

#[test]
fn gc_keeps_a_record_whose_own_engine_is_unreachable() {
    let (engine, podman, host) = (Engine::docker(), Engine::podman(), Host::new());
    let web = engine.run("--network none");
    let line = format!("attach {} br0 10.0.0.5/24", web.name);
    netpipe(&host, &engine, &line).status(0);
    let socket = engine.url.strip_prefix("unix://").unwrap();
    host.rewrite_store_values(|value| value.replace(socket, "/run/no-such.sock"));
    let before = host.snapshot();
    netpipe(&host, &podman, "gc").status(1).stderr_has("belongs to the engine at");
    netpipe(&host, &podman, "check --repair").status(1).stdout_has("belongs to the engine at");
    before.assert_same(&host.snapshot());
    netpipe(&host, &engine, "check").status(0);
}

/// A value of the store as it was before records named their engine.
fn without_engine(value: &str) -> String {
    match serde_json::from_str::<serde_json::Value>(value) {
        Ok(serde_json::Value::Object(mut record)) => {
            record.remove("engine");
            serde_json::Value::Object(record).to_string()
        }
        _ => value.to_owned(),
    }
}

#[test]
fn gc_keeps_a_live_link_of_an_unknown_engine() {
    let (engine, podman, host) = (Engine::docker(), Engine::podman(), Host::new());
    let web = engine.run("--network none");
    let line = format!("attach {} br0 10.0.0.5/24", web.name);
    netpipe(&host, &engine, &line).status(0);
    host.rewrite_store_values(without_engine);
    let before = host.snapshot();
    for line in ["gc", "check", "check --repair"] {
        let run = netpipe(&host, &podman, line).status(1);
        let said = run.out + &run.err;
        assert!(said.contains("does not name the engine"), "{said}");
    }
    before.assert_same(&host.snapshot());
    web.sh("ip link show eth1");
    // netpipe finds the engine that has the container without being told.
    netpipe(&host, &engine, "check").status(0);
    netpipe(&host, &engine, "gc").status(0).stdout("nothing to collect\n");
    // Without the link, nothing shows that the container still exists.
    host.sh("ip link del $(ip -br link show master br0 | cut -d@ -f1)");
    netpipe(&host, &podman, "gc").status(0).stdout_has("released, the target no longer exists");
    assert_eq!(host.dump_store(), []);
}

#[test]
fn gc_releases_a_record_of_an_unknown_engine_after_a_reboot() {
    let (engine, podman, host) = (Engine::docker(), Engine::podman(), Host::new());
    let web = engine.run("--network none");
    let line = format!("attach {} br0 10.0.0.5/24", web.name);
    netpipe(&host, &engine, &line).status(0);
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let earlier = "00000000-0000-4000-8000-000000000000";
    host.rewrite_store_values(|value| without_engine(&value.replace(boot.trim(), earlier)));
    netpipe(&host, &podman, "gc").status(0).stdout_has("released, the target no longer exists");
}
