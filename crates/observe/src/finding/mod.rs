//! A finding: the result of one health check, in the form that commands, the metrics and other
//! hosts use. A problem makes `netpipe status` fail. A warning, also called a risk, does not. The
//! fields of a `Finding` are a stable format, and encode its severity as follows:
//!
//! | Severity      | `code` | `status`     | `is_risk` |
//! |---------------|--------|--------------|-----------|
//! | nothing wrong | `None` | `Ok`, `Info` |           |
//! | warning       | `Some` | `Warn`       | `true`    |
//! | problem       | `Some` | `Warn`       | `false`   |
//! | fatal problem | `Some` | `Bad`        | `false`   |
//!
//! A finding whose `matters` is false counts as neither a problem nor a warning.

mod codes;

pub use codes::FindingCode;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;

use codes::{FINDING_CODE_DEFINITIONS, FindingCodeDefinition, Severity};
use netpipe_base::{Error, Result};
use netpipe_spec::escape_and_truncate;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FindingStatus {
    Ok,
    Warn,
    Bad,
    Info,
}

/// The result of one check. The field names are stable: `doctor --json` prints them, and hosts send
/// them to each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    /// The kind of problem, or `None` if the check found nothing wrong.
    pub code: Option<FindingCode>,
    /// The name of the affected container, service or other object. Empty if the whole host is
    /// affected.
    pub subject: String,
    /// The affected host, or `None` if the finding applies to all hosts.
    pub host: Option<String>,
    pub check: String,
    /// The finding's status. Together with `is_risk`, it gives the severity.
    pub status: FindingStatus,
    /// Whether the finding is only a warning, which does not count as a problem.
    #[serde(rename = "risk")]
    pub is_risk: bool,
    #[serde(alias = "what")]
    pub detail: String,
    #[serde(alias = "hint")]
    pub fix: Option<String>,
    /// Whether the finding is relevant to how this host is used. If not, `doctor` shows it only
    /// with `--all`.
    pub matters: bool,
    /// Whether the problem is already known to be persistent, so that it is reported without
    /// repeating the check.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_lasted: bool,
}

/// The code, host and subject, which identify a finding across checks.
pub type FindingId = (Option<FindingCode>, Option<String>, String);

/// Supplies defaults for the fields that are missing in the brief findings that hosts send about
/// their tunnels.
impl Default for Finding {
    fn default() -> Self {
        FindingCode::Other.finding("", "")
    }
}

impl FindingCode {
    pub fn definition(self) -> &'static FindingCodeDefinition {
        // The table lists the codes in the order of the enum's variants.
        let (_, definition) = &FINDING_CODE_DEFINITIONS[self as usize];
        definition
    }

    pub(crate) fn finding(
        self,
        subject: impl std::fmt::Display,
        text: impl Into<String>,
    ) -> Finding {
        let definition = self.definition();
        let subject = subject.to_string();
        // A code without a check name of its own is reported under its subject.
        let check =
            if definition.check.is_empty() { subject.clone() } else { definition.check.to_owned() };
        Finding {
            code: Some(self),
            check,
            subject,
            host: None,
            status: match definition.severity {
                Severity::Fatal => FindingStatus::Bad,
                _ => FindingStatus::Warn,
            },
            is_risk: definition.severity == Severity::Warning,
            detail: text.into(),
            fix: None,
            matters: true,
            has_lasted: false,
        }
    }

    pub(crate) fn finding_from_error(self, subject: &str, error: &Error) -> Finding {
        Finding {
            fix: (!error.hints().is_empty()).then(|| error.hints().join("; ")),
            ..self.finding(subject, error.to_string())
        }
    }

    pub(crate) fn pick_other_code_if(self, condition: bool, other: Self) -> Self {
        if condition { other } else { self }
    }
}

impl Finding {
    /// Creates the finding of a check that passed. By default, `doctor` shows it only with `--all`.
    pub(crate) fn ok(check: impl Into<String>, detail: impl Into<String>) -> Self {
        Self {
            code: None,
            check: check.into(),
            status: FindingStatus::Ok,
            matters: false,
            ..FindingCode::Other.finding("", detail)
        }
    }

    pub(crate) fn info(check: impl Into<String>, detail: impl Into<String>) -> Self {
        let mut finding = Self::ok(check, detail);
        finding.status = FindingStatus::Info;
        finding
    }

    /// Returns a check's findings, or a `CheckFailed` finding if the check could not run.
    pub(crate) fn from_check_result(check: &str, result: Result<Vec<Self>>) -> Vec<Self> {
        let add_prefix = |error: Error| error.with_prefix(&format!("cannot check the {check}"));
        result.unwrap_or_else(|error| {
            vec![FindingCode::CheckFailed.finding_from_error(check, &add_prefix(error))]
        })
    }

    pub fn id(&self) -> FindingId {
        (self.code, self.host.clone(), self.subject.clone())
    }

    pub fn is_problem_or_warning(&self) -> bool {
        self.matters && self.code.is_some()
    }

    pub fn is_problem(&self) -> bool {
        self.is_problem_or_warning() && !self.is_risk
    }

    /// Returns whether this finding is a problem that explains `effect`, so that `effect` need not
    /// be shown.
    pub(crate) fn is_cause_of(&self, effect: &Self) -> bool {
        let (Some(cause_code), Some(effect_code)) = (self.code, effect.code) else {
            return false;
        };

        let explains_code = effect_code.definition().explained_by.contains(&cause_code);
        // A finding without a host concerns all hosts, and a cause without a subject concerns
        // everything on its host.
        let covers_host = self.host.is_none() || effect.host.is_none() || self.host == effect.host;
        let covers_subject = self.subject.is_empty() || self.subject == effect.subject;
        self.is_problem() && explains_code && covers_host && covers_subject
    }

    pub fn fix_hint(&self) -> &str {
        self.fix.as_deref().unwrap_or("netpipe doctor")
    }

    /// Returns the detail, prefixed with the affected host's name unless that is `local_host`.
    pub fn detail_prefixed_with_remote_host(&self, local_host: &str) -> String {
        match self.host.as_deref().filter(|host| *host != local_host) {
            Some(host) => format!("host `{}`: {}", escape_and_truncate(host), self.detail),
            None => self.detail.clone(),
        }
    }

    /// Returns the finding in the short JSON form that `netpipe status` and `netpipe fabric` print.
    pub fn to_brief_json(&self) -> serde_json::Value {
        json!({
            "code": self.code, "subject": self.subject, "host": self.host, "check": self.check,
            "what": self.detail, "hint": self.fix_hint(),
        })
    }

    pub fn with_default_host(mut self, host: &str) -> Self {
        self.host.get_or_insert_with(|| host.to_owned());
        self
    }

    /// Overrides the name of the check that the finding is reported under. Check names are stable,
    /// and checks that share a finding code use this to keep theirs.
    pub(crate) fn with_check_name(mut self, check: &str) -> Self {
        check.clone_into(&mut self.check);
        self
    }

    /// Makes `doctor` show the finding even if the check found nothing wrong.
    pub(crate) fn with_shown_even_if_ok(mut self) -> Self {
        self.matters = true;
        self
    }

    /// Hides the finding unless `is_used` says that this host uses the checked feature. A finding
    /// with the status `Bad` is never hidden.
    pub(crate) fn with_hidden_unless_feature_used(mut self, is_used: bool) -> Self {
        if !is_used && self.status != FindingStatus::Bad {
            self.matters = false;
        }
        self
    }

    pub(crate) fn with_fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }
}

pub(crate) fn serialize_as_brief_json<S: Serializer>(
    findings: &[Finding],
    serializer: S,
) -> std::result::Result<S::Ok, S::Error> {
    serializer.collect_seq(findings.iter().map(Finding::to_brief_json))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_lists_each_code_with_its_severity_and_min_duration() {
        let page = include_str!("../../../../docs/reference-failures.md");
        for (code, definition) in FINDING_CODE_DEFINITIONS {
            let kind = match (definition.severity, definition.min_duration.as_secs()) {
                (Severity::Warning, 0) => "warning".into(),
                (_, 0) => "problem".into(),
                (_, seconds) => format!("problem after {seconds} s"),
            };
            let start = format!("| {kind} |");
            let name = format!("`{}`", json!(code).as_str().unwrap());
            let is_its_row = |row: &str| row.starts_with(&start) && row.contains(&name);
            assert!(page.lines().any(is_its_row), "{start} {name}");
        }
    }

    /// A cycle in `explained_by` would make all findings of the cycle hide each other.
    #[test]
    fn no_code_explains_itself() {
        for (code, definition) in FINDING_CODE_DEFINITIONS {
            let mut causes = definition.explained_by.to_vec();
            // Without a cycle, a chain of causes ends within as many steps as there are codes.
            for _step in 0..FINDING_CODE_DEFINITIONS.len() {
                causes = Vec::from_iter(
                    causes.iter().flat_map(|cause| cause.definition().explained_by).copied(),
                );
                causes.sort_unstable();
                causes.dedup();
            }
            assert_eq!(causes, [], "{code:?}");
        }
    }

    #[test]
    fn a_cause_explains_only_its_own_host_and_subject() {
        let finding_on =
            |code: FindingCode, host, subject| code.finding(subject, "").with_default_host(host);
        let crash = finding_on(FindingCode::ContainerCrashing, "h1", "web");
        assert!(crash.is_cause_of(&finding_on(FindingCode::LabelMistake, "h1", "web")));
        assert!(!crash.is_cause_of(&finding_on(FindingCode::LabelMistake, "h1", "db")));
        assert!(!crash.is_cause_of(&finding_on(FindingCode::LabelMistake, "h2", "web")));
        assert!(!crash.is_cause_of(&finding_on(FindingCode::FirewallBlocks, "h1", "web")));

        // A cause without a subject explains every subject on its host.
        let engine_down = finding_on(FindingCode::EngineDown, "h1", "");
        assert!(engine_down.is_cause_of(&finding_on(FindingCode::CheckFailed, "h1", "records")));
    }

    #[test]
    fn a_check_that_cannot_run_is_a_problem() {
        let findings =
            Finding::from_check_result("firewall", Err(Error::failed("no rules").with_hint("ask")));
        assert!(findings[0].is_problem());
        assert_eq!((&*findings[0].check, findings[0].fix_hint()), ("firewall", "ask"));
    }
}
