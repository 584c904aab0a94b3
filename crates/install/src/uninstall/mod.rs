//! `netpipe setup --undo --all`: removes what netpipe has put on this host, except its programs, a
//! custom state directory, and store data that other hosts may need.
//!
//! The networks go while the agent can still answer Docker. The store and the settings file go
//! last, so that a failed or interrupted removal can be repeated. Nothing can be undone, so
//! `Uninstaller::new` and `describe_removals` make their checks before anything is removed.

mod docker;
mod files;
mod network_objects;

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use netpipe_base::{Error, Result, command};
use netpipe_context::records::membership::FabricFileName;
use netpipe_context::settings_file::{self, SettingsFile};
use netpipe_context::{Context, HostGlobalOptions, ResolvedHostOptions, StoreAccessMode, agent};
use netpipe_host::setup::{SetupFileStep, SetupPaths, SetupPlan, systemd};
use netpipe_plugins::docker::mirrored_network;
use netpipe_registry::fabric::FabricHosts;
use netpipe_store::local::takeover::is_embedded_store_taken_over_by_server;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::watch;
use netpipe_tenants::mesh;

/// How long to wait for an agent that systemd does not manage to exit.
const AGENT_EXIT_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Uninstaller {
    /// The command's options, with defaults from the host's settings file.
    options: HostGlobalOptions,
    paths: SetupPaths,
}

impl Uninstaller {
    /// Creates an uninstaller, after checking that netpipe may be removed from this host.
    ///
    /// # Errors
    /// A conflict if this host runs a member of a shared store, whose data other hosts may need.
    pub fn new(command_options: &HostGlobalOptions, paths: SetupPaths) -> Result<Self> {
        let file = SettingsFile::load_from_root(&paths.root)?;
        let options = command_options.with_defaults_from(&file.options);

        // `--root` points at another system's files, but links and the default state directory
        // would still be those of the running host.
        if !paths.is_host && options.custom_state_dir().is_none() {
            let message = "--all removes the links of this host, but --root names another system";
            return Err(Error::usage(message).with_hint("use only one of them"));
        }
        // Either the settings file configures a member, or a member has taken over the host's own
        // store.
        if file.member.is_some()
            || is_embedded_store_taken_over_by_server(&options.state_dir_or_default())
        {
            return Err(Error::conflict(
                "this host runs a member of a shared store, which other hosts may need",
            )
            .with_hint(
                "remove the member from its cluster (netpipe kv member remove), or \
                         return the last member's records to its host (netpipe kv take-back)",
            )
            .with_hint(format!("then delete the table [member] in `{}`", file.path.display())));
        }

        Ok(Self { options, paths })
    }

    fn open_context(&self, access_mode: StoreAccessMode, interrupt: &Interrupt) -> Result<Context> {
        self.options.to_settings_with_fabric()?.build_context(access_mode, interrupt.clone())
    }

    fn plan_setup_undo(&self, interrupt: &Interrupt) -> Result<SetupPlan> {
        SetupPlan::plan_setup_undo_for_uninstall(
            &self.options,
            self.paths.clone(),
            interrupt.clone(),
        )
    }

    /// Describes everything that [`Self::run`] would remove, without changing anything.
    pub fn describe_removals(&self, warn: &dyn Fn(&str)) -> Result<Vec<String>> {
        let interrupt = Interrupt::default();
        let ctx = self.open_context(StoreAccessMode::Report, &interrupt)?;

        let mut removals = Vec::new();
        // The removals are listed roughly in the order in which `run` makes them.
        if ctx.membership.is_some() {
            let FabricHosts(hosts) = mesh::read_fabric_hosts(&ctx)?;
            if hosts.len() > 1 {
                removals.push(
                    "this host from its fabric, whose other hosts keep their networks".into(),
                );
            } else {
                removals.push("the whole fabric, since this is its last host".into());
                let networks = ctx.registry()?.list_decodable_networks()?;
                removals.extend(networks.iter().map(|(name, _)| format!("network {name}")));
            }
        }

        removals.extend(
            docker::list_networks_or_fail_if_daemon_down(&ctx)?.iter().map(ToString::to_string),
        );
        removals
            .extend(network_objects::list_in_removal_order(&ctx)?.iter().map(ToString::to_string));
        if let Some(pid) = agent::running_pid(&ctx.state_dir) {
            removals.push(format!("the running agent, process {pid}"));
        }

        let steps = self.plan_setup_undo(&interrupt)?.steps;
        removals.extend(steps.iter().filter_map(SetupFileStep::describe_removal));
        removals.extend(files::describe_state_dir_removal(&ctx.state_dir));
        for warning in ctx.take_warnings() {
            warn(&warning);
        }
        Ok(removals)
    }

    /// Removes everything, and returns the steps that removed the setup's files.
    pub fn run(&self, interrupt: &Interrupt, warn: &dyn Fn(&str)) -> Result<Vec<SetupFileStep>> {
        let state_dir = self.options.state_dir_or_default();
        // The *journal* is a file that records this host's writes to the store. Its path is noted
        // three times: now, after leaving the fabric, and with the host's own store. The files at
        // those paths are deleted at the end.
        let initial_journal =
            self.open_context(StoreAccessMode::Report, interrupt)?.records.journal_path();
        let mut journals = vec![initial_journal];

        // An interrupted `join` or `leave` can leave fabric files without a membership, and
        // `leave_fabric` cleans those up too.
        let was_in_fabric = FabricFileName::Membership.path(&state_dir).exists();
        if has_fabric_files(&state_dir) {
            self.leave_fabric(interrupt, warn)?;
        }

        // Remove the networks first, because Docker needs the agent for that, and Podman needs its
        // plugin. The lock keeps the agent from creating Docker's networks again.
        let ctx = self.open_context(StoreAccessMode::Claim, interrupt)?;
        let suspend_lock = mirrored_network::lock_to_suspend_mirroring(&ctx)?;
        remove_docker_networks_and_host_objects(&ctx, warn)?;
        journals.push(ctx.records.journal_path());
        drop(ctx);

        // Undo the setup and stop the agent. Keep the settings file until the end, because a second
        // attempt would need it.
        let settings_path = self.paths.root.join(settings_file::SETTINGS_FILE);
        let mut plan = self.plan_setup_undo(interrupt)?;
        plan.steps.retain(|step| step.path != settings_path);
        let uses_systemd = self.paths.is_host && systemd::is_init_system();
        let undo_result = plan.run(uses_systemd);
        let stop_result =
            undo_result.and_then(|_| sigterm_non_systemd_agent(&state_dir, interrupt));
        flush_warnings_and_add_error_hint(&plan.ctx, stop_result, warn)?;
        drop(suspend_lock);

        remove_agent_leftovers(&state_dir);
        let standalone_journal = self.remove_network_leftovers(interrupt, warn)?;
        journals.push(standalone_journal);

        if was_in_fabric {
            // Delete the backups too: the fabric has confirmed the leave, so this host does not
            // hold the last copy of its store.
            files::remove_backups(&state_dir)?;
        }
        files::remove_state_and_journals(&state_dir, &journals, warn)?;
        files::remove_settings_file(&settings_path)?;
        Ok(plan.steps)
    }

    /// Switches to the host's own store, and removes the remaining network objects. That store has
    /// no networks, so the routers and NAT rules of a shared store's networks now count as
    /// leftovers. Returns the path of that store's journal.
    fn remove_network_leftovers(
        &self,
        interrupt: &Interrupt,
        warn: &dyn Fn(&str),
    ) -> Result<PathBuf> {
        let standalone_settings = ResolvedHostOptions {
            remote: None,
            is_embedded: true,
            ..self.options.to_settings_without_fabric()?
        };
        let ctx = standalone_settings.build_context(StoreAccessMode::Claim, interrupt.clone())?;
        let removed = network_objects::remove_all_netpipe_objects(&ctx)
            .and_then(|()| network_objects::remove_orphans(&ctx));
        flush_warnings_and_add_error_hint(&ctx, removed, warn)?;
        Ok(ctx.records.journal_path())
    }

    /// Leaves the fabric as `netpipe fabric leave` does without `--force`, with the default timeout
    /// for draining connections.
    #[cfg(feature = "cluster")]
    fn leave_fabric(&self, interrupt: &Interrupt, warn: &dyn Fn(&str)) -> Result<()> {
        let wait = netpipe_tenants::drain::DrainWaitOptions {
            timeout: netpipe_tenants::drain::DEFAULT_DRAIN_TIMEOUT,
            progress: &netpipe_sys::wait_notice::print,
        };
        let force = false;
        let (_, warnings) = netpipe_fabric::leave(&self.options, force, wait, interrupt)?;
        for warning in &warnings {
            warn(warning);
        }
        Ok(())
    }

    #[cfg(not(feature = "cluster"))]
    #[allow(clippy::unused_self, reason = "it stands in for the method above")]
    fn leave_fabric(&self, _interrupt: &Interrupt, _warn: &dyn Fn(&str)) -> Result<()> {
        Err(Error::usage("this netpipe was built without fabrics, and cannot leave one"))
    }
}

/// Returns whether the host is in a fabric, or has files from an unfinished attempt to join or
/// leave one.
fn has_fabric_files(state_dir: &Path) -> bool {
    let fabric_files = [FabricFileName::Membership, FabricFileName::Leaving, FabricFileName::Key];
    fabric_files.iter().any(|file| file.path(state_dir).exists())
}

/// Passes the warnings in `ctx` on to `warn`, and returns `result` with a hint added to its error.
fn flush_warnings_and_add_error_hint(
    ctx: &Context,
    result: Result<()>,
    warn: &dyn Fn(&str),
) -> Result<()> {
    for warning in ctx.take_warnings() {
        warn(&warning);
    }
    result.map_err(|error| error.with_hint("run the command again to remove the rest"))
}

fn remove_docker_networks_and_host_objects(ctx: &Context, warn: &dyn Fn(&str)) -> Result<()> {
    let removed = docker::remove_netpipe_networks(ctx)
        .and_then(|()| network_objects::remove_all_netpipe_objects(ctx));
    flush_warnings_and_add_error_hint(ctx, removed, warn)?;

    if ctx.records.is_shared() {
        warn(&format!(
            "the shared store still lists this host; on another host, run: {}",
            command!("netpipe host del").operand(&ctx.host)
        ));
    }
    Ok(())
}

/// Stops netpipe's DNS service, and removes the files that the agent keeps for one boot.
fn remove_agent_leftovers(state_dir: &Path) {
    netpipe_host::dns::fallback::stop_dns_and_unblock_fallbacks(state_dir);
    for kind in ["endpoints", "disconnected", "flows", "self-managed"] {
        let _ = std::fs::remove_dir_all(agent::per_boot_state_dir_path(state_dir, kind));
    }
}

/// Stops an agent that is not a systemd service, because it would write its files again.
fn sigterm_non_systemd_agent(state_dir: &Path, interrupt: &Interrupt) -> Result<()> {
    let Some(pid) = agent::running_pid(state_dir) else {
        return Ok(());
    };

    // Check the process name first: an agent in a container recorded a PID that may belong to
    // another program here.
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    if name.starts_with("netpipe")
        && let Ok(pidfd) = watch::open_pidfd(pid)
        && kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM).is_ok()
    {
        // The pidfd becomes readable when the process exits.
        interrupt.wait_readable(&pidfd, AGENT_EXIT_TIMEOUT)?;
    }

    match agent::running_pid(state_dir) {
        None => Ok(()),
        Some(_) => {
            Err(Error::failed("the agent is still running").with_hint("stop it, or its container"))
        }
    }
}
