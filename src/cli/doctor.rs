//! `netpipe doctor`

use std::path::PathBuf;

use clap::Args;

use super::Global;
use super::output::{Output, Tone};
use crate::error::{Error, Result};
use crate::observe::doctor::{self, Check, Status};
use crate::sys::signal::Interrupt;

/// Check that this host can run netpipe, and suggest fixes
///
/// Creates each kind of link in a temporary network namespace, and checks privileges, store,
/// container engine, firewall, and the files and services of `netpipe setup`. Shows where each setting
/// comes from. Changes nothing. The exit status is 1 if a check is bad; a warning affects only some uses.
#[derive(Debug, Args)]
pub struct Doctor {
    /// Look below this directory for what `setup --root` wrote
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/",
        env = "NETPIPE_SETUP_ROOT"
    )]
    root: PathBuf,
}

impl Doctor {
    pub fn run(self, global: &Global, out: &Output) -> Result<()> {
        let all = doctor::examine(global, &self.root, Interrupt::install()?)?;
        let row = |check: &&Check| cells(check, out);
        out.list("CHECK STATUS DETAIL", all.iter(), row);
        let bad: Vec<_> = all
            .iter()
            .filter(|check| check.status == Status::Bad)
            .map(|check| check.check.as_str())
            .collect();
        if bad.is_empty() {
            return Ok(());
        }
        Err(Error::failed(format!(
            "netpipe cannot work here: {}",
            bad.join(", ")
        )))
    }
}

fn cells(check: &Check, out: &Output) -> Vec<String> {
    let status = match check.status {
        Status::Ok => out.toned(Tone::Good, "ok"),
        Status::Warn => out.toned(Tone::Warn, "warn"),
        Status::Bad => out.toned(Tone::Bad, "bad"),
        Status::Info => "info".into(),
    };
    let mut detail = check.detail.clone();
    if let Some(fix) = &check.fix {
        detail.push_str("\nfix: ");
        detail.push_str(fix);
    }
    vec![check.check.clone(), status, detail]
}
