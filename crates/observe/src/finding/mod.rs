//! The result of a check, as all commands, the metrics and the other hosts get it.

mod codes;

pub use codes::FindingCode;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;

use codes::{FINDING_CODE_RULES, FindingCodeDefinition, Severity};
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

/// The field names are stable: they are those of `doctor --json`, and of an answer to another host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    /// None if the check has found nothing wrong.
    pub code: Option<FindingCode>,
    /// The name of the container, service or other thing. Empty for a whole host.
    pub subject: String,
    /// The host that it is about, unless all hosts share it.
    pub host: Option<String>,
    pub check: String,
    /// Together with `is_risk`, this is the severity.
    pub status: FindingStatus,
    #[serde(rename = "risk")]
    pub is_risk: bool,
    #[serde(alias = "what")]
    pub detail: String,
    #[serde(alias = "hint")]
    pub fix: Option<String>,
    /// Whether it concerns this host as it is used, so that `doctor` shows it without `--all`.
    pub matters: bool,
    /// Whether the check itself knows that it has lasted long enough to count.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_lasted: bool,
}

/// The code, host and subject, by which a finding is recognised again.
pub type FindingId = (Option<FindingCode>, Option<String>, String);

/// Release 0.4.0 sends no codes, and for a tunnel only `host`, `what` and `hint`.
impl Default for Finding {
    fn default() -> Self {
        FindingCode::Other.finding("", "")
    }
}

impl FindingCode {
    pub fn definition(self) -> &'static FindingCodeDefinition {
        &FINDING_CODE_RULES[self as usize].1
    }

    pub(crate) fn finding(
        self,
        subject: impl std::fmt::Display,
        text: impl Into<String>,
    ) -> Finding {
        let rule = self.definition();
        let subject = subject.to_string();
        let check = Some(rule.check).filter(|it| !it.is_empty());
        Finding {
            code: Some(self),
            check: check.unwrap_or(&subject).into(),
            subject,
            host: None,
            status: match rule.severity {
                Severity::Fatal => FindingStatus::Bad,
                _ => FindingStatus::Warn,
            },
            is_risk: rule.severity == Severity::Warning,
            detail: text.into(),
            fix: None,
            matters: true,
            has_lasted: false,
        }
    }

    /// A finding with the error's hints as its remedy.
    pub(crate) fn finding_from_error(self, subject: &str, error: &Error) -> Finding {
        Finding {
            fix: (!error.hints().is_empty()).then(|| error.hints().join("; ")),
            ..self.finding(subject, error.to_string())
        }
    }

    pub(crate) fn replaced_if(self, condition: bool, other: Self) -> Self {
        if condition { other } else { self }
    }
}

impl Finding {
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

    /// The findings of a check, or else the one that it could not run.
    pub(crate) fn from_check_result(check: &str, result: Result<Vec<Self>>) -> Vec<Self> {
        let cannot = |error: Error| error.with_prefix(&format!("cannot check the {check}"));
        result.unwrap_or_else(|error| {
            vec![FindingCode::CheckFailed.finding_from_error(check, &cannot(error))]
        })
    }

    pub fn id(&self) -> FindingId {
        (self.code, self.host.clone(), self.subject.clone())
    }

    /// Whether it is a problem or a warning.
    pub fn is_problem_or_warning(&self) -> bool {
        self.matters && self.code.is_some()
    }

    pub fn is_problem(&self) -> bool {
        self.is_problem_or_warning() && !self.is_risk
    }

    pub(crate) fn is_cause_of(&self, effect: &Self) -> bool {
        let codes = self.code.zip(effect.code);
        codes.is_some_and(|(cause, effect)| effect.definition().explained_by.contains(&cause))
            && self.is_problem()
            && (self.host.is_none() || effect.host.is_none() || self.host == effect.host)
            && (self.subject.is_empty() || self.subject == effect.subject)
    }

    pub fn fix_hint(&self) -> &str {
        self.fix.as_deref().unwrap_or("netpipe doctor")
    }

    /// The detail, for a reader on the host `own`.
    pub fn detail_with_remote_host(&self, own: &str) -> String {
        match self.host.as_deref().filter(|host| *host != own) {
            Some(host) => format!("host `{}`: {}", escape_and_truncate(host), self.detail),
            None => self.detail.clone(),
        }
    }

    /// Its form in the JSON of `status` and `fabric`.
    pub fn to_brief_json(&self) -> serde_json::Value {
        json!({
            "code": self.code, "subject": self.subject, "host": self.host, "check": self.check,
            "what": self.detail, "hint": self.fix_hint(),
        })
    }

    /// Gives it a host, unless it is about another one.
    pub fn with_default_host(mut self, host: &str) -> Self {
        self.host.get_or_insert_with(|| host.to_owned());
        self
    }

    /// Keeps the released name of a check that shares its code with another check.
    pub(crate) fn with_check_name(mut self, check: &str) -> Self {
        check.clone_into(&mut self.check);
        self
    }

    /// Shows the check even if it has found nothing wrong.
    pub(crate) fn always_shown(mut self) -> Self {
        self.matters = true;
        self
    }

    /// Hides a warning about a feature that this host does not use.
    pub(crate) fn hidden_unless_used(mut self, is_used: bool) -> Self {
        self.matters &= is_used || self.status == FindingStatus::Bad;
        self
    }

    pub(crate) fn with_fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }
}

pub(crate) fn serialize_as_brief_json<S: Serializer>(
    all: &[Finding],
    to: S,
) -> std::result::Result<S::Ok, S::Error> {
    to.collect_seq(all.iter().map(Finding::to_brief_json))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_each_code_with_its_severity_and_time() {
        let page = include_str!("../../../../docs/status.md");
        for (code, rule) in FINDING_CODE_RULES {
            let kind = match (rule.severity, rule.lasts.as_secs()) {
                (Severity::Warning, 0) => "warning".into(),
                (_, 0) => "problem".into(),
                (_, seconds) => format!("problem after {seconds} s"),
            };
            let row = format!("| `{}` | {kind} |", json!(code).as_str().unwrap());
            assert!(page.contains(&row), "{row}");
        }
    }

    /// Otherwise all findings of a circle would hide each other.
    #[test]
    fn no_code_explains_itself() {
        for (code, rule) in FINDING_CODE_RULES {
            let mut causes = rule.explained_by.to_vec();
            for _ in FINDING_CODE_RULES {
                causes = Vec::from_iter(
                    causes
                        .iter()
                        .flat_map(|it| it.definition().explained_by)
                        .copied(),
                );
                causes.sort_unstable();
                causes.dedup();
            }
            assert_eq!(causes, [], "{code:?}");
        }
    }

    #[test]
    fn a_cause_explains_only_its_own_host_and_subject() {
        let on =
            |code: FindingCode, host, subject| code.finding(subject, "").with_default_host(host);
        let crash = on(FindingCode::ContainerCrashing, "h1", "web");
        assert!(crash.is_cause_of(&on(FindingCode::LabelMistake, "h1", "web")));
        assert!(!crash.is_cause_of(&on(FindingCode::LabelMistake, "h1", "db")));
        assert!(!crash.is_cause_of(&on(FindingCode::LabelMistake, "h2", "web")));
        assert!(!crash.is_cause_of(&on(FindingCode::FirewallBlocks, "h1", "web")));
        assert!(on(FindingCode::EngineDown, "h1", "").is_cause_of(&on(
            FindingCode::CheckFailed,
            "h1",
            "records"
        )));
    }

    #[test]
    fn a_check_that_cannot_run_is_a_problem() {
        let found =
            Finding::from_check_result("firewall", Err(Error::failed("no rules").with_hint("ask")));
        assert!(found[0].is_problem());
        assert_eq!((&*found[0].check, found[0].fix_hint()), ("firewall", "ask"));
    }
}
