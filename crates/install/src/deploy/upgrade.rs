//! `netpipe fabric upgrade`: installs a new release of netpipe on all hosts of a fabric.
//!
//! A bad release should not take the whole fabric down. So all hosts are checked before any is
//! changed, and then they are upgraded one at a time, with this host last. A host that does not
//! become healthy is rolled back, and the command stops; running it again continues the upgrade.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;

use super::binaries::InstallMethod;
use super::monitor::{COMMIT_TIMEOUT_MARGIN, FabricMonitor, finding_to_error};
use super::protocol::InstallerRequest;
use super::release::AvailableReleases;
use super::session::InstallerSession;
use super::ssh_destination::{self, SshDestination};
use super::{HostDeployOutcome, checks};
use netpipe_base::{Error, Result, ShellCommand};
use netpipe_context::HostGlobalOptions;
use netpipe_registry::host;
use netpipe_spec::{escape_and_truncate, join_with_commas};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::wait_notice::print;

pub struct FabricUpgradeCommand<'a> {
    pub options: &'a HostGlobalOptions,
    pub releases: &'a AvailableReleases,
    /// The SSH destinations given with `--ssh`, keyed by host name.
    pub destinations: &'a BTreeMap<String, SshDestination>,
    /// The SSH user given with `--user`.
    pub user: Option<&'a str>,
    /// How long each host may take to become healthy.
    pub timeout: Duration,
    pub interrupt: &'a Interrupt,
}

/// The report on one host that the command has finished, whether or not it needed a change.
#[derive(Debug, Serialize)]
pub struct UpgradedHost {
    pub host: String,
    /// The version that the host's agent ran before the upgrade.
    pub from: String,
    pub action: HostDeployOutcome,
}

struct CheckedHost {
    session: InstallerSession,
    method: InstallMethod,
    /// The version that the host's agent runs; empty if no agent runs.
    from: String,
}

fn cannot_upgrade_error(name: &str, cause: Error) -> Error {
    cause.with_prefix(&format!("cannot upgrade `{}`", escape_and_truncate(name)))
}

fn add_progress_hints(
    mut error: Error,
    upgraded_names: &[String],
    remaining_names: &[String],
) -> Error {
    let format_names =
        |names: &[String]| join_with_commas(names.iter().map(|name| escape_and_truncate(name)));
    if !upgraded_names.is_empty() {
        error = error.with_hint(format!("upgraded: {}", format_names(upgraded_names)));
    }
    error.with_hint(format!("not upgraded: {}", format_names(remaining_names))).with_hint(
        "see `journalctl -u netpipe-agent` on that host, and run the same \
             command again to continue",
    )
}

/// Chooses the first that exists of `explicit` (from `--ssh`), `saved` (by `fabric add`) and the
/// host's `address` in the fabric. `user` applies unless the explicit destination has a user.
fn choose_ssh_destination(
    explicit: Option<&SshDestination>,
    saved: Option<&SshDestination>,
    address: Option<IpAddr>,
    user: Option<&str>,
) -> Result<Option<SshDestination>> {
    let destination = explicit.or(saved).cloned().or(address.map(Into::into));
    let has_explicit_user = explicit.is_some_and(SshDestination::has_user);
    match (destination, user) {
        (Some(destination), Some(user)) if !has_explicit_user => {
            destination.with_user(user).map(Some)
        }
        (destination, _) => Ok(destination),
    }
}

impl FabricUpgradeCommand<'_> {
    fn fabric_monitor(&self) -> FabricMonitor<'_> {
        FabricMonitor { options: self.options, interrupt: self.interrupt }
    }

    /// Upgrades all hosts. Each finished host is appended to `report`, even if it needed no change,
    /// so the report is also filled if a later host fails.
    pub fn run(&self, report: &mut Vec<UpgradedHost>) -> Result<()> {
        if self.fabric_monitor().open_context()?.membership.is_none() {
            return Err(netpipe_fabric::not_in_fabric_error());
        }

        let hosts = self
            .connect_and_check_hosts()
            .map_err(|error| error.with_hint("no host was changed"))?;
        let names = Vec::from_iter(hosts.iter().map(|host| host.session.facts.name.clone()));

        for (name, host) in names.iter().zip(hosts) {
            match self.upgrade_host(name, host) {
                Ok(upgraded) => report.push(upgraded),
                Err(error) => {
                    let error = cannot_upgrade_error(name, error);
                    // `report` has one entry for each finished host, so the failed host is the
                    // first of the remaining ones.
                    let (upgraded_names, remaining_names) = names.split_at(report.len());
                    return Err(add_progress_hints(error, upgraded_names, remaining_names));
                }
            }
        }
        Ok(())
    }

    /// Returns the hosts in upgrade order, with their SSH destinations. This host comes last, and
    /// has no destination. Fails if the fabric has a fault.
    fn list_hosts_in_upgrade_order(&self) -> Result<Vec<(String, Option<SshDestination>)>> {
        // Wait for any change of the store's voters to end. The zero duration accepts the first
        // good status.
        let mut status = self.fabric_monitor().wait_until_stable(Duration::ZERO)?;
        if let Some(fault) = status.faults.first() {
            let error = finding_to_error(fault).with_prefix("the fabric has a fault");
            return Err(
                error.with_hint("an upgrade needs a healthy fabric; see `netpipe fabric status`")
            );
        }

        let host_names = Vec::from_iter(status.hosts.iter().map(|host| &host.name));
        self.reject_unknown_destinations(&host_names)?;

        let state_dir = self.options.with_settings_file_defaults()?.state_dir_or_default();
        let saved_destinations = ssh_destination::load_saved(&state_dir);

        // `false` sorts first, so this host comes last.
        status.hosts.sort_by_key(|host| host.this_host);
        let mut ordered_hosts = Vec::new();
        for host in status.hosts {
            if host.this_host {
                ordered_hosts.push((host.name, None));
                continue;
            }

            // Do not use the address of a host behind NAT: that address belongs to its router.
            let name = &host.name;
            let address = (!host.behind_nat).then_some(host.address);
            let explicit = self.destinations.get(name);
            let destination =
                choose_ssh_destination(explicit, saved_destinations.get(name), address, self.user)?;
            if destination.is_none() {
                let error = cannot_upgrade_error(name, Error::usage("it is behind NAT"));
                return Err(error.with_hint(format!(
                    "specify its destination: {}",
                    ShellCommand::default().option("--ssh", Some(format!("{name}=USER@HOST")))
                )));
            }
            ordered_hosts.push((host.name, destination));
        }
        Ok(ordered_hosts)
    }

    fn reject_unknown_destinations(&self, host_names: &[&String]) -> Result<()> {
        let Some(name) = self.destinations.keys().find(|name| !host_names.contains(name)) else {
            return Ok(());
        };
        let message = format!(
            "--ssh specifies `{}`, which is not a host of the fabric",
            escape_and_truncate(name)
        );
        Err(Error::not_found(message).with_hint("see `netpipe fabric status`"))
    }

    /// Starts a copy of the new netpipe as the installer on the host `name`. `destination` is
    /// `None` for this host.
    fn open_session(
        &self,
        name: &str,
        destination: Option<&SshDestination>,
    ) -> Result<InstallerSession> {
        let opened = InstallerSession::open(
            &escape_and_truncate(name),
            destination,
            self.releases,
            self.interrupt,
        );
        // If SSH has failed, say which destination was tried, since the user may not have chosen
        // it.
        opened.map_err(|error| match destination {
            Some(tried) if error.kind() == netpipe_base::ErrorKind::Unreachable => error.with_hint(
                format!("the destination was `{tried}`; --user and --ssh specify another one"),
            ),
            _ => error,
        })
    }

    /// Opens a session to each host and checks it, in upgrade order. Fails if the new release is
    /// older than a running agent's, or cannot work beside it.
    fn connect_and_check_hosts(&self) -> Result<Vec<CheckedHost>> {
        let ctx = self.fabric_monitor().open_context()?;
        ctx.records.reject_outdated_agents()?;

        let ordered_hosts = self.list_hosts_in_upgrade_order()?;
        let known_hosts = self.fabric_monitor().read_known_hosts()?;
        let agents =
            host::list_running_agents(self.fabric_monitor().open_context()?.records.kv()?)?;
        // Rule out a downgrade on any host before connecting to the first.
        for (name, agent) in &agents {
            checks::reject_downgrade(&agent.release)
                .map_err(|error| cannot_upgrade_error(name, error))?;
        }

        let mut checked_hosts = Vec::new();
        for (name, destination) in &ordered_hosts {
            let old_version = agents.get(name).map_or_default(|agent| agent.release.clone());
            let checked = self
                .connect_and_check_host(name, destination.as_ref(), &known_hosts, old_version)
                .map_err(|error| cannot_upgrade_error(name, error))?;
            checked_hosts.push(checked);
        }
        Ok(checked_hosts)
    }

    fn connect_and_check_host(
        &self,
        name: &str,
        destination: Option<&SshDestination>,
        known_hosts: &checks::KnownFabricHosts,
        old_version: String,
    ) -> Result<CheckedHost> {
        let session = self.open_session(name, destination)?;
        known_hosts.require_expected_host(name, &session.facts)?;
        let method = checks::choose_install_method(&session.facts, session.is_package)?;
        Ok(CheckedHost { session, method, from: old_version })
    }

    /// Installs the new binaries on one host, waits until it is healthy, and commits. Rolls the
    /// host back on failure.
    fn upgrade_host(&self, name: &str, host: CheckedHost) -> Result<UpgradedHost> {
        let CheckedHost { mut session, method, from } = host;
        self.interrupt.fail_if_interrupted()?;
        let report_entry = |action| UpgradedHost { host: name.into(), from: from.clone(), action };

        // `Keep` means that the host has the new programs already, for example from an earlier run
        // of this command. If it runs them too, there is nothing to do.
        let keeps_programs = matches!(method, InstallMethod::Keep(_));
        if keeps_programs
            && (session.facts.installed.as_ref()).is_some_and(|installed| installed.is_running)
        {
            return Ok(report_entry(HostDeployOutcome::Unchanged));
        }

        // The host is in the fabric already, so it needs no join token. The installation stays
        // provisional until it is committed below.
        let request = InstallerRequest::Install {
            method,
            token: None,
            advertise: None,
            commit_timeout: self.timeout + COMMIT_TIMEOUT_MARGIN,
        };
        let health_result = session.send_and_expect_done(&request).and_then(|()| {
            print(&format!("{}: waiting until the host is healthy", session.label));
            // Problems that the host had before the upgrade are not held against the new release.
            let known_problems = &session.facts.problems;
            self.fabric_monitor().wait_until_upgraded(name, known_problems, self.timeout)
        });
        let error = match health_result {
            Ok(()) => {
                session.commit()?;
                return Ok(report_entry(HostDeployOutcome::Upgraded));
            }
            Err(error) => error,
        };

        let rollback_state = if keeps_programs {
            "keeps the new programs, because they were installed before this command"
        } else {
            "has its earlier programs again"
        };
        Err(session.undo(error, &format!("`{}` {rollback_state}", escape_and_truncate(name))))
    }
}

#[cfg(test)]
mod tests {
    use super::choose_ssh_destination;

    #[test]
    fn the_most_specific_destination_and_user_are_used() {
        for (explicit, saved, user, expected) in [
            (Some("a@given"), Some("b@saved"), Some("c"), "a@given"),
            (Some("given"), None, Some("c"), "c@given"),
            (None, Some("b@saved"), None, "b@saved"),
            (None, Some("b@saved"), Some("c"), "c@saved"),
            (None, None, Some("c"), "c@192.0.2.1"),
        ] {
            let [explicit, saved] =
                [explicit, saved].map(|text| text.map(|text| text.parse().unwrap()));
            let destination = choose_ssh_destination(
                explicit.as_ref(),
                saved.as_ref(),
                "192.0.2.1".parse().ok(),
                user,
            );
            assert_eq!(destination.unwrap().unwrap().to_string(), expected);
        }

        assert_eq!(choose_ssh_destination(None, None, None, Some("c")).unwrap(), None);
    }
}
