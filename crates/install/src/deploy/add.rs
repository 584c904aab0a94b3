//! `netpipe fabric add`: checks all hosts, and then installs and joins them one at a time.

use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;

use super::binaries::InstallMethod;
use super::monitor::{COMMIT_TIMEOUT_MARGIN, FabricMonitor, MIN_HEALTHY_DURATION};
use super::protocol::InstallerRequest;
use super::release::{AvailableReleases, VERSION};
use super::rollback_snapshot::PreInstallSnapshot;
use super::session::InstallerSession;
use super::ssh_destination::{self, SshDestination};
use super::{HostDeployOutcome, checks, connectivity};
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_context::{Context, HostGlobalOptions, agent};
use netpipe_fabric::{FabricAdminClient, FabricPreflightConfig, JoinToken};
use netpipe_host::setup::systemd;
use netpipe_observe::health;
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::{FabricTransport, escape_and_truncate, join_with_commas};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::wait_notice::print;

/// The lifetime of a token in seconds. It includes the installation of the programs.
const JOIN_TOKEN_LIFETIME_SECS: u64 = 600;

/// How long to wait for packets to reach a new host, or for the store after a change of its voters.
const JOIN_TIMEOUT: Duration = Duration::from_secs(45);

const ADMIN_ACTION_LABEL: &str = "add a host";

pub struct FabricAddCommand<'a> {
    pub options: &'a HostGlobalOptions,
    pub destinations: &'a [SshDestination],
    pub releases: &'a AvailableReleases,
    pub advertise: Option<IpAddr>,
    pub transport: Option<FabricTransport>,
    pub interrupt: &'a Interrupt,
}

/// The changes that remain, also after a failure.
#[derive(Debug, Default, Serialize)]
pub struct FabricAddReport {
    /// Whether the fabric was created.
    pub created: bool,
    pub hosts: Vec<AddedHost>,
}

#[derive(Debug, Serialize)]
pub struct AddedHost {
    pub host: String,
    pub destination: String,
    pub address: IpAddr,
    pub version: String,
    pub action: HostDeployOutcome,
}

/// A host that has passed the checks. It has no method if it is in the fabric already.
type CheckedHost = (InstallerSession, Option<InstallMethod>);

fn cannot_add_error_prefixer(destination: &SshDestination) -> impl Fn(Error) -> Error {
    move |error| error.with_prefix(&format!("cannot add `{destination}`"))
}

fn print_local_warnings(ctx: &Context) {
    for text in ctx.take_warnings() {
        print(&format!("warning: this host: {text}"));
    }
}

impl FabricAddCommand<'_> {
    fn fabric_monitor(&self) -> FabricMonitor<'_> {
        let options = self.options;
        let interrupt = self.interrupt;
        FabricMonitor { options, interrupt }
    }

    pub fn run(&self, report: &mut FabricAddReport) -> Result<()> {
        let checked = self.connect_and_check_hosts();
        let (hosts, requirements) = checked.map_err(|it| it.with_hint("no host was changed"))?;
        let mut baseline = None;
        let done = self
            .ensure_fabric(&requirements, &mut baseline)
            .and_then(|()| {
                for (destination, (session, method)) in self.destinations.iter().zip(hosts) {
                    let added = self.add_host(destination, session, method);
                    report
                        .hosts
                        .push(added.map_err(cannot_add_error_prefixer(destination))?);
                }
                Ok(())
            });
        let Err(mut error) = done else {
            report.created = baseline.is_some();
            if report
                .hosts
                .iter()
                .any(|it| it.action == HostDeployOutcome::Added)
            {
                self.warn_of_faults();
            }
            return Ok(());
        };
        if report.hosts.is_empty() {
            return Err(match baseline {
                Some(baseline) => self.roll_back_new_fabric(&baseline, error),
                None => error,
            });
        }
        report.created = baseline.is_some();
        let added = report
            .hosts
            .iter()
            .filter(|it| it.action == HostDeployOutcome::Added);
        let added = join_with_commas(added.map(|it| escape_and_truncate(&it.host)));
        if !added.is_empty() {
            error = error.with_hint(format!("added: {added}"));
        }
        let rest = join_with_commas(&self.destinations[report.hosts.len()..]);
        Err(error.with_hint(format!(
            "not added: {rest}; run the same command again to continue"
        )))
    }

    /// Checks this host and all others. Nothing changes but their temporary directories.
    fn connect_and_check_hosts(&self) -> Result<(Vec<CheckedHost>, FabricPreflightConfig)> {
        let ctx = self.fabric_monitor().open_context()?;
        let existing = match &ctx.membership {
            Some(own) => Some(
                FabricAdminClient::open_for_command(&ctx, ADMIN_ACTION_LABEL)
                    .map(|_| FabricPreflightConfig::from_membership(own))?,
            ),
            None => None,
        };
        if let Some(has) = existing.as_ref().map(FabricPreflightConfig::transport)
            && self.transport.is_some_and(|asked| asked != has)
        {
            let why = format!("the fabric uses {has}, and its transport cannot be changed");
            return Err(Error::conflict(why).with_hint("leave --transport out"));
        }
        let will_have_agent = existing.is_none() && systemd::is_init_system();
        if !will_have_agent && agent::running_pid(&ctx.state_dir).is_none() {
            return Err(Error::failed("no agent runs on this host, so no packets would reach a new host")
                .with_hint("run `systemctl start netpipe-agent`; without systemd, keep `netpipe agent` running"));
        }
        let known = self.fabric_monitor().read_known_hosts()?;
        let mut hosts = Vec::<CheckedHost>::new();
        for destination in self.destinations {
            let check = || {
                let label = destination.to_string();
                let session = InstallerSession::open(
                    &label,
                    Some(destination),
                    self.releases,
                    self.interrupt,
                )?;
                let earlier = Vec::from_iter(hosts.iter().map(|(it, _)| (&*it.label, &it.facts)));
                let must_join = known.check_host_needs_join(&session.facts, &earlier)?;
                let method = must_join
                    .then(|| checks::choose_install_method(&session.facts, session.is_package));
                let method = method.transpose()?;
                Ok((session, method))
            };
            let host = check().map_err(cannot_add_error_prefixer(destination))?;
            hosts.push(host);
        }
        let (mut requirements, _listener) = match existing {
            Some(requirements) => (requirements, None),
            None => {
                let first = self
                    .advertise
                    .or(hosts.first().and_then(|(it, _)| it.server));
                let planned =
                    FabricPreflightConfig::plan_fabric_and_listen(&ctx, first, self.transport);
                print_local_warnings(&ctx);
                let explain = |it: Error| it.with_prefix("cannot create a fabric on this host");
                let (requirements, listener) = planned.map_err(explain)?;
                (requirements, Some(listener))
            }
        };
        // A removed host has passed these checks before, and still holds the fabric's ports.
        let new = hosts.iter_mut().filter_map(|(it, method)| {
            (method.is_some() && it.facts.fabric.is_none()).then_some(it)
        });
        connectivity::check_new_hosts_can_reach_fabric(
            &ctx,
            &mut requirements,
            new.collect(),
            self.advertise,
        )?;
        Ok((hosts, requirements))
    }

    /// Creates a fabric if this host is in none. `baseline` then gets the host's earlier state.
    fn ensure_fabric(
        &self,
        requirements: &FabricPreflightConfig,
        baseline: &mut Option<PreInstallSnapshot>,
    ) -> Result<()> {
        if self.fabric_monitor().open_context()?.membership.is_some() {
            return Ok(());
        }
        print("creating a fabric on this host");
        *baseline = Some(PreInstallSnapshot::capture(self.options)?);
        let entered = requirements.create_fabric(self.options, self.interrupt)?;
        // Another command may have been faster.
        baseline.take_if(|_| !entered.is_new);
        print_local_warnings(&entered.ctx);
        Ok(())
    }

    fn add_host(
        &self,
        destination: &SshDestination,
        mut session: InstallerSession,
        method: Option<InstallMethod>,
    ) -> Result<AddedHost> {
        self.interrupt.fail_if_interrupted()?;
        let name = session.facts.name.clone();
        let (address, version, action) = match method {
            Some(method) => (
                self.install_and_join(&mut session, method)?,
                VERSION.into(),
                HostDeployOutcome::Added,
            ),
            None => {
                let address =
                    self.fabric_monitor()
                        .poll_until_ok(JOIN_TIMEOUT, Duration::ZERO, |ctx| {
                            let found = FabricHosts::read(ctx.records.kv()?)?.0.remove(&name);
                            let gone = || Error::failed("it has just left the fabric");
                            found.map(|(_, vtep)| vtep.address).ok_or_else(gone)
                        })?;
                let version = session.facts.installed.take().map(|it| it.version);
                (
                    address,
                    version.unwrap_or_default(),
                    HostDeployOutcome::Unchanged,
                )
            }
        };
        let save = |it: HostGlobalOptions| {
            ssh_destination::save(&it.state_dir_or_default(), &name, destination)
        };
        if let Err(error) = self.options.with_settings_file_defaults().and_then(save) {
            print(&format!("warning: {error}"));
        }
        Ok(AddedHost {
            host: name,
            destination: destination.to_string(),
            address,
            version,
            action,
        })
    }

    /// Returns the host's address in the fabric.
    fn install_and_join(
        &self,
        session: &mut InstallerSession,
        method: InstallMethod,
    ) -> Result<IpAddr> {
        let monitor = self.fabric_monitor();
        let name = session.facts.name.clone();
        // The previous host's join may still be changing the voters.
        let _ = monitor.wait_until_voters_settle();
        let token = monitor.poll_until_ok(JOIN_TIMEOUT, Duration::ZERO, |ctx| {
            FabricAdminClient::open_for_command(ctx, ADMIN_ACTION_LABEL)?
                .create_token(JOIN_TOKEN_LIFETIME_SECS, Some(1))
        })?;
        let request = InstallerRequest::Install {
            method,
            token: Some(token.to_string()),
            advertise: self.advertise,
            patience: JOIN_TIMEOUT + COMMIT_TIMEOUT_MARGIN,
        };
        let joined = session.send_and_expect_done(&request).and_then(|()| {
            print(&format!("{}: checking that packets pass", session.label));
            monitor.wait_until_joined(&name, JOIN_TIMEOUT)
        });
        let error = match joined {
            Ok(address) => return session.commit().map(|()| address),
            Err(error) => error,
        };
        let undone = format!("`{}` was left as it was", session.label);
        let error = session.undo(error, &undone);
        Err(match self.revoke_token_or_expel_host(&token, &name) {
            Ok(()) => error,
            Err(why) => error.with_hint(format!(
                "the fabric may still list the host ({why}); to remove it: netpipe host del {} --force",
                escape_and_truncate(&name)
            )),
        })
    }

    /// Revokes a token, and removes the host that has used it, unless that host has left.
    fn revoke_token_or_expel_host(&self, token: &JoinToken, name: &str) -> Result<()> {
        let options = self.options;
        let interrupt = &Interrupt::default();
        FabricMonitor { options, interrupt }.poll_until_ok(JOIN_TIMEOUT, Duration::ZERO, |ctx| {
            let admin = FabricAdminClient::open_for_command(ctx, ADMIN_ACTION_LABEL)?;
            if admin
                .list_valid_tokens()?
                .iter()
                .any(|(id, _)| *id == token.id())
            {
                return admin.revoke_token(token.id());
            }
            if unix_now_secs() <= token.expires
                && FabricHosts::read(ctx.records.kv()?)?.0.contains_key(name)
            {
                admin.force_remove_host(ctx, name)?;
            }
            Ok(())
        })
    }

    /// Removes the fabric that this command has created, unless it has another host by now.
    fn roll_back_new_fabric(&self, baseline: &PreInstallSnapshot, error: Error) -> Error {
        self.interrupt.clear_received_signal();
        if !self
            .fabric_monitor()
            .read_known_hosts()
            .is_ok_and(|it| it.hosts.len() <= 1)
        {
            return error
                .with_hint("this host stays in the new fabric; see `netpipe fabric status`");
        }
        print("removing the new fabric from this host");
        error.with_hint(match baseline.restore(|| Ok(())) {
            Ok(()) => "this host was left as it was, in no fabric".into(),
            Err(why) => format!("not all changes on this host were undone: {why}"),
        })
    }

    fn warn_of_faults(&self) {
        print("waiting until the fabric is ready");
        let monitor = self.fabric_monitor();
        if let Ok(ctx) = monitor
            .wait_until_stable(MIN_HEALTHY_DURATION)
            .and_then(|_| monitor.open_context())
        {
            for text in health::HealthReport::collect_problem_messages(&ctx) {
                print(&format!("warning: {text}"));
            }
        }
    }
}
