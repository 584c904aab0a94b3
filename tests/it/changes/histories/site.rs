//! The host on which a history runs.

use std::fs;

use super::compose::SidecarProject;
use super::model::Action;
use super::objects::{HostSettings, OBJECTS, format_file, get_object, list_in_order};
use crate::changes::state::{self, StateLineCounts};
use crate::support::{Host, RunOutput, Snapshot, TestCommand, routers};

/// The containers that send and receive the probes. No step changes them.
const BYSTANDERS: [&str; 2] = [
    "attach netns:client net:shop 10.0.0.9/24",
    "attach netns:peer net:lan 10.1.0.9/24 --no-probe",
];

/// A router's log of denied probes has this in each line.
const DENIED_PROBE_MARK: &str = " timeout ";

pub struct HistorySite {
    project: Option<SidecarProject>,
    pub host: Host,
}

impl HistorySite {
    pub fn new(has_hooks: bool) -> Self {
        let host = Host::new();
        for name in ["web", "app", "db", "client", "peer"] {
            host.add_container(name);
        }
        let outside = host.add_container("outside");
        host.sh("printf '%s\n' 'link add eth0 address 02:00:00:00:01:00 up type veth peer name far0 netns outside' \
            'address add 192.0.2.1/24 dev eth0' 'address add 192.0.2.9/24 dev eth0' \
            'route add default via 192.0.2.254' | ip -batch -");
        outside.sh("ip address add 192.0.2.254/24 dev far0 && ip link set far0 up");

        let project = has_hooks.then(|| SidecarProject::start(&host));
        Self { project, host }
    }

    /// A fresh host, on which plain commands have created each object.
    pub fn with_settings(settings: &HostSettings) -> Self {
        let site = Self::new(false);
        for (object, options) in list_in_order(settings) {
            site.host.netpipe(object.format_command(options)).status(0);
        }
        site.attach_bystanders();
        site
    }

    pub fn attach_bystanders(&self) {
        for line in BYSTANDERS {
            self.host.netpipe(line).status(0);
        }
    }

    /// Compose has no dry run of hooks.
    pub fn dry_run(&self, action: &Action) -> Option<RunOutput> {
        let is_hooks = matches!(action, Action::Up(_));
        (!is_hooks).then(|| self.build_command(action, "--dry-run").run())
    }

    pub fn run(&self, action: &Action, kill_point: Option<u32>) -> RunOutput {
        let fault = kill_point.map(|point| format!("kill:{point}"));
        match (action, &self.project) {
            (Action::Up(hooks), Some(project)) => project.up(&self.host, hooks, fault.as_deref()),
            _ => self
                .build_command(action, "")
                .envs(fault.map(|fault| ("NETPIPE_FAULT", fault)))
                .run(),
        }
    }

    pub fn build_command(&self, action: &Action, flags: &str) -> TestCommand<'_> {
        if let Action::Apply { file, .. } = action {
            fs::write(self.host.directory().join("site.json"), format_file(file)).unwrap();
        }
        let command = self.host.command(format!("{} {flags}", format_command(action)));
        command.current_dir(self.host.directory())
    }

    pub fn read_settings(&self) -> Result<HostSettings, String> {
        let export = self.host.netpipe("export --json").status(0).json();
        let mut settings = HostSettings::new();
        for object in OBJECTS {
            settings.extend(object.parse_export(&export)?.map(|options| (object.name, options)));
        }
        Ok(settings)
    }

    pub fn snapshot(&self) -> Snapshot {
        routers::add_to_snapshot(self.host.snapshot(), &self.host)
            .without_lines_containing(DENIED_PROBE_MARK)
    }

    pub fn read_state(&self) -> StateLineCounts {
        let mut lines = state::read_state(&self.host, |line| self.host.command(line));
        lines.retain(|line, _| !line.contains(DENIED_PROBE_MARK));
        lines
    }
}

fn format_command(action: &Action) -> String {
    match action {
        Action::Command { name, options, is_exact } => {
            let object = get_object(name);
            if *is_exact {
                object.format_command(options) + " --exact"
            } else if object.are_only_network_guards(options) {
                object.format_short_command(options)
            } else {
                object.format_command(options)
            }
        }
        Action::Detach(name) => format!("detach netns:{name}"),
        Action::Apply { prunes: true, .. } => "apply -f site.json --json --prune".into(),
        Action::Apply { prunes: false, .. } => "apply -f site.json --json".into(),
        Action::Up(_) => "docker compose up".into(),
    }
}

/// The command, with the objects of its file.
pub fn describe_action(action: &Action) -> String {
    let mut text = format_command(action);
    if let Action::Apply { file: objects, .. } | Action::Up(objects) = action {
        for (object, options) in list_in_order(objects) {
            text += &format!("\n    | {}", object.format_command(options));
        }
    }
    text
}
