//! `netpipe setup`: the files by which engines and systemd call netpipe, written below a temporary
//! root.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::checkout;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::until;
use crate::support::{Host, RunOutput, TestEtcd};

const FILES: [&str; 12] = [
    "etc/cdi/netpipe.json",
    "usr/share/containers/oci/hooks.d/netpipe.json",
    "etc/systemd/system/netpipe-member.service",
    "etc/systemd/system/netpipe-boot.service",
    "etc/systemd/system/netpipe-agent.socket",
    "etc/systemd/system/netpipe-agent.service",
    "etc/systemd/system/netpipe-dns.service",
    "etc/systemd/system/netpipe-drain.service",
    "etc/containers/systemd/container.d/netpipe.conf",
    "etc/systemd/system/libpod-.scope.d/netpipe.conf",
    "etc/systemd/system/netpipe-agent.service.d/netpipe.conf",
    "etc/netpipe/compose.yaml",
];

const MANUAL: [&str; 5] = [
    "usr/local/share/man/man1",
    "usr/local/share/bash-completion/completions/netpipe",
    "usr/local/share/zsh/site-functions/_netpipe",
    "usr/local/share/fish/vendor_completions.d/netpipe.fish",
    "usr/local/share/netpipe/topology.schema.json",
];

const SETTINGS: &str = "etc/netpipe/netpipe.toml";

const DAEMON: &str = "etc/docker/daemon.json";

struct Site {
    host: Host,
    root: PathBuf,
    program: PathBuf,
}

impl Site {
    fn new() -> Self {
        let host = Host::new();
        let root = host.directory().join("root");
        fs::create_dir(&root).unwrap();
        // A complete installation also has a link beside the program.
        let program = host.directory().join("netpipe");
        let built = checkout::netpipe_binary();
        if fs::hard_link(built, &program).is_err() {
            fs::copy(built, &program).unwrap();
        }
        symlink("netpipe", host.directory().join("netpipe-runc")).unwrap();
        Self { host, root, program }
    }

    fn setup(&self, options: &str) -> RunOutput {
        let line = format!("setup --root {} {options}", self.root.display());
        self.host.command_as(&self.program, line).run()
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        path
    }

    fn json(&self, name: &str) -> Value {
        serde_json::from_slice(&fs::read(self.root.join(name)).unwrap()).unwrap()
    }

    /// Lists everything below the root, with the permissions and contents of files.
    fn tree(&self) -> String {
        let root = self.root.display();
        self.host.sh(&format!(
            "cd {root} && find . -printf '%p %M %l\\n' | sort && find . -type f -exec md5sum {{}} + | sort"
        ))
    }

    /// The names of the CDI devices.
    fn devices(&self) -> Vec<String> {
        let all = self.json(FILES[0])["devices"].clone();
        let names = all.as_array().unwrap().iter();
        names.map(|device| device["name"].as_str().unwrap().to_owned()).collect()
    }
}

#[test]
fn an_administrators_own_compose_file_stays() {
    let site = Site::new();
    let path = site.write("etc/netpipe/compose.yaml", "services: {}\n");

    site.setup("").status(0).stderr_has("is not netpipe's file");
    site.setup("--undo").status(0);
    assert_eq!(fs::read_to_string(path).unwrap(), "services: {}\n");
}

#[test]
fn undo_all_leaves_the_networks_of_a_shared_store_to_the_other_hosts() {
    let site = Site::new();
    let (host, web) = (&site.host, site.host.add_container("web"));
    let etcd = TestEtcd::start(host.namespaces());
    let shared = |line: &str| host.netpipe(format!("{line} --kv {}", etcd.url)).status(0);
    let links = || host.sh("ip -o link | cut -d: -f2");
    let before = links();
    // Avoid the shared engine, which has other tests' networks.
    let engine = format!("--engine unix://{}/none.sock", site.root.display());
    let undo = |options: &str| site.setup(&format!("--undo --all {options} {engine}"));
    site.setup(&format!("--kv {}", etcd.url)).status(0);
    shared("network add shop --internal --tenant acme");
    shared("attach netns:web net:shop");
    shared("bridge add br0");
    let agent = LoggingProcess::start(host.command(format!("agent --kv {} {engine}", etcd.url)));
    until("the agent runs", || host.netpipe("agent status").into_result());
    undo("--dry-run").status(0).stdout_has("to remove: bridge br0\n").stdout_lacks("network shop");
    undo("--json").status(2).stderr_has("--yes");
    let at_terminal = |answer: &str| {
        let (program, root) = (site.program.display(), site.root.display());
        let line = format!("{program} setup --root {root} --undo --all {engine}");
        let call = host.command_as("script", ["-qec", &line, "/dev/null"]);
        call.stdin_text(answer).run()
    };
    at_terminal("n\n").status(1).stdout_has("nothing was removed");
    web.sh("ip link show eth1");

    at_terminal("y\n").status(0).stdout_has("netpipe host del");
    assert!(host.netpipe("agent status").into_result().is_err());
    drop(agent);
    assert_eq!(links(), before);
    assert!(!host.sh("ip netns").contains("netpipe-acme"));
    assert!(!site.tree().contains("netpipe"), "{}", site.tree());
    shared("network list").stdout_has("shop");
    shared("ip list shop").stdout_lacks("web");
}

#[test]
fn undo_all_keeps_a_bridge_that_now_carries_the_hosts_address() {
    let site = Site::new();
    let host = &site.host;
    crate::support::fixtures::create_lan(host);
    site.setup("").status(0);
    host.netpipe("bridge add br0").status(0);
    host.netpipe("bridge add br1 --address 10.1.0.1/24").status(0);
    host.sh("ip address flush dev eth0 && ip link set eth0 master br0 && \
         ip address add 192.168.7.2/24 dev br0 && ip route add default via 192.168.7.1");

    let root = site.root.display();
    site.setup(&format!("--undo --all --yes --engine unix://{root}/none.sock"))
        .status(0)
        .stderr_has("bridge `br0` stays");
    host.sh("ping -c 1 -w 10 192.168.7.1");
    let links = host.sh("ip link");
    assert!(!links.contains("netpipe") && !links.contains("br1"), "{links}");
}

/// What `setup` prints about its files, except the settings file.
fn told(word: &str, root: &Path) -> String {
    lines(word, root, &FILES)
}

fn lines(word: &str, root: &Path, names: &[&str]) -> String {
    let line = |name| format!("{word}: {}\n", root.join(name).display());
    names.iter().map(line).collect()
}

#[test]
fn a_second_setup_leaves_all_files_unchanged() {
    let site = Site::new();
    let all = |word: &str| {
        let settings = site.root.join(SETTINGS);
        let (files, manual) = (told(word, &site.root), lines(word, &site.root, &MANUAL));
        format!("{word}: {}\n{files}{manual}", settings.display())
    };
    site.setup("").status(0).stdout(&all("written"));
    for name in FILES.iter().filter(|name| name.ends_with(".json") || name.ends_with(".service")) {
        let text = fs::read_to_string(site.root.join(name)).unwrap();
        assert!(text.contains(site.program.to_str().unwrap()), "{text}");
    }
    let before = site.tree();
    site.setup("").status(0).stdout(&all("unchanged"));
    assert_eq!(site.tree(), before);
    // `setup` reads the networks without creating a store.
    assert!(!site.host.state_dir().join("kv.redb").exists());
}

#[test]
fn an_upgraded_host_keeps_the_format_of_its_log() {
    let site = Site::new();
    site.setup("").status(0);
    // No release before 0.4.0 has written this file.
    let text_log = site.root.join(FILES[10]);
    fs::remove_file(&text_log).unwrap();
    site.setup("").status(0);
    assert!(!text_log.exists());
}

#[test]
fn man_pages_are_installed_and_removed_without_touching_others() {
    let site = Site::new();
    let page = |name: &str| format!("{}/netpipe-{name}.1", MANUAL[0]);
    let stale = site.write(&page("former"), ".TH FORMER 1 \"netpipe manual\"\n");
    let others = [&page("own"), MANUAL[2]].map(|name| site.write(name, "mine\n"));
    site.setup("").status(0).stderr("");
    let attach = site.root.join(page("attach"));
    site.host.netpipe("man attach").stdout(&fs::read_to_string(&attach).unwrap());
    assert!(!stale.exists() && site.root.join(MANUAL[1]).exists());
    let schema = site.root.join(MANUAL[4]);
    site.host.netpipe("completions schema").stdout(&fs::read_to_string(&schema).unwrap());
    site.setup("--undo").status(0);
    assert!(!attach.exists() && !site.root.join(MANUAL[1]).exists());
    assert!(!schema.parent().unwrap().exists());
    for file in others {
        assert_eq!(fs::read_to_string(file).unwrap(), "mine\n");
    }
}

#[test]
fn subcommands_and_units_refer_to_existing_man_pages() {
    let site = Site::new();
    site.setup("").status(0);
    let pages = site.root.join(MANUAL[0]);
    let in_units = site.host.try_sh(&format!(
        r"grep -rhoP 'man:\Knetpipe[a-z-]*' {}/crates/host/src/setup",
        crate::checkout::REPO_ROOT
    ));
    let in_units = in_units.status(0).out;
    let others = ["netpipe-direct-route-add", "netpipe-fabric-controller"];
    for name in in_units.lines().chain(others) {
        let text = fs::read_to_string(pages.join(format!("{name}.1"))).expect(name);
        if let Some(page) = text.lines().next().unwrap().strip_prefix(".so man1/") {
            assert!(name.starts_with(page.trim_end_matches(".1")), "{text}");
            assert!(fs::read_to_string(pages.join(page)).unwrap().contains("\n.TH "));
        }
    }
    site.setup("--undo").status(0);
    assert_eq!(fs::read_dir(pages).into_iter().flatten().count(), 0);
}

#[test]
fn engine_setting_persists_across_setups() {
    let site = Site::new();
    for url in ["unix:///srv/docker.sock", "unix:///run/podman/podman.sock"] {
        site.setup(&format!("--engine {url}")).status(0);
        site.setup("").status(0);
        let settings = fs::read_to_string(site.root.join(SETTINGS)).unwrap();
        assert!(settings.contains(&format!("engine = \"{url}\"\n")), "{settings}");
    }
}

#[test]
fn only_root_can_write_the_installed_files_whatever_the_umask() {
    let site = Site::new();
    let (program, root) = (site.program.display(), site.root.display());
    let state = site.host.state_dir();
    let setup = format!("{program} setup --root {root} --state-dir {}", state.display());
    let modes = format!("find {root} -mindepth 1 -printf '%y%m\\n' | sort -u");
    for umask in ["0", "077"] {
        site.host.sh(&format!("rm -rf {root}/*; umask {umask}; {setup} --docker-runtime"));
        assert_eq!(site.host.sh(&modes).trim(), "d755\nf644", "umask {umask}");
    }
    // An earlier release left the files with these permissions.
    site.host.sh(&format!(
        "chmod 666 {root}/etc/cdi/* {root}/etc/systemd/system/netpipe*.s*[et]; {setup}"
    ));
    assert_eq!(site.host.sh(&modes).trim(), "d755\nf644");
    site.host.sh(&format!("chmod 777 {root}/etc/cdi"));
    site.setup("").status(0).stderr_has(&format!("chmod go-w {root}/etc/cdi"));
}

#[test]
fn masked_or_edited_units_are_left_alone() {
    let site = Site::new();
    site.setup("").status(0);
    let (boot, agent) = (site.root.join(FILES[3]), site.root.join(FILES[5]));
    fs::remove_file(&boot).unwrap();
    symlink("/dev/null", &boot).unwrap();
    let edited = fs::read_to_string(&agent).unwrap().replace("RestartSec=250ms", "RestartSec=7");
    fs::write(&agent, &edited).unwrap();
    site.setup("").status(0).stderr_has("netpipe-agent.service` was edited");
    site.setup("--undo").status(0);
    assert_eq!(fs::read_link(&boot).unwrap(), Path::new("/dev/null"));
    assert_eq!(fs::read_to_string(&agent).unwrap(), edited);
}

#[test]
fn a_dry_run_changes_nothing() {
    let site = Site::new();
    let before = site.tree();
    site.setup("--dry-run --docker-runtime").status(0).stdout_has(&told("to write", &site.root));
    assert_eq!(site.tree(), before);
    assert!(!site.host.state_dir().exists());
    site.setup("").status(0);
    let before = site.tree();
    site.setup("--dry-run --undo").status(0).stdout_has(&told("to remove", &site.root));
    assert_eq!(site.tree(), before);
    site.host.netpipe("network add lan --bridge br0 --subnet 10.7.0.0/24").status(0);
    assert_eq!(site.devices(), ["label", "lan"]);
}

#[test]
fn undo_removes_all_and_leaves_the_other_settings_of_docker() {
    let site = Site::new();
    let settings = json!({"debug": true, "runtimes": {"other": {"path": "/x"}}});
    let daemon = site.write(DAEMON, &settings.to_string());
    fs::set_permissions(&daemon, fs::Permissions::from_mode(0o600)).unwrap();
    site.setup("--docker-runtime").status(0).stdout_has("next: systemctl reload docker");
    let mut with = site.json(DAEMON);
    let runtime = site.program.with_file_name("netpipe-runc");
    let own = &with["runtimes"]["netpipe"];
    assert_eq!(own["path"], json!(runtime));
    // The runtime's hook uses the same state directory as this command.
    assert_eq!(own["runtimeArgs"][0], "--netpipe-hook=--state-dir");
    assert_eq!((&with["debug"], &with["runtimes"]["other"]["path"]), (&json!(true), &json!("/x")));
    site.setup("--docker-runtime").status(0).stdout_has("unchanged: ").stdout_lacks("written");
    // Docker does not start with a default runtime that it does not know.
    with["default-runtime"] = json!("netpipe");
    fs::write(&daemon, with.to_string()).unwrap();
    site.setup("--undo")
        .status(0)
        .stdout_has(&told("removed", &site.root))
        .stdout_has("unresolvable CDI devices")
        .stdout_has("next: systemctl reload docker");
    assert_eq!(site.json(DAEMON), settings);
    let mode = fs::metadata(&daemon).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    assert!(FILES.iter().all(|name| !site.root.join(name).exists()));
    // After the undo, a new network creates no CDI device.
    site.host.netpipe("network add lan --bridge br0 --subnet 10.7.0.0/24").status(0).stderr("");
    assert!(!site.root.join(FILES[0]).exists());
    site.setup("--undo").status(0).stdout_has(&told("unchanged", &site.root));
}

#[test]
fn an_empty_symlinked_daemon_json_is_empty_again_after_undo() {
    let site = Site::new();
    // Docker's settings may be a link to a file elsewhere.
    let kept = site.write("kept.json", "");
    fs::create_dir_all(site.root.join("etc/docker")).unwrap();
    symlink(&kept, site.root.join(DAEMON)).unwrap();
    site.setup("--docker-runtime").status(0);
    assert_eq!(fs::read_link(site.root.join(DAEMON)).unwrap(), kept);
    assert!(site.json("kept.json")["runtimes"]["netpipe"].is_object());
    site.setup("--undo").status(0);
    assert_eq!(site.json("kept.json"), json!({}));
}

#[test]
fn an_invalid_daemon_json_is_refused() {
    let site = Site::new();
    for (text, error) in [
        ("{ debug: true }", "Docker's settings are not JSON"),
        ("[]", "Docker's settings are not a JSON object"),
        (r#"{"runtimes": []}"#, "`runtimes` in Docker's settings is not"),
    ] {
        let daemon = site.write(DAEMON, text);
        let before = site.tree();
        site.setup("--docker-runtime")
            .status(1)
            .stderr_has(error)
            .stderr_has(&format!("hint: mend `{}` first", daemon.display()));
        assert_eq!(site.tree(), before);
        // The undo still works, because that file does not name the runtime.
        site.setup("").status(0);
        site.setup("--undo").status(0);
        assert_eq!(fs::read_to_string(&daemon).unwrap(), text);
    }
}

#[test]
fn a_directory_that_cannot_be_written_leaves_everything_as_before() {
    let site = Site::new();
    let units = site.root.join("etc/systemd/system");
    fs::create_dir_all(&units).unwrap();
    let units = units.display();
    site.host.sh(&format!("mount --bind {units} {units} && mount -o remount,bind,ro {units}"));
    let before = site.tree();
    site.setup("").status(1).stderr_has(&format!("cannot write `{units}/netpipe-member.service`"));
    assert_eq!(site.tree(), before);
    // A state directory that cannot be created has the same result.
    site.host.sh(&format!("umount {units}"));
    fs::write(site.host.state_dir(), "").unwrap();
    site.setup("").status(1);
    assert_eq!(site.tree(), before);
}

#[test]
fn cdi_devices_follow_the_registered_networks() {
    let site = Site::new();
    site.host.netpipe("network add lan --bridge br0 --subnet 10.7.0.0/24").status(0);
    site.setup("").status(0);
    assert_eq!(site.devices(), ["label", "lan"]);
    site.host.netpipe("network add dmz --bridge br1 --subnet 10.8.0.0/24").status(0);
    assert_eq!(site.devices(), ["label", "dmz", "lan"]);
    // A setup for another root changes nothing on this host.
    let image = site.host.directory().join("image");
    let other = format!("setup --root {}", image.display());
    site.host.netpipe(&other).status(0);
    site.host.netpipe("network del lan").status(0);
    assert_eq!(site.devices(), ["label", "dmz"]);
    site.host.netpipe(format!("{other} --undo")).status(0);
    site.host.netpipe("network del dmz").status(0);
    assert_eq!(site.devices(), ["label"]);
}

#[test]
fn podman_hook_is_written_to_etc_if_usr_is_read_only() {
    let site = Site::new();
    let usr = site.root.join("usr");
    fs::create_dir(&usr).unwrap();
    let usr = usr.display();
    site.host.sh(&format!("mount --bind {usr} {usr} && mount -o remount,bind,ro {usr}"));
    let path = site.root.join("etc/containers/oci/hooks.d/netpipe.json");
    site.setup("").status(0).stdout_has(&format!("written: {}", path.display()));
    site.setup("--undo").status(0);
    assert!(!path.exists());
}

#[test]
fn doctor_reports_missing_or_broken_setup_files() {
    let site = Site::new();
    let checks = || {
        let line = format!("doctor --json --root {}", site.root.display());
        let all = site.host.netpipe(line).status(0).json();
        let find = |name: &str| {
            let mut all = all.as_array().unwrap().iter();
            let found = all.find(|check| check["check"] == name);
            found.unwrap_or_else(|| panic!("no check `{name}`")).clone()
        };
        let names = ["devices", "Podman hook", "netpipe-boot.service", "netpipe-agent.service"];
        (names.map(find), find("agent"))
    };
    let (files, agent) = checks();
    for check in &files {
        assert_eq!((&check["status"], &check["fix"]), (&json!("info"), &json!("netpipe setup")));
    }
    assert_eq!(agent["status"], "info");
    site.setup("").status(0);
    let (files, agent) = checks();
    assert!(files.iter().all(|check| check["status"] == "ok"), "{files:?}");
    // The agent is installed but not running, because this host has no systemd.
    assert_eq!(agent["status"], "warn");
    assert!(agent["fix"].as_str().unwrap().contains("netpipe agent --docker-plugin"));
    fs::remove_file(&site.program).unwrap();
    let (files, _) = checks();
    for check in &files {
        assert_eq!((&check["status"], &check["fix"]), (&json!("warn"), &json!("netpipe setup")));
        let detail = check["detail"].as_str().unwrap();
        assert!(detail.ends_with("/netpipe, which does not exist"), "{detail}");
    }
}
