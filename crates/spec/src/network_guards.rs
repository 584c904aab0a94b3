//! Treats the guards of a network one by one, and apart from its other options.

use crate::guard::Guard;
use crate::{NetworkAddOptions, NetworkSpec, format_as_shell_options};

impl NetworkSpec {
    pub const GUARDS: [Guard; 5] =
        [Guard::In, Guard::Out, Guard::PortSecurity, Guard::Internal, Guard::Exit];

    /// Gives a guard the value that it has in `source`, which may be none.
    pub fn copy_guard(&mut self, guard: Guard, source: &Self) {
        match guard {
            Guard::In => self.inbound.clone_from(&source.inbound),
            Guard::Out => self.outbound.clone_from(&source.outbound),
            Guard::PortSecurity => self.port_security = source.port_security,
            Guard::Internal => self.internal = source.internal,
            Guard::Exit => self.exit.clone_from(&source.exit),
            Guard::Limit | Guard::PeerLimit => {}
        }
    }

    fn with_only_guard(&self, guard: Guard) -> Self {
        let mut spec = Self::default();
        spec.copy_guard(guard, self);
        spec
    }

    #[must_use]
    pub fn without_guards(&self) -> Self {
        let mut spec = self.clone();
        for guard in Self::GUARDS {
            spec.copy_guard(guard, &Self::default());
        }
        spec
    }

    pub fn has_same_guard(&self, guard: Guard, other: &Self) -> bool {
        self.with_only_guard(guard) == other.with_only_guard(guard)
    }

    pub fn has_guard(&self, guard: Guard) -> bool {
        !self.has_same_guard(guard, &Self::default())
    }

    pub fn list_guards(&self) -> impl Iterator<Item = Guard> {
        Self::GUARDS.into_iter().filter(|guard| self.has_guard(*guard))
    }

    /// Returns whether the guard is the access list `any`, which protects nothing.
    pub fn allows_everything(&self, guard: Guard) -> bool {
        let lists = self.with_only_guard(guard).default_access_lists();
        let mut texts = lists.text_by_direction().into_iter();
        texts.any(|(_, text)| text.as_deref() == Some("any"))
    }

    /// Formats the option that sets the guard as it is, such as `--in none`.
    pub fn format_guard_option(&self, guard: Guard) -> String {
        format_as_shell_options(&NetworkAddOptions::from(self.with_only_guard(guard))).to_string()
    }
}
