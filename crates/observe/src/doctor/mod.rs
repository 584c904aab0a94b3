//! Checks everything on which netpipe depends, and suggests fixes. It tests the kernel instead of
//! guessing, and changes nothing on the host.

mod connections;
mod exits;
mod fabric;
mod firewall;
mod host;
mod kinds;
mod managers;
mod services;
mod settings;
mod setup;
mod store;
mod uplinks;
mod used;

use std::path::Path;

use serde::Serialize;

use netpipe_attach::access::labels::unguarded;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, HostOptions, Purpose};
use netpipe_host::setup::Places;
use netpipe_sys::ovsdb;
use netpipe_sys::signal::Interrupt;
use used::Used;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Ok,
    /// An optional feature will not work.
    Warn,
    Bad,
    Info,
}

/// The result of one check. The field names are stable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    pub check: String,
    pub status: Status,
    pub detail: String,
    pub fix: Option<String>,
    /// Whether it concerns this host as it is used, so that `doctor` shows it without `--all`.
    pub matters: bool,
}

impl Check {
    fn new(check: impl Into<String>, status: Status, detail: impl Into<String>) -> Self {
        Self {
            check: check.into(),
            status,
            detail: detail.into(),
            fix: None,
            matters: matches!(status, Status::Warn | Status::Bad),
        }
    }

    fn ok(check: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(check, Status::Ok, detail)
    }

    fn info(check: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(check, Status::Info, detail)
    }

    fn warn(check: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(check, Status::Warn, detail)
    }

    /// Shows the check even if it has found nothing wrong.
    fn essential(mut self) -> Self {
        self.matters = true;
        self
    }

    /// Hides a warning about a feature that this host does not use.
    fn if_used(mut self, is_used: bool) -> Self {
        self.matters &= is_used || self.status == Status::Bad;
        self
    }

    fn fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }

    /// A check that failed, with the hints of its error as the fix.
    fn of_error(check: impl Into<String>, status: Status, error: &Error) -> Self {
        Self {
            fix: (!error.hints().is_empty()).then(|| error.hints().join("; ")),
            ..Self::new(check, status, error.to_string())
        }
    }
}

/// Runs all checks, in the order in which problems should be fixed. The files of `netpipe setup`
/// are looked up below `root`.
pub fn examine(given: &HostOptions, root: &Path, interrupt: Interrupt) -> Result<Vec<Check>> {
    let (file, places) = (given.file()?, Places::below(root));
    let settings = given.over(&file.options).checked()?;
    let ctx = &settings.context(Purpose::Read, interrupt)?;
    let store = store::examine(ctx);
    let is_store = |one: &Check| one.check == "store" && one.status == Status::Ok;
    let has_store = store.iter().any(is_store);
    let used = has_store.then(|| Used::read(ctx).ok()).flatten();
    let used = used.unwrap_or_default();
    let mut all = host::capabilities();
    all.extend(kinds::examine(&used));
    all.push(kinds::tenants());
    let guards = kinds::guards().into_iter();
    all.extend(guards.map(|check| check.if_used(used.has_tenants)));
    all.extend(host::namespaces());
    all.extend(settings::examine(ctx, given, &file, &places));
    all.extend(store);
    let engine = engine(ctx).essential();
    let answers = engine.status == Status::Ok;
    all.push(engine);
    all.extend(setup::examine(ctx, &settings, &file, &places, answers));
    all.extend(answers.then(|| labels(ctx)).into_iter().flatten());
    all.push(switch(ctx));
    all.extend(host::firewall());
    all.extend(managers::examine(ctx));
    all.extend(firewall::examine(ctx, has_store));
    all.extend(host::settings());
    all.extend(host::neighbours());
    all.extend(uplinks::examine(ctx, has_store));
    all.extend(exits::examine(ctx, has_store));
    all.extend(connections::examine(ctx, has_store));
    all.extend(services::examine(ctx, has_store));
    let reopen = || settings.context(Purpose::Read, ctx.interrupt.clone());
    all.extend(fabric::examine(ctx, has_store, reopen));
    Ok(all)
}

fn engine(ctx: &Context) -> Check {
    let found: Result<String> = ctx
        .engine()
        .and_then(|mut engine| engine.version(&ctx.interrupt));
    match found {
        Ok(version) => Check::ok("engine", version),
        // Only a warning: targets such as netns:NAME and pid:N need no engine.
        Err(error) => Check::of_error("engine", Status::Warn, &error),
    }
}

/// Finds the running containers whose labels do not guard them.
fn labels(ctx: &Context) -> Vec<Check> {
    let found = unguarded(ctx, None).unwrap_or_default().into_iter();
    let check = |detail: String| Check::warn("access labels", detail);
    found.map(check).collect()
}

const NAME: &str = "Open vSwitch";

/// Checks that Open vSwitch's database answers, and lists its datapath types.
fn switch(ctx: &Context) -> Check {
    if !ctx.has_switch() {
        let detail = format!("none at `{}`", ctx.ovs_db());
        return Check::info(NAME, detail);
    }
    match datapaths(ctx) {
        Ok(types) if types.is_empty() => {
            let detail = "its database answers, but ovs-vswitchd has never run with it";
            Check::warn(NAME, detail).fix("start ovs-vswitchd")
        }
        Ok(types) => Check::ok(NAME, format!("datapaths: {}", types.join(", "))),
        Err(error) => Check::of_error(NAME, Status::Warn, &error),
    }
}

fn datapaths(ctx: &Context) -> Result<Vec<String>> {
    Ok(ovsdb::facts(&mut ctx.switch()?, "")?.datapath_types)
}
