//! The table that spreads the connections to a tenant's services over their backends, as a pure function of the
//! records.
//!
//! docs/design/services.md has the reasons.

mod fronts;
mod maps;
mod offers;
mod rules;

pub use fronts::{Fronts, describe, stale};
pub use maps::{Front, Holder, hairpin};
pub use rules::{frame, layout, shared_sets, spreading};

pub const TABLE: &str = "netpipe-services";

#[cfg(test)]
mod tests;
