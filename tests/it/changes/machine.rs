//! A host with the objects of a group, and the facts by which two such hosts are compared.

use std::collections::BTreeMap;
use std::fs;

use serde_json::{Value, json};

use super::object::TestObjectSpec;
use super::table::{ChangeCaseGroup, RequiredDaemon};
use crate::dhcp::server::{self, LoggingProcess};
use crate::support::{Host, Snapshot, TestCommand, TestEtcd, fixtures, routers};

#[derive(Debug, Clone, Copy)]
pub enum ChangeMethod {
    /// Single commands, with `--exact` for a change.
    Command,
    /// `apply --prune`.
    Apply,
}

/// Lines about the kernel and the records, each with the number of times that it occurs.
pub type StateLineCounts = BTreeMap<String, usize>;

const NICS: &str = "printf '%s\n' \
    'link add eth0 address 02:00:00:00:01:00 up type veth peer name far0' 'link set far0 up' \
    'link add nic1 address 02:00:00:00:01:01 up type veth peer name far1' 'link set far1 up' \
    'link add nic2 address 02:00:00:00:01:02 up type veth peer name far2' 'link set far2 up' \
    'address add 192.0.2.1/24 dev eth0' 'address add 192.0.2.9/24 dev eth0' \
    'address add 2001:db8::1/64 dev eth0 nodad' 'route add default via 192.0.2.254' | ip -batch -";

/// What a snapshot lacks: STP, the modes of macvlans, and the parameters and peers of tunnels.
const LINK_DETAILS: &str = "{ ip -d link; nsenter --net=/run/netns/web ip -d link; } | \
    grep -oE '^ +(vxlan|gre|gretap|macvlan) .*|stp_state .|isolated on' | grep -v 'remote any'; \
    bridge fdb | grep ' dst .*permanent'; true";

pub struct ChangeFixture<'a> {
    group: &'a ChangeCaseGroup,
    way: ChangeMethod,
    etcd: Option<TestEtcd>,
    _dhcp: Option<LoggingProcess>,
    host: Host,
}

impl<'a> ChangeFixture<'a> {
    /// A host that has only what is not netpipe's.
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
        Self {
            group,
            way,
            etcd,
            _dhcp: dhcp,
            host,
        }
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
                    machine
                        .command(&object.into_command())
                        .run()
                        .into_result()?;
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
                let line = TestObjectSpec::parse(self.group.subject, options).into_command();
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
        Err(format!(
            "a repeat changes {} {}",
            report["changes"], run.err
        ))
    }

    /// This host after a reboot and a repair: the same records, and new namespaces.
    pub fn reboot_copy(&self) -> Result<Self, String> {
        let copy = Self::new(self.group, self.way);
        let state = self.host.state_dir();
        copy.host.sh(&format!(
            "cp -a {} {}",
            state.display(),
            copy.host.directory().display()
        ));

        if let Some(etcd) = &copy.etcd {
            let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
            let dump = self
                .command("kv get --prefix /netpipe/")
                .run()
                .status(0)
                .out;
            let dump = dump.replace(boot.trim(), "11111111-2222-3333-4444-555555555555");
            let lines = Vec::from_iter(dump.lines());
            let pairs = lines.chunks(2).map(|pair| (pair[0].into(), pair[1].into()));
            etcd.put(&Vec::from_iter(pairs));
        } else {
            fixtures::set_stale_boot_id_in_records(&copy.host);
            // Records name the socket of Open vSwitch.
            let [old, new] = [self, &copy].map(|it| it.host.directory().display().to_string());
            copy.host
                .rewrite_store_values(|record| record.replace(&old, &new));
        }
        copy.command("check --repair").run().into_result()?;
        Ok(copy)
    }

    pub fn read_state(&self) -> StateLineCounts {
        let kernel = routers::add_to_snapshot(self.host.kernel_snapshot(), &self.host);
        let mut lines = Snapshot::default().difference(&kernel);
        // A router keeps the chain for each number of backends that a service has had.
        lines.retain(|line| {
            !line.contains("netpipe-services") || line.contains(" : ") && !line.contains("one_of_")
        });
        lines.extend(self.host.sh(LINK_DETAILS).lines().map(str::to_owned));
        let export = self.command("export --json").run().status(0).json();
        add_leaves("export", &export, &mut lines);
        let addresses = self.command("ip list").run().status(0).out;
        lines.extend(addresses.lines().map(str::to_owned));

        let mut facts = StateLineCounts::new();
        for line in lines
            .iter()
            .filter(|line| !line.starts_with("export.name="))
        {
            *facts.entry(remove_random_parts(line)).or_default() += 1;
        }
        facts
    }

    pub fn expect_state(&self, wanted: &StateLineCounts, moment: &str) -> Result<(), String> {
        let found = self.read_state();
        if found == *wanted {
            return Ok(());
        }

        let mut message = moment.to_owned();
        for (word, one, other) in [("surplus", &found, wanted), ("missing", wanted, &found)] {
            let more = one
                .iter()
                .filter(|(line, count)| other.get(*line) < Some(count));
            message.extend(more.take(6).map(|(line, _)| format!("\n  {word} {line}")));
        }
        Err(message)
    }
}

/// The order within a list is no fact.
fn add_leaves(path: &str, value: &Value, lines: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (key, field) in fields {
                add_leaves(&format!("{path}.{key}"), field, lines);
            }
        }
        Value::Array(items) => {
            for item in items {
                add_leaves(path, item, lines);
            }
        }
        leaf => lines.push(format!("{path}={leaf}")),
    }
}

/// Removes the names, MACs and IPv6 addresses that derive from a namespace's cookie or the store's ID.
fn remove_random_parts(line: &str) -> String {
    let bytes = line.as_bytes();
    let mut kept = line.to_owned();
    let mut end = bytes.len();
    while end > 0 {
        let mut start = end;
        while start > 0 && matches!(bytes[start - 1], b'0'..=b'9' | b'a'..=b'f' | b':') {
            start -= 1;
        }
        if end - start >= 8 && is_random(&line[start..end]) {
            kept.replace_range(start..end, "");
        }
        end = start.saturating_sub(1);
    }
    kept
}

fn is_random(digits: &str) -> bool {
    let is_mac = digits.split(':').filter(|part| part.len() == 2).count() == 6;
    let is_from_table = digits.starts_with("02:00:00:00:");
    let is_hash = digits.split(':').any(|part| part.len() >= 8);
    // The table's own subnets have only one group before the `::`.
    let is_chosen_subnet = digits.starts_with("fd") && !digits[4..].starts_with("::");
    is_hash || is_chosen_subnet || digits.starts_with("fe80:") || (is_mac && !is_from_table)
}
