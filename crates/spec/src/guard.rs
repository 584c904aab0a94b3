//! Guards are the settings that protect something, such as an access list. A guard goes only when
//! its removal is named, or when the file or hook that has set it omits it.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::TopologyName;
use netpipe_base::Error;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Guard {
    In,
    Out,
    PortSecurity,
    Internal,
    Exit,
    /// The traffic shaping of an interface.
    Limit,
    /// The traffic shaping of a veth pair's other end.
    PeerLimit,
}

impl Guard {
    pub fn cli_option_that_removes_guard(self) -> &'static str {
        match self {
            Self::In => "--no-in",
            Self::Out => "--no-out",
            Self::PortSecurity => "--no-port-security",
            Self::Internal => "--no-internal",
            Self::Exit => "--no-exit",
            Self::Limit | Self::PeerLimit => "shape --clear",
        }
    }
}

impl fmt::Display for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::In => "the access list `in`",
            Self::Out => "the access list `out`",
            Self::PortSecurity => "the port security",
            Self::Internal => "the setting `internal`",
            Self::Exit => "the exit",
            Self::Limit => "the traffic shaping",
            Self::PeerLimit => "the other end's traffic shaping",
        })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GuardSetter {
    #[default]
    Command,
    /// A container's device or labels, or the options of an engine's network.
    Engine,
    ComposeProvider,
    UnnamedTopology,
    /// A topology file, or the hooks of a Compose project.
    Topology(TopologyName),
}

/// What happens to a guard if a request omits it, and resets the options that it omits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OmittedGuardAction {
    Remove,
    Keep,
    Refuse,
}

/// Who has set each guard of an object. Nobody may remove a guard without an entry by omitting it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GuardSetters(BTreeMap<Guard, GuardSetter>);

impl GuardSetters {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, guard: Guard) -> Option<&GuardSetter> {
        self.0.get(&guard)
    }

    pub fn is_any_guard_set_by_someone_else(&self, setter: &GuardSetter) -> bool {
        self.0.values().any(|other| other != setter)
    }

    /// Notes that `setter` has named a guard. Files and hooks are repeated all the time, so they do
    /// not take over another's guard by naming the value that it has.
    pub fn record_who_set_guard(&mut self, guard: Guard, setter: &GuardSetter, has_changed: bool) {
        if has_changed || *setter == GuardSetter::Command || self.get(guard).is_none() {
            self.0.insert(guard, setter.clone());
        }
    }

    pub fn forget(&mut self, guard: Guard) {
        self.0.remove(&guard);
    }

    pub fn decide_keep_remove_or_refuse_omitted_guard(
        &self,
        guard: Guard,
        requester: &GuardSetter,
    ) -> OmittedGuardAction {
        if *requester == GuardSetter::Command {
            OmittedGuardAction::Refuse
        } else if self.get(guard) == Some(requester) {
            OmittedGuardAction::Remove
        } else {
            OmittedGuardAction::Keep
        }
    }
}

/// Builds the refusal of `--exact`. Each guard comes with the option that keeps it, such as
/// `--in 'none'`.
pub fn omitted_guards_error(subject: &str, guards: &[(Guard, String)]) -> Error {
    let join = |separator: &str, format: fn(&(Guard, String)) -> String| {
        Vec::from_iter(guards.iter().map(format)).join(separator)
    };
    let names = join(" and ", |(guard, _)| guard.to_string());
    let keeping = join(" ", |(_, option)| option.clone());
    let removing = join(" ", |(guard, _)| guard.cli_option_that_removes_guard().into());
    let pronoun = if guards.len() == 1 { "it" } else { "them" };

    Error::conflict(format!("--exact would remove {names} of {subject}"))
        .with_hint(format!("to keep {pronoun}, add {keeping}"))
        .with_hint(format!("to remove {pronoun}, add {removing}"))
}
