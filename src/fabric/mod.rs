//! The control plane of a fabric: its hosts, its certificates, and the members of its store.
//!
//! Each host runs one `controller`. The managers' controllers accept joins, and one of them adds and removes the
//! store's voters. Container traffic does not depend on the control plane. See docs/design/fabric.md.

mod admin;
mod admit;
mod answer;
pub mod controller;
mod credentials;
mod enter;
mod init;
mod join;
mod leave;
mod listener;
mod manage;
mod member;
mod merge;
mod pki;
pub mod process;
mod recover;
mod roles;
mod seek;
mod tls;
mod token;
mod underlay;
mod wire;

pub use admin::Admin;
pub use enter::{Entered, UnderlayOptions};
pub use init::{FabricOptions, init};
pub use join::join;
pub use leave::leave;
pub use token::Token;

use std::path::Path;

use crate::error::{Error, Kind};
use crate::ops::records::membership::Membership;

/// Asks the managers whether this host was removed, and returns their error if it was.
pub fn removal(state_dir: &Path, own: &Membership) -> Option<Error> {
    let asked = wire::ask_managers::<wire::Renewal>(state_dir, own, &wire::Request::Renew);
    asked.err().filter(|error| error.kind() == Kind::NotFound)
}

/// The error of a command that needs a fabric.
pub fn no_fabric() -> Error {
    Error::not_found("this host is in no fabric")
        .hint("begin one with `netpipe fabric init`, or join one with `netpipe fabric join TOKEN`")
}
