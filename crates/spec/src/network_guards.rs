//! Treats the guards of a network one by one, and apart from its other options.

use crate::guard::Guard;
use crate::{NetworkAddOptions, NetworkSpec, format_as_shell_options};

impl NetworkSpec {
    pub const GUARDS: [Guard; 5] =
        [Guard::In, Guard::Out, Guard::PortSecurity, Guard::Internal, Guard::Exit];

    /// Gives a guard the value that it has in `source`, which may be none.
    pub fn copy_guard_option_from_other_spec(&mut self, guard: Guard, source: &Self) {
        match guard {
            Guard::In => self.inbound.clone_from(&source.inbound),
            Guard::Out => self.outbound.clone_from(&source.outbound),
            Guard::PortSecurity => self.port_security = source.port_security,
            Guard::Internal => self.internal = source.internal,
            Guard::Exit => self.exit.clone_from(&source.exit),
            Guard::Limit | Guard::PeerLimit => {}
        }
    }

    fn default_spec_with_one_guard_option(&self, guard: Guard) -> Self {
        let mut spec = Self::default();
        spec.copy_guard_option_from_other_spec(guard, self);
        spec
    }

    #[must_use]
    pub fn without_security_guard_options(&self) -> Self {
        let mut spec = self.clone();
        for guard in Self::GUARDS {
            spec.copy_guard_option_from_other_spec(guard, &Self::default());
        }
        spec
    }

    pub fn has_same_value_for_guard_option(&self, guard: Guard, other: &Self) -> bool {
        self.default_spec_with_one_guard_option(guard)
            == other.default_spec_with_one_guard_option(guard)
    }

    pub fn has_guard(&self, guard: Guard) -> bool {
        !self.has_same_value_for_guard_option(guard, &Self::default())
    }

    pub fn list_security_guards_that_are_set(&self) -> impl Iterator<Item = Guard> {
        Self::GUARDS.into_iter().filter(|guard| self.has_guard(*guard))
    }

    /// Returns whether the guard is the access list `any`, which protects nothing.
    pub fn is_guard_an_allow_any_access_list(&self, guard: Guard) -> bool {
        let lists = self.default_spec_with_one_guard_option(guard).default_access_lists();
        let mut texts = lists.format_access_list_per_direction().into_iter();
        texts.any(|(_, text)| text.as_deref() == Some("any"))
    }

    /// Formats the option that sets the guard as it is, such as `--in none`.
    pub fn format_guard_option(&self, guard: Guard) -> String {
        format_as_shell_options(&NetworkAddOptions::from(
            self.default_spec_with_one_guard_option(guard),
        ))
        .to_string()
    }
}
