//! The `netpipe fabric add` and `netpipe fabric upgrade` commands, which install netpipe on other
//! hosts through SSH.
//!
//! Either command can fail halfway through the hosts, so it fills in a report as it goes, and this
//! file prints the finished hosts before it returns the error.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::cli::setup;
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, seconds_parser};
use netpipe_host::setup::{SetupPaths, systemd};
use netpipe_install::deploy::{
    self, AvailableReleases, FabricAddReport, HostDeployOutcome, SshDestination, UpgradedHost,
    VERSION,
};
use netpipe_observe::fabric::CHOOSE_TRANSPORT_HINT;
use netpipe_spec::{FabricTransport, escape_and_truncate, invalid_value_error};
use netpipe_sys::signal::Interrupt;

#[derive(Debug, Args)]
pub struct ReleaseFileArgs {
    /// A release archive or Debian package to install, one for each architecture [default: this host's programs]
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    from: Vec<PathBuf>,
}

#[derive(Debug, Args)]
pub struct FabricAddArgs {
    /// A host name, an address, or an alias of ~/.ssh/config; the user must be root or be allowed to use sudo
    #[arg(required = true, value_name = "[USER@]HOST", value_hint = clap::ValueHint::Hostname)]
    hosts: Vec<String>,
    #[command(flatten)]
    files: ReleaseFileArgs,
    /// The address at which the other hosts reach the new host; only with one HOST [default: that of its route to them]
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<IpAddr>,
    /// The tunnel protocol of a new fabric: wireguard, or the unencrypted vxlan or gre [default: wireguard]
    #[arg(long, value_name = "TRANSPORT")]
    transport: Option<FabricTransport>,
}

impl FabricAddArgs {
    pub fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        let destinations: Vec<SshDestination> =
            self.hosts.iter().map(|text| text.parse()).collect::<Result<_>>()?;
        if self.advertise.is_some() && destinations.len() > 1 {
            return Err(Error::usage("--advertise is the address of one host")
                .with_hint("add each host with a command of its own"));
        }

        let add = deploy::FabricAddCommand {
            options: global,
            destinations: &destinations,
            releases: &AvailableReleases::read(&self.files.from)?,
            advertise: self.advertise,
            transport: self.transport,
            interrupt: &Interrupt::install_handlers()?,
        };
        let mut report = FabricAddReport::default();
        let result = add.run(&mut report);
        if report.hosts.is_empty() {
            return result;
        }

        out.print_json(&report);
        // This host was in no fabric, so the command has created one here before adding the others.
        if report.created
            && let Ok(settings) = global.load_settings()
            && let Some(membership) = settings.membership
        {
            let transport = membership.fabric.transport;
            let name = &membership.name;
            let address = membership.address;
            out.print_line(&format!("created: fabric over {transport}, with {name} at {address}"));
            install_man_pages_if_systemd(out);
        }

        for host in &report.hosts {
            let name = escape_and_truncate(&host.host);
            out.print_line(&match host.action {
                HostDeployOutcome::Unchanged => {
                    format!("unchanged: {name} is already in the fabric")
                }
                _ => format!("added: {name} at {}", host.address),
            });
        }
        result
    }
}

fn install_man_pages_if_systemd(out: &ConsolePrinter) {
    if systemd::is_init_system() {
        let paths = SetupPaths::for_this_host();
        let manual_files = setup::render_shell_help_files(&paths);
        setup::sync_man_and_completion_files(manual_files, &paths, false, out);
    }
}

#[derive(Debug, Args)]
pub struct FabricUpgradeArgs {
    #[command(flatten)]
    files: ReleaseFileArgs,
    /// The SSH destination of the host NAME [default: the one that `fabric add` used, or the host's address]
    #[arg(long, value_name = "NAME=[USER@]HOST")]
    ssh: Vec<String>,
    /// The user to log in as, unless --ssh specifies one
    #[arg(long, value_name = "USER")]
    user: Option<String>,
    /// How long each host may take to become healthy
    #[arg(long, value_name = "SECONDS", default_value = "120")]
    #[arg(value_parser = seconds_parser::<u64>(1..=86_400))]
    timeout: u64,
}

impl FabricUpgradeArgs {
    pub fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        let mut destinations = BTreeMap::new();
        for text in &self.ssh {
            let example = "write, for example: --ssh h2=admin@192.0.2.2";
            let (name, destination) = text
                .rsplit_once('=')
                .ok_or_else(|| invalid_value_error(text, "NAME=[USER@]HOST", example))?;
            destinations.insert(name.to_owned(), destination.parse()?);
        }

        let upgrade = deploy::FabricUpgradeCommand {
            options: global,
            releases: &AvailableReleases::read(&self.files.from)?,
            destinations: &destinations,
            user: self.user.as_deref(),
            timeout: Duration::from_secs(self.timeout),
            interrupt: &Interrupt::install_handlers()?,
        };
        let mut hosts = Vec::new();
        let result = upgrade.run(&mut hosts);

        if !hosts.is_empty() {
            out.print_json(&json!({ "version": VERSION, "hosts": hosts }));
        }
        for UpgradedHost { host, from, action } in &hosts {
            let host = escape_and_truncate(host);
            let old_version = escape_and_truncate(from);
            out.print_line(&match action {
                HostDeployOutcome::Unchanged => format!("unchanged: {host} already runs {VERSION}"),
                _ => format!("upgraded: {host} from {old_version} to {VERSION}"),
            });
        }
        result?;

        let membership = global.load_settings()?.membership;
        if membership.is_some_and(|membership| !membership.fabric.is_transport_confirmed()) {
            out.print_line(&format!(
                "next: the traffic between the hosts is not encrypted; {CHOOSE_TRANSPORT_HINT}"
            ));
        }
        Ok(())
    }
}
