//! What `setup` and `setup --undo` change, and how they do all of it or nothing.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::files::{missing_above, read, remove, replace};
use super::podman::Podman;
use super::store_move::{StoreMove, open_former_store};
use super::systemd::{self, Unit};
use super::units::{self, AGENT, BOOT, DNS, MEMBER, UNITS};
use super::{
    Change, Places, Runtime, Step, daemon, devices, exposure, runtime, settings, sidecar, stand_in,
};
use crate::dns::fallback::{self, Fallbacks};
use netpipe_base::{Error, Kind, Result};
use netpipe_containers::endpoint;
use netpipe_context::settings_file::{self, MemberSettings, SettingsFile};
use netpipe_context::{Context, HostOptions, Purpose, Settings, agent};
use netpipe_registry::host;
use netpipe_spec::{NetworkName, shown};
use netpipe_store::local::taken::was_taken;
use netpipe_sys::signal::Interrupt;

pub struct Plan {
    /// The host with the settings that it will have.
    pub ctx: Context,
    pub steps: Vec<Step>,
    pub places: Places,
    is_undo: bool,
    pub has_member: bool,
    /// Whether there are networks, for which Podman may need files.
    pub has_networks: bool,
    /// The units that must start again because their settings change.
    outdated: Vec<&'static str>,
    store_move: Option<StoreMove>,
}

impl Plan {
    /// Sets a host up. The `given` options, and `member`, replace those in its settings.
    pub fn new(
        given: &HostOptions,
        member: Option<&MemberSettings>,
        adds_runtime: bool,
        places: Places,
        interrupt: Interrupt,
    ) -> Result<Self> {
        let file = SettingsFile::below(&places.root)?;
        let chosen = endpoint::chosen().map(|socket| format!("unix://{}", socket.display()));
        let mut options = given.over(&file.options).absolute()?;
        options.engine = (given.engine.clone().or(chosen)).or(file.options.engine.clone());
        options.remote.refuse_password()?;
        let dropped = dropped(given, &options, &file.options)?;
        let (ctx, former) = open_stores(&mut options, &file, &places, interrupt)?;
        if !dropped.is_empty() {
            ctx.warn(format!(
                "settings of the former store are dropped: {}",
                dropped.join(", ")
            ));
        }
        let has_member = member.is_some() || file.member.is_some();
        let is_known = has_member || options.remote.is_same(&file.options.remote);
        let mut networks = networks(&ctx, &places, is_known)?;
        let store_move = former.map(|former| StoreMove::prepare(&ctx, former, &file, member));
        let store_move = store_move.transpose()?.flatten();
        if let Some(store_move) = &store_move {
            store_move.update_networks(&mut networks);
        }
        let has_networks = !networks.is_empty() && !ctx.records.is_offline();

        // Below another root, the state directory leads to the settings.
        let state_dir = options.state_dir.iter().filter(|_| !places.is_host);
        let words = state_dir.flat_map(|it| ["--state-dir".into(), it.display().to_string()]);
        let words: Vec<String> = words.collect();
        let program = runtime::program()?;
        let text = settings::text(&file, &options, member)?;
        let written = SettingsFile::parse(file.path.clone(), text.clone())?;
        let mut steps = vec![
            match file.text.as_ref() == Some(&text) {
                true => Step::of(file.path.clone(), Change::Unchanged),
                false => Step::write(file.path.clone(), text)?,
            },
            Step::write(places.devices(), devices::cdi(&program, &words, networks))?,
            Step::write(places.hook(), devices::podman(&program, &words))?,
        ];
        steps.extend(units::steps(&places, &program, &words)?);
        steps.extend(sidecar::plan_install(
            &ctx,
            &options,
            &places,
            program.as_ref(),
        )?);
        steps.extend(stand_in::removing(&places));
        let daemon = places.daemon();
        if adds_runtime
            || read(&daemon).is_ok_and(|it| it.as_deref().is_some_and(daemon::has_runtime))
        {
            let with = Runtime::new(&program, &words).added_to(read(&daemon)?);
            let with = with.map_err(|error| in_file(error, &daemon))?;
            steps.push(Step::write(daemon, with)?);
        }
        for exposed in exposure::of_host(&written, &places, &program) {
            ctx.warn(format!("{}: {}", exposed.what, exposed.fix));
        }
        let mut outdated = Vec::new();
        if options.entries() != file.options.entries() {
            outdated.extend([BOOT, AGENT]);
        }
        if written.member != file.member || options.state_dir != file.options.state_dir {
            outdated.push(MEMBER);
        }
        Ok(Self {
            ctx,
            steps,
            places,
            is_undo: false,
            has_member,
            has_networks,
            outdated,
            store_move,
        })
    }

    /// Undoes the setup. Packaged files stay, and so do settings: commands still need them.
    pub fn undo(given: &HostOptions, places: Places, interrupt: Interrupt) -> Result<Self> {
        // A mistake in the settings must not keep a package from being removed.
        let file = SettingsFile::below(&places.root);
        let known = file.as_ref().map(|file| given.over(&file.options));
        let options = known.as_ref().unwrap_or(given);
        let settings = Settings {
            state_dir: options.directory(),
            engine: options.engine.clone(),
            host_name: Some(netpipe_sys::boot::host()?),
            ..Settings::default()
        };
        let ctx = settings.context(Purpose::Claim, interrupt)?;
        let path = places.root.join(settings_file::PATH);
        let is_blank = |text: Option<String>| text.is_none_or(|text| settings::is_blank(&text));
        let mut steps = vec![
            match read(&path).is_ok_and(is_blank) {
                true => Step::remove(path),
                false => Step::of(path, Change::Kept),
            },
            Step::remove(places.devices()),
            Step::remove(places.hook()),
        ];
        let podman = Podman::below(&places.root);
        // Podman cannot stop a container without its network and that network's plugin.
        let is_idle = |link: &PathBuf| link.is_symlink() && podman.driven().is_empty();
        steps.extend(podman.plugin().filter(is_idle).map(Step::remove));
        steps.extend(units::undoing(&places)?);
        steps.extend(sidecar::plan_removal(&places));
        steps.extend(stand_in::writing(&ctx, &places)?);
        let daemon = places.daemon();
        if let Some(text) = read(&daemon)? {
            let without = daemon::without_runtime(&text).map_err(|it| in_file(it, &daemon))?;
            steps.push(match without == text {
                true => Step::of(daemon, Change::Unchanged),
                false => Step::write(daemon, without)?,
            });
        }
        Ok(Self {
            ctx,
            steps,
            places,
            is_undo: true,
            has_member: true,
            has_networks: false,
            outdated: Vec::new(),
            store_move: None,
        })
    }

    /// Undoes the setup, and also removes the settings and Podman's networks, which no container uses any more.
    pub fn undo_all(given: &HostOptions, places: Places, interrupt: Interrupt) -> Result<Self> {
        let mut plan = Self::undo(given, places, interrupt)?;
        let (places, podman) = (&plan.places, Podman::below(&plan.places.root));
        let mut paths = vec![places.root.join(settings_file::PATH)];
        paths.extend(podman.driven().into_keys());
        paths.extend(podman.plugin().filter(|link| link.is_symlink()));
        plan.steps.retain(|step| !paths.contains(&step.path));
        plan.steps.extend(paths.into_iter().map(Step::remove));
        plan.steps
            .extend(stand_in::removing_unused(&plan.ctx, places));
        Ok(plan)
    }

    /// The number of records that the host takes to a new store, if it moves.
    pub fn count_moving_records(&self) -> Option<usize> {
        self.store_move.as_ref().map(StoreMove::count_records)
    }

    /// Runs all steps, and with `starts` has systemd start or stop the units, which it returns. A
    /// failure rolls all of it back.
    pub fn run(&self, starts: bool) -> Result<Vec<&'static str>> {
        let (state_dir, is_host) = (&self.ctx.state_dir, self.places.is_host);
        let fallbacks = Fallbacks::of(state_dir);
        let had_dns = fallbacks.is_in_charge();
        if is_host && !self.is_undo && agent::has_builtin_dns(state_dir) {
            fallbacks.hold_for_upgrade();
        }
        let units = match &self.store_move {
            Some(store_move) => store_move.run(&self.ctx, || self.run_steps(starts, had_dns))?,
            None => self.run_steps(starts, had_dns)?,
        };
        if self.is_undo && agent::process(state_dir).is_none() {
            self.retire_dns(false);
        } else if starts
            && had_dns
            && fallbacks.is_in_charge()
            && agent::dns_process(state_dir).is_none()
        {
            let _ = systemd::systemctl(&["start"], &[DNS]);
        }
        Ok(units)
    }

    /// This comes before a reload without the unit's file, after which systemd would never close the server's sockets.
    fn retire_dns(&self, stops_unit: bool) {
        if self.places.is_host {
            fallback::retire_server(&self.ctx.state_dir);
            let _ = stops_unit.then(|| systemd::systemctl(&["stop"], &[DNS]));
        }
    }

    fn run_steps(&self, starts: bool, had_dns: bool) -> Result<Vec<&'static str>> {
        let units = if starts { self.units()? } else { Vec::new() };
        let changing = || self.steps.iter().filter(|step| step.changes());
        let before: Vec<_> = changing().map(|step| fs::read(&step.path).ok()).collect();
        let mut missing: Vec<PathBuf> = changing().flat_map(|it| missing_above(&it.path)).collect();
        missing.sort_by(|one, other| other.cmp(one));
        let noted = fs::read_link(devices::note_file(&self.ctx.state_dir)).ok();
        let had_member = was_taken(&self.ctx.state_dir);
        let changed = |unit: &str| {
            self.outdated.contains(&unit) || changing().any(|step| step.path.ends_with(unit))
        };
        let done = match (starts, self.is_undo) {
            (false, _) => self.write(),
            (true, false) => self.write().and_then(|()| systemd::start(&units, changed)),
            (true, true) => systemd::stop(&units)
                .map(|()| self.retire_dns(true))
                .and_then(|()| self.write())
                .and_then(|()| systemd::reload()),
        };
        let Err(error) = done else {
            if starts && !self.has_member && !was_taken(&self.ctx.state_dir) {
                // It would take the store over again at the next boot, with default options.
                systemd::retire(MEMBER).unwrap_or_else(|why| self.ctx.warn(why.to_string()));
            }
            if changing().any(|step| step.path.ends_with("plugins/netpipe.json")) {
                let _ = fs::remove_dir(self.places.root.join("etc/docker/plugins"));
            }
            if self.is_undo {
                // It stays if it has keys or settings.
                let _ = fs::remove_dir(self.places.root.join("etc/netpipe"));
                let _ = self.places.podman_scopes().parent().map(fs::remove_dir);
                let _ = self.places.log_format().parent().map(fs::remove_dir);
            } else if self.has_networks {
                devices::refresh(&self.ctx);
            }
            return Ok(units.iter().map(|unit| unit.name).collect());
        };
        systemd::retract(&units);
        if !had_dns {
            self.retire_dns(starts);
        }
        if !had_member && was_taken(&self.ctx.state_dir) {
            self.take_back();
        }
        for (step, before) in changing().zip(&before) {
            let back = match before {
                _ if fs::read(&step.path).ok() == *before => Ok(()),
                Some(bytes) => replace(&step.path, bytes),
                None => remove(&step.path),
            };
            if let Err(why) = back {
                let path = step.path.display();
                self.ctx.warn(format!("`{path}` is not as it was: {why}"));
            }
        }
        if noted.is_none_or(|path| path == self.places.devices()) {
            let _ = devices::note(&self.ctx, &self.places);
        }
        // Directories that are not empty by now stay.
        missing.iter().for_each(|path| drop(fs::remove_dir(path)));
        if starts && let Err(why) = systemd::restore(&units, changed) {
            self.ctx
                .warn(format!("the services are not as they were: {why}"));
        }
        Err(error.hint("nothing was changed"))
    }

    /// Gives the host its store back from a member that has just taken it over. Only the program of
    /// members can read their files.
    fn take_back(&self) {
        let mut command = Command::new(runtime::program().unwrap_or_default());
        command
            .args(["kv", "take-back", "--state-dir"])
            .arg(&self.ctx.state_dir);
        if !command.output().is_ok_and(|ended| ended.status.success()) {
            let text = "the member has taken this host's store over: netpipe kv take-back";
            self.ctx.warn(text.into());
        }
    }

    /// The units that this host runs, as they are now.
    fn units(&self) -> Result<Vec<Unit>> {
        let names = UNITS.into_iter().map(|(name, _)| name);
        let names = names.filter(|name| *name != DNS && (self.has_member || *name != MEMBER));
        let mut units = names.map(Unit::ask).collect::<Result<Vec<_>>>()?;
        for unit in units.extract_if(.., |unit| unit.is_masked()) {
            let name = unit.name;
            self.ctx
                .warn(format!("{name} is masked: systemctl unmask {name}"));
        }
        Ok(units)
    }

    fn write(&self) -> Result<()> {
        // The agent would restore the file of devices before its note is gone.
        let lock = devices::path(&self.ctx).map(|_| devices::lock(&self.ctx));
        let _lock = lock.transpose()?;
        self.steps.iter().try_for_each(Step::run)?;
        devices::note(&self.ctx, &self.places)
    }
}

/// The networks that get devices. A store that the host has not used yet must answer, which finds a
/// mistyped address; otherwise the agent brings the devices up to date when it does.
fn networks(ctx: &Context, places: &Places, is_known: bool) -> Result<Vec<NetworkName>> {
    match ctx.registry().and_then(|registry| registry.networks()) {
        Ok(all) => Ok(all.into_iter().map(|(name, _)| name).collect()),
        Err(error) if is_known && error.kind() == Kind::Unreachable => {
            Ok(devices::networks_in(&places.devices()))
        }
        Err(error) => Err(error),
    }
}

/// The settings that go with a former store. The same store may only have a new address, and without
/// its prefix it would be another registry.
fn dropped(given: &HostOptions, new: &HostOptions, old: &HostOptions) -> Result<Vec<&'static str>> {
    let pairs = new.entries().into_iter().zip(old.entries());
    let gone = pairs.filter(|((_, new), (_, old))| new.is_none() && old.is_some());
    let gone = gone
        .map(|((key, _), _)| key)
        .filter(|key| key.starts_with("kv-"));
    let gone: Vec<_> = gone.filter(|_| !new.remote.is_same(&old.remote)).collect();
    let is_told = given.remote.kv_prefix.is_some() || given.remote.is_embedded();
    match &old.remote.kv_prefix {
        Some(prefix) if gone.contains(&"kv-prefix") && !is_told => Err(Error::usage(format!(
            "the former store has the prefix `{}`, and the new one is given none",
            shown(prefix)
        ))
        .hint("pass --kv-prefix too; '' is for none")),
        _ => Ok(gone),
    }
}

/// The host with its new store, and with the former one if that differs. Adds the host's name to the options.
fn open_stores(
    options: &mut HostOptions,
    file: &SettingsFile,
    places: &Places,
    interrupt: Interrupt,
) -> Result<(Context, Option<Context>)> {
    let mut ctx = options
        .checked()?
        .context(Purpose::Report, interrupt.clone())?;
    ctx.require_kernel()?;
    // An image is for many hosts, so it gets neither this one's name nor its records.
    if !places.is_host && options.state_dir.is_none() {
        return Ok((ctx, None));
    }

    // Records and links keep the host's name, whatever the kernel calls it later.
    let former = open_former_store(&ctx, options, file);
    if let Some(former) = former.as_ref().filter(|_| options.host_name.is_none())
        && former
            .records
            .kv()
            .and_then(host::names)
            .is_ok_and(|names| names.contains(&former.host))
    {
        options.host_name = Some(former.host.clone());
        ctx = options.checked()?.context(Purpose::Report, interrupt)?;
    }
    if !ctx.records.config().saves_host_name {
        options.host_name = Some(ctx.host.clone());
    }
    Ok((ctx, former))
}

fn in_file(error: Error, path: &Path) -> Error {
    error.hint(format!("mend `{}` first", path.display()))
}

/// Completes the setup of a running agent's host: the file of settings where an earlier release has set
/// it up, and the note of the devices where that file names a new state directory.
pub fn adopt(ctx: &Context, given: &HostOptions) -> Result<()> {
    let file = given.file()?;
    let places = Places::below(&settings_file::root(given.own_directory()));
    let is_noted = devices::note_file(&ctx.state_dir).is_symlink();
    if file.text.is_some() && !is_noted && places.devices().exists() {
        let _lock = devices::lock(ctx)?;
        return devices::note(ctx, &places);
    }
    // Without options there is nothing to save, and an editor may just be replacing the file.
    if file.text.is_some() || file.places.keys().all(|key| key == "state-dir") {
        return Ok(());
    }
    let _lock = devices::lock(ctx)?;
    match file.path.exists() {
        true => Ok(()),
        false => replace(&file.path, settings::text(&file, &file.options, None)?),
    }
}
