//! The control plane of a fabric: who is in it, its certificates, and the members of its store.
//!
//! Each host runs one `controller`. Those of the managers take joins, and one of them keeps the store's
//! voters right. No packet of a container depends on any of it. docs/design/fabric.md has the reasons.

mod address;
mod admin;
mod admit;
mod answer;
pub mod controller;
mod credentials;
mod listener;
mod enter;
mod init;
mod join;
mod leave;
mod manage;
mod member;
mod merge;
mod pki;
pub mod process;
mod roles;
mod tls;
mod token;
mod underlay;
mod wire;

pub use admin::Admin;
pub use enter::{Asked, Entered};
pub use init::{Founding, init};
pub use join::join;
pub use leave::leave;
pub use token::Token;

use std::path::Path;

use crate::error::{Error, Kind};
use crate::ops::context::membership::Membership;

/// The managers' word that they have removed this host, if they have.
pub fn removal(state_dir: &Path, own: &Membership) -> Option<Error> {
    let asked = wire::ask_managers::<wire::Renewal>(state_dir, own, &wire::Request::Renew);
    asked.err().filter(|error| error.kind() == Kind::NotFound)
}

/// The refusal of a command that needs a fabric.
pub fn no_fabric() -> Error {
    Error::not_found("this host is in no fabric")
        .hint("begin one with `netpipe fabric init`, or join one with `netpipe fabric join TOKEN`")
}
