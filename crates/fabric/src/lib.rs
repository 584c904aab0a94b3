//! The control plane of a fabric: its hosts, its certificates, and the members of its store. It must not know container
//! engines or the agent.
//!
//! Each host runs one `controller`. The managers' controllers accept joins, and one of them adds and removes the
//! store's voters. Container traffic does not depend on the control plane. See docs/design/fabric.md.

mod admin;
mod admit;
mod answer;
pub mod backup;
mod ca;
pub mod controller;
mod credentials;
mod enter;
mod init;
mod join;
mod leave;
mod listener;
mod manage;
mod member;
mod pki;
pub mod process;
mod reachable;
mod recover;
mod remove;
mod requirements;
mod roles;
mod rotate;
mod seek;
mod standing;
mod starts;
mod tls;
mod token;
mod tokens;
mod underlay;
mod wire;

pub use admin::Admin;
pub use enter::{Entered, UnderlayOptions};
pub use init::{FabricOptions, init};
pub use join::join;
pub use leave::{connected_containers, leave};
pub use remove::credentials_to_change;
pub use requirements::{Closed, Requirements};
pub use rotate::Rotated;
pub use token::{Token, TokenId};

use std::path::Path;

use netpipe_base::{Error, Kind};
use netpipe_context::records::membership::Membership;
use netpipe_context::records::removed;

/// Asks the managers whether this host was removed, and returns their error if it was.
pub fn removal(state_dir: &Path, own: &Membership) -> Option<Error> {
    if removed::own(state_dir) {
        return Some(removed::error());
    }
    let asked = wire::ask_managers::<wire::Renewal>(state_dir, own, &wire::Request::Renew);
    asked.err().filter(|error| error.kind() == Kind::NotFound)
}

/// Like [`removal`], but the managers answer without the store, so an outage causes no long wait.
pub fn told_removal(state_dir: &Path, own: &Membership) -> Option<Error> {
    if !removed::own(state_dir) {
        standing::ask(state_dir, &standing::others(own, std::iter::empty()));
    }
    removed::own(state_dir).then(removed::error)
}

/// The error of a command that needs a fabric.
pub fn no_fabric() -> Error {
    Error::not_found("this host is in no fabric").hint(
        "create one with `netpipe fabric add HOST` or `netpipe fabric init`, or join one \
            with `netpipe fabric join TOKEN`",
    )
}
