//! The settings file selects a host's store, in every shell and in a running agent.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::agent::Agent;
use super::make;
use crate::support::poll::until;
use crate::support::{Host, RunOutput, TestEtcd};

const LAN: &str = "network add lan --bridge br0 --subnet 10.0.0.0/24";

fn file(host: &Host) -> PathBuf {
    host.directory().join("etc/netpipe/netpipe.toml")
}

fn setup(host: &Host, options: &str) -> RunOutput {
    host.netpipe(format!("setup --root {} {options}", host.directory().display()))
}

fn store_of_agent(host: &Host, wanted: &str) {
    until("the agent has another store", || {
        let status = host.netpipe("agent status --json");
        let store = serde_json::from_str::<Value>(&status.out).unwrap_or_default()["store"].clone();
        (store == wanted).ok_or(store)
    });
}

#[test]
fn setup_changes_a_file_in_utf16() {
    let host = Host::new();
    setup(&host, "").status(0);
    let text = "\u{feff}# ours\r\nengine = 'unix:///old'\r\n";
    let bytes: Vec<_> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(file(&host), bytes).unwrap();

    setup(&host, "--ovs-db unix:/new").status(0);
    let saved = fs::read_to_string(file(&host)).unwrap();
    assert!(saved.starts_with("# ours\r\n"), "{saved}");
    assert!(saved.contains("unix:///old") && saved.contains("unix:/new"), "{saved}");
}

#[test]
fn a_shell_without_variables_uses_the_shared_store() {
    let host = Host::new();
    let etcd = TestEtcd::start(host.namespaces());
    let web = host.add_container("web");
    setup(&host, &format!("--kv {} --kv-prefix /lab", etcd.url)).status(0);
    let other = "network add other --bridge br1 --subnet 10.1.0.0/24";
    make(&host, &[LAN, "attach netns:web net:lan auto", other, "gc"]);
    web.sh("ip link show eth1");
    let keys = etcd.etcdctl("get /lab --prefix --keys-only").run();
    keys.stdout_has("/lan").stdout_has("/other");
    assert!(!host.state_dir().join("kv.redb").exists());
    let devices = fs::read_to_string(host.directory().join("etc/cdi/netpipe.json")).unwrap();
    assert!(devices.contains("\"lan\"") && !devices.contains("--kv"), "{devices}");
    // Settings that are not given stay, and `netpipe kv` does not apply the prefix.
    setup(&host, "").status(0).stdout_lacks("written");
    host.netpipe("kv get /lab --prefix --keys-only").stdout_has("/other");
    let renamed = format!("--kv {}", etcd.url.replace("127.0.0.1", "localhost"));
    setup(&host, &renamed).status(2).stderr_has("has the prefix `/lab`");
    // Options and environment variables override the file.
    let elsewhere = host.command("network list").env("NETPIPE_KV_PREFIX", "/b");
    elsewhere.run().status(0).stdout_lacks("other");
    // Another state directory is another registry.
    let scratch = host.directory().join("scratch");
    let list = host.command(format!("network list --state-dir {}", scratch.display()));
    let list = list.env("NETPIPE_SETUP_ROOT", host.directory()).run();
    list.status(0).stdout_lacks("other");
}

#[test]
fn host_that_used_a_shared_store_does_not_fall_back_to_the_embedded_one() {
    for had_records in [false, true] {
        let host = Host::new();
        let etcd = TestEtcd::start(host.namespaces());
        let web = host.add_container("web");
        if had_records {
            make(&host, &[LAN]);
        }
        let attach = format!("attach netns:web br0 10.0.0.5/24 --kv {}", etcd.url);
        make(&host, &[&attach]);
        let hint = format!("netpipe setup --kv {}", etcd.url);
        for line in ["gc", "list", "agent", "check --repair", "attach netns:web br1 10.1.0.5/24"] {
            host.netpipe(line).status(2).stderr_has(&hint);
        }
        setup(&host, "").status(2).stderr_has(&hint);
        host.netpipe("doctor").status(1).stdout_has(&hint);
        assert_eq!(host.state_dir().join("kv.redb").exists(), had_records);
        web.sh("ip link show eth1");
        // Commands that need no store go on.
        host.netpipe("exec netns:web -- true").status(0);
        host.netpipe("list --kv embedded").status(0).stdout_lacks("web");
        setup(&host, "--kv embedded").status(0);
        make(&host, &["network add new --subnet 10.9.0.0/24"]);
    }
}

#[test]
fn setup_does_not_save_an_unreachable_store() {
    let host = Host::new();
    setup(&host, "--kv http://127.0.0.1:9").status(1);
    assert!(!host.directory().join("etc").exists());
}

#[test]
fn agent_reloads_changed_settings_and_survives_an_invalid_file() {
    let host = Host::new();
    let (one, two) = (TestEtcd::start(host.namespaces()), TestEtcd::start(host.namespaces()));
    setup(&host, "").status(0);
    let agent = Agent::start(&host);
    let pid = || host.netpipe("agent status --json").json()["pid"].clone();
    let before = pid();
    setup(&host, &format!("--kv {}", one.url)).status(0);
    store_of_agent(&host, &one.url);
    let text = fs::read_to_string(file(&host)).unwrap();
    fs::write(file(&host), format!("{text}kv-timeuot = 3\n")).unwrap();
    let line = format!("line {}: unknown setting `kv-timeuot`", text.lines().count() + 1);
    let whole = host.kernel_snapshot();
    host.netpipe("bridge add br0").status(2).stderr_has(&line);
    setup(&host, "").status(2).stderr_has(&line);
    assert!(whole.difference(&host.kernel_snapshot()).is_empty());
    let directory = host.state_dir();
    until("the mistake is no problem", || {
        let told = agent.events().iter().any(|it| it.to_string().contains(&line));
        told.ok_or(&directory)
    });
    // Save the file as a Windows editor would, with a BOM and CRLF.
    let text = text.replace(&one.url, &two.url).replace('\n', "\r\n");
    fs::write(file(&host), format!("\u{feff}{text}")).unwrap();
    store_of_agent(&host, &two.url);
    assert_eq!(pid(), before);
    let starts = agent.events_about("warning", "the settings have changed");
    assert_eq!(starts.len(), 2, "{starts:?}");
}

/// Release 47bf2135 wrote the options into the hook, and had no file of settings.
#[test]
fn upgraded_host_keeps_its_store_and_gets_a_settings_file() {
    let host = Host::new();
    let etcd = TestEtcd::start(host.namespaces());
    setup(&host, &format!("--kv {}", etcd.url)).status(0);
    make(&host, &[LAN]);
    let devices = host.directory().join("etc/cdi/netpipe.json");
    let make_old = || {
        let args = json!([
            "netpipe",
            "hook",
            "--state-dir",
            host.state_dir(),
            "--host-name",
            "h1",
            "--kv",
            etcd.url,
            "--kv-timeout",
            "5"
        ]);
        let hook = json!({"hookName": "createRuntime", "path": "/bin/true", "args": args});
        let label = json!({"name": "label", "containerEdits": {"hooks": [hook]}});
        fs::write(&devices, json!({"devices": [label]}).to_string()).unwrap();
        fs::remove_file(host.state_dir().join("devices.json")).unwrap();
        fs::remove_dir_all(file(&host).parent().unwrap()).unwrap();
    };
    let has_file = || match fs::read_to_string(file(&host)) {
        Ok(text) if text.contains(&etcd.url) => Ok(()),
        other => Err(other),
    };
    make_old();
    host.netpipe("network list").status(0).stdout_has("lan");
    setup(&host, "").status(0);
    has_file().unwrap();
    assert!(!fs::read_to_string(&devices).unwrap().contains("--kv"));
    make_old();
    let _agent = Agent::start(&host);
    until("the agent writes no settings", has_file);
}

#[test]
fn agent_watches_default_engines_besides_the_configured_one() {
    let host = Host::new();
    setup(&host, "--engine unix:///run/podman/podman.sock").status(0);
    assert_eq!(Agent::start(&host).status_list("engines").len(), 2);
}

#[test]
fn doctor_shows_where_each_setting_comes_from() {
    let host = Host::new();
    let etcd = TestEtcd::start(host.namespaces());
    setup(&host, &format!("--kv {}", etcd.url)).status(0);
    let text = fs::read_to_string(file(&host)).unwrap();
    let line = text.lines().position(|it| it.starts_with("kv =")).unwrap() + 1;
    let all = host.netpipe("doctor --json --kv-timeout 9").json();
    let detail = |name: &str| {
        let mut all = all.as_array().unwrap().iter();
        all.find(|check| check["check"] == name).unwrap()["detail"].clone()
    };
    let path = file(&host);
    assert_eq!(detail("setting kv"), format!("{} ({}:{line})", etcd.url, path.display()));
    assert_eq!(detail("setting kv-timeout"), "9 (option --kv-timeout)");
    assert_eq!(detail("setting host-name"), "h1 (variable NETPIPE_HOST)");
}

#[test]
fn setup_saves_absolute_paths_and_keeps_secrets_root_only() {
    let host = Host::new();
    let secret = host.directory().join("secret");
    fs::write(&secret, "word\n").unwrap();
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o644)).unwrap();
    let store = "--kv http://127.0.0.1:9 --kv-user";
    setup(&host, &format!("{store} root:word")).status(2).stderr_has("--kv-password-file");
    // A member's store cannot answer before it is set up.
    let line = format!(
        "setup --root . {store} root --kv-password-file secret --member -- --key-file key --insecure"
    );
    let call = host.command(line).current_dir(host.directory()).run();
    call.status(0).stderr_has(&format!("chmod go-rwx {}", secret.display()));
    let text = fs::read_to_string(file(&host)).unwrap();
    let directory = host.directory().display();
    for line in [
        format!("kv-password-file = \"{directory}/secret\""),
        format!(
            "[member]\nauto-compaction-retention = \"1h\"\ninsecure = true\nkey-file = \"{directory}/key\""
        ),
    ] {
        assert!(text.contains(&line), "{text}");
    }
    fs::set_permissions(file(&host), fs::Permissions::from_mode(0o666)).unwrap();
    host.netpipe("list").status(2).stderr_has("it is world-writable");
    setup(&host, "--undo").status(0).stdout_has("kept: ");
}
