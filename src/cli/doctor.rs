//! The `netpipe doctor` command, which checks that this host can run netpipe.
//!
//! A finding without `matters` concerns a feature that this host does not use. It is shown only
//! with `--all` or `--json`, and affects neither the verdict nor the exit status.

use std::path::PathBuf;

use clap::Args;

use netpipe_base::{Error, Result};
use netpipe_console::GlobalOptions;
use netpipe_console::output::{ConsolePrinter, StatusColour, split_column_names};
use netpipe_observe::doctor;
use netpipe_observe::finding::{Finding, FindingStatus};
use netpipe_sys::signal::Interrupt;

/// Check that this host can run netpipe, and suggest fixes
///
/// Creates each kind of link in a temporary network namespace. Also checks the privileges, the
/// store, the container engine, the firewall, and the files and units of `netpipe setup`, and
/// adds the problems of all hosts that `netpipe status` shows. The output shows the checks that are relevant to this host, and ends
/// with a summary. The command changes nothing. The exit status is 1 if a check fails; a warning
/// affects only some features.
#[derive(Debug, Args)]
pub struct DoctorCommand {
    /// Show every check, including unused features and the source of each setting; --json shows all, and marks the others with `matters`
    #[arg(long)]
    all: bool,
    /// Look for the files of `setup --root` in this directory
    #[arg(long, value_name = "DIR", default_value = "/", env = "NETPIPE_SETUP_ROOT")]
    root: PathBuf,
}

impl DoctorCommand {
    pub fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        let findings = doctor::run_all_checks(global, &self.root, Interrupt::install_handlers()?)?;
        out.print_json(&findings);

        let rows: Vec<_> = findings
            .iter()
            .filter(|finding| self.all || finding.matters)
            .map(|finding| format_finding_row(finding, out))
            .collect();
        let hidden_count = findings.len() - rows.len();
        out.print_table(&split_column_names("CHECK STATUS DETAIL"), rows);
        out.print_line("");
        if hidden_count > 0 {
            out.print_line(&format!("`netpipe doctor --all` shows {hidden_count} more checks"));
        }

        let failed = list_relevant_check_names_with_status(&findings, FindingStatus::Bad);
        let warnings = list_relevant_check_names_with_status(&findings, FindingStatus::Warn);
        let (colour, verdict) = format_overall_verdict(failed.len(), warnings.len());
        out.print_line(&format!("verdict: {}", out.colourize(colour, &verdict)));

        if failed.is_empty() {
            return Ok(());
        }
        Err(Error::failed(format!("netpipe cannot work here: {}", failed.join(", "))))
    }
}

fn list_relevant_check_names_with_status(findings: &[Finding], status: FindingStatus) -> Vec<&str> {
    findings
        .iter()
        .filter(|finding| finding.status == status && finding.matters)
        .map(|finding| finding.check.as_str())
        .collect()
}

fn format_overall_verdict(failures: usize, warnings: usize) -> (StatusColour, String) {
    match (failures, warnings) {
        (0, 0) => (StatusColour::Good, "no problems found".into()),
        (0, 1) => (StatusColour::Warn, "1 warning needs attention".into()),
        (0, _) => (StatusColour::Warn, format!("{warnings} warnings need attention")),
        (1, _) => (StatusColour::Bad, "1 check has failed".into()),
        _ => (StatusColour::Bad, format!("{failures} checks have failed")),
    }
}

fn format_finding_row(finding: &Finding, out: &ConsolePrinter) -> Vec<String> {
    let status = match finding.status {
        FindingStatus::Ok => out.colourize(StatusColour::Good, "ok"),
        FindingStatus::Warn => out.colourize(StatusColour::Warn, "warn"),
        FindingStatus::Bad => out.colourize(StatusColour::Bad, "bad"),
        FindingStatus::Info => "info".into(),
    };

    let mut detail = finding.detail.clone();
    if let Some(fix) = &finding.fix {
        detail.push_str("\nfix: ");
        detail.push_str(fix);
    }
    vec![finding.check.clone(), status, detail]
}
