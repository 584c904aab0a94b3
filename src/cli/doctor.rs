//! `netpipe doctor`

use std::path::PathBuf;

use clap::Args;

use netpipe_base::{Error, Result};
use netpipe_console::Global;
use netpipe_console::output::{Output, Tone, columns};
use netpipe_observe::doctor;
use netpipe_observe::finding::{Finding, Status};
use netpipe_sys::signal::Interrupt;

/// Check that this host can run netpipe, and suggest fixes
///
/// Creates each kind of link in a temporary network namespace. Also checks the privileges, the
/// store, the container engine, the firewall, and the files and units of `netpipe setup`, and
/// adds the problems of all hosts that `netpipe status` shows. The output shows the checks that are relevant to this host, and ends
/// with a summary. The command changes nothing. The exit status is 1 if a check fails; a warning
/// affects only some features.
#[derive(Debug, Args)]
pub struct Doctor {
    /// Show every check, including unused features and the source of each setting; --json shows all, and marks the others with `matters`
    #[arg(long)]
    all: bool,
    /// Look for the files of `setup --root` in this directory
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
        out.json(&all);
        let shown = all.iter().filter(|check| self.all || check.matters);
        let rows: Vec<_> = shown.map(|check| cells(check, out)).collect();
        let hidden = all.len() - rows.len();
        out.table(&columns("CHECK STATUS DETAIL"), rows);
        out.line("");
        if hidden > 0 {
            out.line(&format!(
                "`netpipe doctor --all` shows {hidden} more checks"
            ));
        }
        let [bad, warnings] = [Status::Bad, Status::Warn].map(|status| {
            let found = all.iter().filter(|it| it.status == status && it.matters);
            Vec::from_iter(found.map(|check| check.check.as_str()))
        });
        let (tone, verdict) = verdict(bad.len(), warnings.len());
        out.line(&format!("verdict: {}", out.toned(tone, &verdict)));
        if bad.is_empty() {
            return Ok(());
        }
        Err(Error::failed(format!(
            "netpipe cannot work here: {}",
            bad.join(", ")
        )))
    }
}

fn verdict(bad: usize, warnings: usize) -> (Tone, String) {
    match (bad, warnings) {
        (0, 0) => (Tone::Good, "no problems found".into()),
        (0, 1) => (Tone::Warn, "1 warning needs attention".into()),
        (0, _) => (Tone::Warn, format!("{warnings} warnings need attention")),
        (1, _) => (Tone::Bad, "1 check has failed".into()),
        _ => (Tone::Bad, format!("{bad} checks have failed")),
    }
}

fn cells(check: &Finding, out: &Output) -> Vec<String> {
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
