//! A host with the objects of a group.

use std::fs;

use serde_json::{Value, json};

use super::object::TestObjectSpec;
use super::state::{self, StateLineCounts};
use super::table::{ChangeCaseGroup, RequiredDaemon};
use crate::dhcp::server::{self, LoggingProcess};
use crate::support::{Host, TestCommand, TestEtcd, fixtures};

#[derive(Debug, Clone, Copy)]
pub enum ChangeMethod {
    /// Single commands, with `--exact` for a change.
    Command,
    /// `apply --prune`.
    Apply,
}

const NICS: &str = "printf '%s\n' \
    'link add eth0 address 02:00:00:00:01:00 up type veth peer name far0' 'link set far0 up' \
    'link add nic1 address 02:00:00:00:01:01 up type veth peer name far1' 'link set far1 up' \
    'link add nic2 address 02:00:00:00:01:02 up type veth peer name far2' 'link set far2 up' \
    'address add 192.0.2.1/24 dev eth0' 'address add 192.0.2.9/24 dev eth0' \
    'address add 2001:db8::1/64 dev eth0 nodad' 'route add default via 192.0.2.254' | ip -batch -";

pub struct ChangeFixture<'a> {
    group: &'a ChangeCaseGroup,
    way: ChangeMethod,
    etcd: Option<TestEtcd>,
    _dhcp: Option<LoggingProcess>,
    host: Host,
}

impl<'a> ChangeFixture<'a> {
    /// A host that has only the group's foreign objects.
    fn new(group: &'a ChangeCaseGroup, way: ChangeMethod) -> Self {
        let host = Host::new();
        for name in ["web", "db", "app"] {
            host.add_container(name);
        }
        host.sh(NICS);

        if group.service == Some(RequiredDaemon::OpenVswitch) {
            host.start_ovs();
        }
        let etcd = (group.service == Some(RequiredDaemon::Etcd))
            .then(|| TestEtcd::start(host.namespaces()));
        let dhcp = (group.service == Some(RequiredDaemon::Dhcp)).then(|| {
            let (_, server) = server::create_bridge_and_containers(&host);
            // With one address, the next client gets a lease only if the last one was released.
            server::start_dnsmasq(&host, &server, "--dhcp-range=10.9.0.50,10.9.0.50,1h")
        });
        if !group.shell.is_empty() {
            host.sh(group.shell);
        }
        Self { group, way, etcd, _dhcp: dhcp, host }
    }

    /// A fresh host whose subject has these options.
    pub fn with_objects(
        group: &'a ChangeCaseGroup,
        way: ChangeMethod,
        options: &str,
    ) -> Result<Self, String> {
        let machine = Self::new(group, way);
        for line in group.commands {
            machine.command(line).run().into_result()?;
        }
        match way {
            ChangeMethod::Apply => machine.change_command(options).run().into_result()?,
            ChangeMethod::Command => {
                for object in group.list_objects(options) {
                    machine.command(&object.into_command()).run().into_result()?;
                }
            }
        }
        Ok(machine)
    }

    pub fn command(&self, line: &str) -> TestCommand<'_> {
        let store = self.etcd.as_ref().map(|etcd| ("NETPIPE_KV", &etcd.url));
        self.host.command(line).envs(store)
    }

    pub fn change_command(&self, options: &str) -> TestCommand<'_> {
        self.change_with_flags(options, "")
    }

    pub fn dry_run_command(&self, options: &str) -> TestCommand<'_> {
        self.change_with_flags(options, "--dry-run")
    }

    fn change_with_flags(&self, options: &str, flags: &str) -> TestCommand<'_> {
        match self.way {
            ChangeMethod::Command => {
                let mut line = TestObjectSpec::parse(self.group.subject, options).into_command();
                // An attachment's `--no-port-security` is a setting, which its rows name.
                let guards = match line.split(' ').next() {
                    Some("network") => "in out port-security internal exit",
                    Some("attach") => "in out",
                    _ => "",
                };
                for guard in guards.split_whitespace() {
                    let option = format!("--{guard}");
                    if !line.split([' ', '=']).any(|word| word == option) {
                        line += &format!(" --no-{guard}");
                    }
                }
                self.command(&format!("{line} --exact {flags}"))
            }
            ChangeMethod::Apply => {
                let mut file = json!({"version": 1, "name": "site"});
                for object in self.group.list_objects(options) {
                    object.add_to_file(&mut file);
                }
                let call = self.command(&format!("apply --prune -f - {flags}"));
                call.stdin_text(&file.to_string())
            }
        }
    }

    pub fn expect_no_change(&self, options: &str) -> Result<(), String> {
        let run = self.change_with_flags(options, "--json").run();
        let report: Value = serde_json::from_str(&run.out).unwrap_or_default();
        if report["changes"] == json!([]) {
            return Ok(());
        }
        Err(format!("a repeat changes {} {}", report["changes"], run.err))
    }

    /// This host after a reboot and a repair: the same records, and new namespaces.
    pub fn reboot_copy(&self) -> Result<Self, String> {
        let copy = Self::new(self.group, self.way);
        let state = self.host.state_dir();
        copy.host.sh(&format!("cp -a {} {}", state.display(), copy.host.directory().display()));

        if let Some(etcd) = &copy.etcd {
            let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
            let dump = self.command("kv get --prefix /netpipe/").run().status(0).out;
            let dump = dump.replace(boot.trim(), "11111111-2222-3333-4444-555555555555");
            let lines = Vec::from_iter(dump.lines());
            let pairs = lines.chunks(2).map(|pair| (pair[0].into(), pair[1].into()));
            etcd.put(&Vec::from_iter(pairs));
        } else {
            fixtures::set_stale_boot_id_in_records(&copy.host);
            // Records name the socket of Open vSwitch.
            let [old, new] = [self, &copy].map(|it| it.host.directory().display().to_string());
            copy.host.rewrite_store_values(|record| record.replace(&old, &new));
        }
        copy.command("check --repair").run().into_result()?;
        Ok(copy)
    }

    pub fn read_state(&self) -> StateLineCounts {
        state::read_state(&self.host, |line| self.command(line))
    }

    pub fn expect_state(&self, wanted: &StateLineCounts, moment: &str) -> Result<(), String> {
        state::compare_states(&self.read_state(), wanted, moment)
    }
}
