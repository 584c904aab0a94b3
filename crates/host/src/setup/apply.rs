//! Carries out a `SetupPlan` all or nothing, because a half-finished setup could keep containers
//! from starting. Start at `SetupPlan::run`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use super::files::{list_missing_parent_dirs, remove_if_exists, write_atomically};
use super::plan::SetupPlan;
use super::systemd::{self, UnitStatus};
use super::units::{DNS_UNIT, MEMBER_UNIT, UNIT_TEMPLATES};
use super::{SetupFileStep, cdi_devices, runc_wrapper};
use crate::dns::fallback::{self, FallbackDnsBlockSymlinkDir};
use netpipe_base::{Result, command};
use netpipe_context::agent;
use netpipe_store::local::takeover::is_embedded_store_taken_over_by_server;

struct StateBeforeSetup {
    /// The old contents of each file that changes, in the order of the steps. `None` if the file
    /// was missing or unreadable.
    file_contents: Vec<Option<Vec<u8>>>,
    /// The directories that the setup has to create, children before their parents.
    missing_dirs: Vec<PathBuf>,
    /// The target of the symbolic link to the CDI file.
    spec_link: Option<PathBuf>,
    /// Whether a `kv serve` server had already taken over the embedded store.
    had_member: bool,
    /// Whether the host was already using netpipe's DNS server.
    had_dns: bool,
}

impl SetupPlan {
    /// Runs all steps. With `use_systemd`, also starts or stops the units, and returns their names.
    /// After a failure, restores the files and units as far as possible.
    pub fn run(&self, use_systemd: bool) -> Result<Vec<&'static str>> {
        let state_dir = &self.ctx.state_dir;
        // Note whether the host uses netpipe's DNS server, before the steps can change that.
        let fallbacks = FallbackDnsBlockSymlinkDir::new(state_dir);
        let had_dns = fallbacks.is_active();

        // If the host changes stores, the steps run as part of the move.
        let units = match &self.store_move {
            Some(store_move) => {
                store_move.run(&self.ctx, || self.run_steps(use_systemd, had_dns))?
            }
            None => self.run_steps(use_systemd, had_dns)?,
        };

        if self.is_undo && agent::running_pid(state_dir).is_none() {
            // No agent is left that would stop the DNS server.
            self.stop_dns_server();
        } else if use_systemd && had_dns {
            // The host was using netpipe's DNS and still is, but no server is running after the
            // changes. Start its unit.
            let has_dns_server_stopped =
                fallbacks.is_active() && agent::dns_server_pid(state_dir).is_none();
            if has_dns_server_stopped {
                let _ = systemd::run_systemctl(&["start"], &[DNS_UNIT]);
            }
        }
        Ok(units)
    }

    fn stop_dns_server(&self) {
        if self.paths.is_host {
            fallback::stop_dns_and_unblock_fallbacks(&self.ctx.state_dir);
        }
    }

    /// Stops the DNS server's systemd unit. Call this before systemd is reloaded without the unit's
    /// file: after that, systemd would never close the server's sockets.
    fn stop_dns_unit(&self) {
        if self.paths.is_host {
            let _ = systemd::run_systemctl(&["stop"], &[DNS_UNIT]);
        }
    }

    fn run_steps(&self, use_systemd: bool, had_dns: bool) -> Result<Vec<&'static str>> {
        let units = if use_systemd { self.query_units()? } else { Vec::new() };
        let before = self.read_state_before_changes(had_dns);

        if let Err(error) = self.apply_changes(&units, use_systemd) {
            self.roll_back(&before, &units, use_systemd);
            return Err(error.with_hint("nothing was changed"));
        }

        self.clean_up_after_success(use_systemd);
        Ok(units.iter().map(|unit| unit.name).collect())
    }

    fn steps_that_change_files(&self) -> impl Iterator<Item = &SetupFileStep> {
        self.steps.iter().filter(|step| step.is_change())
    }

    /// Returns whether a unit's settings or its file change.
    fn needs_restart(&self, unit: &str) -> bool {
        self.units_to_restart.contains(&unit)
            || self.steps_that_change_files().any(|step| step.path.ends_with(unit))
    }

    fn read_state_before_changes(&self, had_dns: bool) -> StateBeforeSetup {
        let file_contents =
            self.steps_that_change_files().map(|step| fs::read(&step.path).ok()).collect();
        let mut missing_dirs: Vec<PathBuf> = self
            .steps_that_change_files()
            .flat_map(|step| list_missing_parent_dirs(&step.path))
            .collect();
        // In reverse order, each directory sorts before its parent.
        missing_dirs.sort_by(|a, b| b.cmp(a));

        let state_dir = &self.ctx.state_dir;
        StateBeforeSetup {
            file_contents,
            missing_dirs,
            spec_link: fs::read_link(cdi_devices::spec_symlink_path(state_dir)).ok(),
            had_member: is_embedded_store_taken_over_by_server(state_dir),
            had_dns,
        }
    }

    /// Writes the files. With `use_systemd`, also starts the units, or stops them for an undo.
    fn apply_changes(&self, units: &[UnitStatus], use_systemd: bool) -> Result<()> {
        if !use_systemd {
            return self.write_files();
        }

        if self.is_undo {
            systemd::stop_and_disable_units(units)?;
            self.stop_dns_server();
            self.stop_dns_unit();
            self.write_files()?;
            systemd::daemon_reload()
        } else {
            self.write_files()?;
            systemd::enable_and_start_units(units, |unit| self.needs_restart(unit))
        }
    }

    /// Tidies up once the changes have succeeded. Failures here do not fail the setup.
    fn clean_up_after_success(&self, use_systemd: bool) {
        if use_systemd
            && !self.has_member
            && !is_embedded_store_taken_over_by_server(&self.ctx.state_dir)
        {
            // Disable the unused unit of the `kv serve` server. Otherwise the server would take
            // over the embedded store again at the next boot, with default options.
            if let Err(error) = systemd::disable_if_stopped(MEMBER_UNIT) {
                self.ctx.warn(error.to_string());
            }
        }

        self.remove_emptied_dirs();
        // Podman's network files are not among the steps, so write them now.
        if !self.is_undo && self.has_networks {
            cdi_devices::sync_cdi_and_podman_networks_or_warn(&self.ctx);
        }
    }

    /// Removes the directories that the changes have left empty. Removing one that still has files,
    /// such as keys or settings, fails as intended.
    fn remove_emptied_dirs(&self) {
        let changes_docker_plugin =
            self.steps_that_change_files().any(|step| step.path.ends_with("plugins/netpipe.json"));
        if changes_docker_plugin {
            let _ = fs::remove_dir(self.paths.root.join("etc/docker/plugins"));
        }

        if self.is_undo {
            let _ = fs::remove_dir(self.paths.root.join("etc/netpipe"));
            for drop_in in [self.paths.podman_scopes_drop_in(), self.paths.log_format_drop_in()] {
                let _ = drop_in.parent().map(fs::remove_dir);
            }
        }
    }

    /// Restores the services and files after a failure. Warns about what cannot be restored.
    fn roll_back(&self, before: &StateBeforeSetup, units: &[UnitStatus], use_systemd: bool) {
        // The order matters: stop what this setup has started, put the files back, and then return
        // the units to their old states.
        systemd::undo_start_and_enable(units);
        if !before.had_dns {
            self.stop_dns_server();
            if use_systemd {
                self.stop_dns_unit();
            }
        }
        // The `kv serve` server that this setup started has already imported the embedded store.
        if !before.had_member && is_embedded_store_taken_over_by_server(&self.ctx.state_dir) {
            self.reclaim_embedded_store();
        }

        self.restore_files(before);

        if use_systemd {
            let result = systemd::restore_unit_states(units, |unit| self.needs_restart(unit));
            if let Err(error) = result {
                self.ctx.warn(format!("cannot restore the services: {error}"));
            }
        }
    }

    fn restore_files(&self, before: &StateBeforeSetup) {
        for (step, old_contents) in self.steps_that_change_files().zip(&before.file_contents) {
            if fs::read(&step.path).ok() == *old_contents {
                continue;
            }
            let result = match old_contents {
                Some(bytes) => write_atomically(&step.path, bytes),
                None => remove_if_exists(&step.path),
            };
            if let Err(error) = result {
                let path = step.path.display();
                self.ctx.warn(format!("cannot restore `{path}`: {error}"));
            }
        }

        // Bring the link to the CDI file and its backup in line with the restored file, unless the
        // link belonged to the setup of another root.
        let old_spec_link = before.spec_link.as_ref();
        if old_spec_link.is_none_or(|path| *path == self.paths.cdi_spec_file()) {
            let _ = cdi_devices::update_spec_symlink_and_copy(&self.ctx, &self.paths);
        }
        // Remove the directories that the setup created, except those that are no longer empty.
        for path in &before.missing_dirs {
            let _ = fs::remove_dir(path);
        }
    }

    /// Reclaims the host's embedded store from a `kv serve` server that has just taken it over.
    /// Runs `kv take-back` as a subprocess, because only the server's program can read its files.
    fn reclaim_embedded_store(&self) {
        let mut command = Command::new(runc_wrapper::current_exe_path().unwrap_or_default());
        command.args(["kv", "take-back", "--state-dir"]).arg(&self.ctx.state_dir);
        if !command.output().is_ok_and(|output| output.status.success()) {
            let text = "the member has taken this host's store over: netpipe kv take-back";
            self.ctx.warn(text.into());
        }
    }

    /// Queries the current state of the units that this host runs, except the DNS server's. Warns
    /// about masked units and leaves them out.
    fn query_units(&self) -> Result<Vec<UnitStatus>> {
        let mut units = UNIT_TEMPLATES
            .into_iter()
            .map(|(name, _)| name)
            .filter(|name| *name != DNS_UNIT && (self.has_member || *name != MEMBER_UNIT))
            .map(UnitStatus::query)
            .collect::<Result<Vec<_>>>()?;
        for unit in units.extract_if(.., |unit| unit.is_masked()) {
            let name = unit.name;
            self.ctx.warn(format!("{name} is masked: {}", command!("systemctl unmask", name)));
        }
        Ok(units)
    }

    fn write_files(&self) -> Result<()> {
        // Hold the CDI file's lock. During an undo, the agent could otherwise restore the deleted
        // file before the symbolic link to it is removed.
        let is_set_up = cdi_devices::spec_path_under_saved_setup_root(&self.ctx).is_some();
        let _lock = if is_set_up { Some(cdi_devices::lock_spec_file(&self.ctx)?) } else { None };

        for step in &self.steps {
            step.apply()?;
        }
        cdi_devices::update_spec_symlink_and_copy(&self.ctx, &self.paths)
    }
}
