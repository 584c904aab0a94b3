//! Checks everything on which netpipe depends, and suggests fixes. It tests the kernel instead of
//! guessing, and changes nothing on the host.

mod connections;
mod exits;
mod fabric;
mod firewall;
mod health;
mod host;
mod kinds;
mod managers;
mod others;
mod ports;
mod projects;
mod services;
mod settings;
mod setup;
mod store;
mod this_host;
mod tunnels;
mod uplinks;
mod used;

pub use health::Health;
pub use others::answer;
pub use this_host::Records;

use std::path::Path;

use serde::{Deserialize, Serialize};

use netpipe_base::{Error, Result};
use netpipe_context::{HostOptions, Purpose};
use netpipe_host::setup::Places;
use netpipe_spec::shown;
use netpipe_sys::signal::Interrupt;
use used::Used;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Ok,
    /// An optional feature will not work.
    Warn,
    Bad,
    Info,
}

/// The result of one check. The field names are stable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    pub check: String,
    pub status: Status,
    pub detail: String,
    pub fix: Option<String>,
    /// Whether it concerns this host as it is used, so that `doctor` shows it without `--all`.
    pub matters: bool,
    /// The host that it is about, unless all hosts share it.
    pub host: Option<String>,
    /// Whether a warning is only about a risk, so that `status` does not fail for it.
    #[serde(rename = "risk")]
    pub is_risk: bool,
}

impl Check {
    fn new(check: impl Into<String>, status: Status, detail: impl Into<String>) -> Self {
        Self {
            check: check.into(),
            status,
            detail: detail.into(),
            fix: None,
            matters: matches!(status, Status::Warn | Status::Bad),
            host: None,
            is_risk: false,
        }
    }

    /// Whether it is a problem or a risk.
    pub fn is_wrong(&self) -> bool {
        self.matters && matches!(self.status, Status::Warn | Status::Bad)
    }

    pub fn is_problem(&self) -> bool {
        self.is_wrong() && !self.is_risk
    }

    pub fn remedy(&self) -> &str {
        self.fix.as_deref().unwrap_or("netpipe doctor")
    }

    /// The detail, for a reader on the host `own`.
    pub fn seen_from(&self, own: &str) -> String {
        match self.host.as_deref().filter(|host| *host != own) {
            Some(host) => format!("host `{}`: {}", shown(host), self.detail),
            None => self.detail.clone(),
        }
    }

    fn of_host(mut self, host: &str) -> Self {
        self.host = Some(host.to_owned());
        self
    }

    fn risk(self) -> Self {
        self.risk_if(true)
    }

    fn risk_if(mut self, is_risk: bool) -> Self {
        self.is_risk = is_risk && self.status == Status::Warn;
        self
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
    let store = store::contents(ctx).essential();
    let used = (store.status == Status::Ok).then(|| Used::read(ctx).ok());
    let used = used.flatten().unwrap_or_default();
    let mut all = host::capabilities();
    all.extend(kinds::examine(&used));
    all.push(kinds::tenants());
    let guards = kinds::guards().into_iter();
    all.extend(guards.map(|check| check.if_used(used.has_tenants)));
    all.extend(host::namespaces());
    all.extend(settings::examine(ctx, given, &file, &places));
    all.extend(host::firewall());
    // These say what the host could do. Whatever of it is broken in use is a part of its health.
    let mut all = Vec::from_iter(all.into_iter().map(Check::risk));
    let mut reporting = settings.context(Purpose::Report, ctx.interrupt.clone())?;
    let mut health = Health::settled(given, &mut reporting, &places)?.all();
    health.retain(|it| it.check != store.check || it.status != store.status);
    all.push(store);
    // The risks of another host are for `doctor` there, but any host may need the backup.
    let is_far =
        |it: &Check| it.host.as_ref().is_some_and(|host| *host != ctx.host) && it.check != "backup";
    all.extend(health.into_iter().map(|it| Check {
        matters: it.matters && !(it.is_risk && is_far(&it)),
        detail: it.seen_from(&ctx.host),
        ..it
    }));
    Ok(all)
}
