//! `netpipe fabric add`: installs netpipe on other machines over SSH, and joins them to this host's
//! fabric, which it creates if necessary.
//!
//! All hosts are checked before any is changed. They then join one at a time, and a host that fails
//! is rolled back. So is a fabric that this command has created, unless an earlier host is in it.

use std::net::{IpAddr, TcpListener};
use std::time::Duration;

use serde::Serialize;

use super::binaries::InstallMethod;
use super::checks::{self, KnownFabricHosts};
use super::monitor::{COMMIT_TIMEOUT_MARGIN, FabricMonitor, MIN_HEALTHY_DURATION};
use super::protocol::InstallerRequest;
use super::release::{AvailableReleases, VERSION};
use super::rollback_snapshot::PreInstallSnapshot;
use super::session::InstallerSession;
use super::ssh_destination::{self, SshDestination};
use super::{HostDeployOutcome, connectivity};
use netpipe_base::{Error, Result, command, unix_now_secs};
use netpipe_context::{Context, HostGlobalOptions, agent};
use netpipe_fabric::{FabricAdminClient, FabricPreflightConfig, JoinToken};
use netpipe_host::setup::systemd;
use netpipe_observe::health;
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::{FabricTransport, escape_and_truncate, join_with_commas};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::wait_notice::print;

/// The lifetime of a join token, in seconds. It must cover installing the binaries.
const JOIN_TOKEN_LIFETIME_SECS: u64 = 600;

const JOIN_TOKEN_USES: u32 = 1;

/// How long to wait for packets to reach a new host, or for the store to respond after its voters
/// have changed.
const JOIN_TIMEOUT: Duration = Duration::from_secs(45);

/// The `stable_for` argument with which `poll_until_ok` returns at the first success.
const AT_FIRST_SUCCESS: Duration = Duration::ZERO;

/// The action that the error names if this host is not a manager.
const ADMIN_ACTION_LABEL: &str = "add a host";

pub struct FabricAddCommand<'a> {
    pub options: &'a HostGlobalOptions,
    pub destinations: &'a [SshDestination],
    pub releases: &'a AvailableReleases,
    /// The address at which the other hosts reach the new host (`--advertise`); `None` uses the
    /// source address of its route to them.
    pub advertise: Option<IpAddr>,
    pub transport: Option<FabricTransport>,
    pub interrupt: &'a Interrupt,
}

/// The changes that `fabric add` made and kept, even if it failed later.
#[derive(Debug, Default, Serialize)]
pub struct FabricAddReport {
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

impl FabricAddReport {
    fn newly_added_hosts(&self) -> impl Iterator<Item = &AddedHost> {
        self.hosts.iter().filter(|host| host.action == HostDeployOutcome::Added)
    }
}

struct CheckedHost {
    session: InstallerSession,
    /// How to install netpipe there; `None` if the host is already in the fabric.
    method: Option<InstallMethod>,
}

impl CheckedHost {
    /// Returns whether the host must join, and is in no fabric. A removed host that still believes
    /// it is a member is not checked: it has passed the connectivity checks before, and still
    /// occupies the fabric's ports.
    fn needs_connectivity_check(&self) -> bool {
        self.method.is_some() && self.session.facts.fabric.is_none()
    }
}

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
        FabricMonitor { options: self.options, interrupt: self.interrupt }
    }

    /// Adds the hosts, after creating a fabric on this host if it is in none. `report` lists what
    /// was kept, even after an error.
    pub fn run(&self, report: &mut FabricAddReport) -> Result<()> {
        let (hosts, fabric_config) = self
            .connect_and_check_hosts()
            .map_err(|error| error.with_hint("no host was changed"))?;

        // The snapshot of this host is taken only if the command creates the fabric, so it also
        // tells whether that has happened.
        let mut snapshot_before_new_fabric = None;
        let result = self
            .ensure_fabric(&fabric_config, &mut snapshot_before_new_fabric)
            .and_then(|()| self.add_hosts(hosts, report));

        match result {
            Ok(()) => {
                report.created = snapshot_before_new_fabric.is_some();
                if report.newly_added_hosts().next().is_some() {
                    self.wait_for_stable_fabric_and_warn_of_faults();
                }
                Ok(())
            }
            // If no host has been added or found in the fabric, undo the new fabric too.
            Err(error) if report.hosts.is_empty() => match snapshot_before_new_fabric {
                Some(baseline) => Err(self.roll_back_new_fabric(&baseline, error)),
                None => Err(error),
            },
            // Some host has been added or was already in the fabric, so keep what was done.
            Err(error) => {
                report.created = snapshot_before_new_fabric.is_some();
                Err(self.add_progress_hints(error, report))
            }
        }
    }

    fn add_progress_hints(&self, mut error: Error, report: &FabricAddReport) -> Error {
        let added = join_with_commas(
            report.newly_added_hosts().map(|host| escape_and_truncate(&host.host)),
        );
        if !added.is_empty() {
            error = error.with_hint(format!("added: {added}"));
        }

        // The hosts are handled in order and each success is reported, so the rest of the list is
        // what remains.
        let remaining = join_with_commas(&self.destinations[report.hosts.len()..]);
        error.with_hint(format!("not added: {remaining}; run the same command again to continue"))
    }

    fn add_hosts(&self, hosts: Vec<CheckedHost>, report: &mut FabricAddReport) -> Result<()> {
        for (destination, host) in self.destinations.iter().zip(hosts) {
            let added = self
                .add_host(destination, host.session, host.method)
                .map_err(cannot_add_error_prefixer(destination))?;
            report.hosts.push(added);
        }
        Ok(())
    }

    /// Checks that this host can add others. Returns the configuration of its fabric, or `None` if it
    /// is in no fabric yet.
    fn check_this_host(&self, ctx: &Context) -> Result<Option<FabricPreflightConfig>> {
        let existing_fabric = match &ctx.membership {
            Some(membership) => {
                // Opening the client fails unless this host may administer the fabric.
                FabricAdminClient::open_for_command(ctx, ADMIN_ACTION_LABEL)?;
                Some(FabricPreflightConfig::from_membership(membership))
            }
            None => None,
        };

        if let Some(current) = existing_fabric.as_ref().map(FabricPreflightConfig::transport)
            && let Some(requested) = self.transport.filter(|&requested| requested != current)
        {
            return Err(Error::conflict(format!("the fabric uses {current}")).with_hint(format!(
                "leave --transport out, or first change it: {}",
                command!("netpipe fabric init --transport", requested)
            )));
        }

        // Creating a fabric starts the agent through systemd. In any other case, the agent must be
        // running already.
        let will_have_agent = existing_fabric.is_none() && systemd::is_init_system();
        if !will_have_agent && agent::running_pid(&ctx.state_dir).is_none() {
            return Err(Error::failed(
                "no agent is running on this host, so no packets would reach a new host",
            )
            .with_hint(
                "run `systemctl start netpipe-agent`; without systemd, keep `netpipe agent` \
                     running",
            ));
        }

        Ok(existing_fabric)
    }

    fn connect_and_check_host(
        &self,
        destination: &SshDestination,
        known_hosts: &KnownFabricHosts,
        earlier_hosts: &[CheckedHost],
    ) -> Result<CheckedHost> {
        let label = destination.to_string();
        let session =
            InstallerSession::open(&label, Some(destination), self.releases, self.interrupt)?;

        let earlier = Vec::from_iter(
            earlier_hosts.iter().map(|host| (&*host.session.label, &host.session.facts)),
        );
        if !known_hosts.validate_host_and_tell_if_it_must_join(&session.facts, &earlier)? {
            return Ok(CheckedHost { session, method: None });
        }

        let method = checks::choose_install_method(&session.facts, session.is_package)?;
        Ok(CheckedHost { session, method: Some(method) })
    }

    /// Connects to all new hosts, and checks them and this host. Changes nothing except the hosts'
    /// temporary directories.
    fn connect_and_check_hosts(&self) -> Result<(Vec<CheckedHost>, FabricPreflightConfig)> {
        let ctx = self.fabric_monitor().open_context()?;
        let existing_fabric = self.check_this_host(&ctx)?;

        let known_hosts = self.fabric_monitor().read_known_hosts()?;
        let mut hosts = Vec::<CheckedHost>::new();
        for destination in self.destinations {
            let host = self
                .connect_and_check_host(destination, &known_hosts, &hosts)
                .map_err(cannot_add_error_prefixer(destination))?;
            hosts.push(host);
        }

        // The listener of a planned fabric must stay open during the connectivity check.
        let (mut fabric_config, _listener) = match existing_fabric {
            Some(fabric_config) => (fabric_config, None),
            None => {
                let (fabric_config, listener) = self.plan_fabric_and_listen(&ctx, &hosts)?;
                (fabric_config, Some(listener))
            }
        };

        let new_hosts = hosts
            .iter_mut()
            .filter(|host| host.needs_connectivity_check())
            .map(|host| &mut host.session);
        connectivity::check_new_hosts_can_reach_fabric(
            &ctx,
            &mut fabric_config,
            new_hosts.collect(),
            self.advertise,
        )?;

        Ok((hosts, fabric_config))
    }

    /// Plans a new fabric, and listens on its port so that `hosts` can test their connection.
    fn plan_fabric_and_listen(
        &self,
        ctx: &Context,
        hosts: &[CheckedHost],
    ) -> Result<(FabricPreflightConfig, TcpListener)> {
        // This host's address in the new fabric is the source address of its route to the first new
        // host. That host is located by `--advertise`, or else by the address of its SSH server.
        let first_ssh_server = hosts.first().and_then(|host| host.session.server);
        let peer = self.advertise.or(first_ssh_server);
        let planned = FabricPreflightConfig::plan_fabric_and_listen(ctx, peer, self.transport);
        print_local_warnings(ctx);
        planned.map_err(|error| error.with_prefix("cannot create a fabric on this host"))
    }

    /// Creates a fabric unless this host is already in one. Before that, stores the host's state in
    /// `baseline`, so that the caller can roll back even if the creation fails.
    fn ensure_fabric(
        &self,
        fabric_config: &FabricPreflightConfig,
        baseline: &mut Option<PreInstallSnapshot>,
    ) -> Result<()> {
        if self.fabric_monitor().open_context()?.membership.is_some() {
            return Ok(());
        }

        print("creating a fabric on this host");
        *baseline = Some(PreInstallSnapshot::capture(self.options)?);
        let created = fabric_config.create_fabric(self.options, self.interrupt)?;
        // If a concurrent command created the fabric first, this command must not roll it back.
        if !created.is_new {
            *baseline = None;
        }
        print_local_warnings(&created.ctx);
        Ok(())
    }

    /// Installs netpipe on one host and joins it, unless `method` is `None` because the host is in
    /// the fabric already. Either way, saves the host's SSH destination.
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
                let address = self.read_fabric_address(&name)?;
                let version = session.facts.installed.take().map(|program| program.version);
                (address, version.unwrap_or_default(), HostDeployOutcome::Unchanged)
            }
        };

        // A failure to save the SSH destination is just a warning, because the host is in the
        // fabric by now.
        let save_destination = |options: HostGlobalOptions| {
            ssh_destination::save(&options.state_dir_or_default(), &name, destination)
        };
        if let Err(error) = self.options.with_settings_file_defaults().and_then(save_destination) {
            print(&format!("warning: {error}"));
        }

        Ok(AddedHost { host: name, destination: destination.to_string(), address, version, action })
    }

    fn read_fabric_address(&self, name: &str) -> Result<IpAddr> {
        self.fabric_monitor().poll_until_ok(JOIN_TIMEOUT, AT_FIRST_SUCCESS, |ctx| {
            let FabricHosts(hosts) = FabricHosts::read(ctx.records.kv()?)?;
            match hosts.get(name) {
                Some((_, tunnel_endpoint)) => Ok(tunnel_endpoint.address),
                None => Err(Error::failed("it has just left the fabric")),
            }
        })
    }

    /// Installs netpipe on the host and joins it to the fabric, rolling back on failure. Returns
    /// the host's address in the fabric.
    fn install_and_join(
        &self,
        session: &mut InstallerSession,
        method: InstallMethod,
    ) -> Result<IpAddr> {
        let monitor = self.fabric_monitor();
        let name = session.facts.name.clone();

        // Wait, because the previous host's join may still be changing the voters.
        let _ = monitor.wait_until_voters_settle();
        let token = monitor.poll_until_ok(JOIN_TIMEOUT, AT_FIRST_SUCCESS, |ctx| {
            FabricAdminClient::open_for_command(ctx, ADMIN_ACTION_LABEL)?
                .create_token(JOIN_TOKEN_LIFETIME_SECS, JOIN_TOKEN_USES)
        })?;

        // The installation stays provisional until packets pass and it is committed below.
        let request = InstallerRequest::Install {
            method,
            token: Some(token.to_string()),
            advertise: self.advertise,
            commit_timeout: JOIN_TIMEOUT + COMMIT_TIMEOUT_MARGIN,
        };
        let joined = session.send_and_expect_done(&request).and_then(|()| {
            print(&format!("{}: checking that packets pass", session.label));
            monitor.wait_until_joined(&name, JOIN_TIMEOUT)
        });

        let error = match joined {
            Ok(address) => return session.commit().map(|()| address),
            Err(error) => error,
        };

        let rollback_hint = format!("`{}` was left as it was", session.label);
        let error = session.undo(error, &rollback_hint);
        Err(match self.revoke_token_or_expel_host(&token, &name) {
            Ok(()) => error,
            Err(cleanup_error) => error.with_hint(format!(
                "the fabric may still list the host ({cleanup_error}); to remove it: {}",
                command!("netpipe host del")
                    .append_operand_with_options(&name, &command!("--force"))
            )),
        })
    }

    /// Undoes a failed join: revokes the token if it is still unused, and otherwise removes the
    /// host `name` from the fabric. The host is not removed if the token has expired, because the
    /// token may then never have been used.
    fn revoke_token_or_expel_host(&self, token: &JoinToken, name: &str) -> Result<()> {
        let options = self.options;
        // Use a new `Interrupt`, so that the cleanup also runs after Ctrl-C.
        let interrupt = &Interrupt::default();
        FabricMonitor { options, interrupt }.poll_until_ok(JOIN_TIMEOUT, AT_FIRST_SUCCESS, |ctx| {
            let admin = FabricAdminClient::open_for_command(ctx, ADMIN_ACTION_LABEL)?;
            let is_unused = admin.list_valid_tokens()?.iter().any(|(id, _)| *id == token.id());
            if is_unused {
                return admin.revoke_token(token.id());
            }

            if unix_now_secs() > token.expires {
                return Ok(());
            }
            let FabricHosts(hosts) = FabricHosts::read(ctx.records.kv()?)?;
            if hosts.contains_key(name) {
                admin.force_remove_host(ctx, name)?;
            }
            Ok(())
        })
    }

    /// Removes the fabric that this command created, unless another host has joined it meanwhile or
    /// its hosts cannot be read. Returns `error` with a hint about the result.
    fn roll_back_new_fabric(&self, baseline: &PreInstallSnapshot, error: Error) -> Error {
        // The failure may be a Ctrl-C, which must not interrupt the rollback too.
        self.interrupt.clear_received_signal();
        let known_hosts = self.fabric_monitor().read_known_hosts();
        let is_alone = known_hosts.is_ok_and(|fabric| fabric.hosts.len() <= 1);
        if !is_alone {
            return error
                .with_hint("this host stays in the new fabric; see `netpipe fabric status`");
        }

        print("removing the new fabric from this host");
        let keep_programs = || Ok(());
        error.with_hint(match baseline.restore(keep_programs) {
            Ok(()) => "this host was left as it was, in no fabric".into(),
            Err(restore_error) => {
                format!("not all changes on this host were undone: {restore_error}")
            }
        })
    }

    fn wait_for_stable_fabric_and_warn_of_faults(&self) {
        print("waiting until the fabric is ready");
        let monitor = self.fabric_monitor();
        if let Ok(ctx) =
            monitor.wait_until_stable(MIN_HEALTHY_DURATION).and_then(|_| monitor.open_context())
        {
            for text in health::HealthReport::collect_problem_messages(&ctx) {
                print(&format!("warning: {text}"));
            }
        }
    }
}
