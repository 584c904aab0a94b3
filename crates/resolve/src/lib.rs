//! Reads facts: a target's namespace, the engines' containers, the host's links. It must not change anything, or open
//! the store.

pub mod abilities;
mod api;
pub mod awake;
pub mod cgroup;
pub mod connected;
pub mod created;
mod described;
pub mod docker;
pub mod endpoint;
pub mod events;
pub mod health;
pub mod history;
pub mod host;
pub mod inside;
mod inspect;
pub mod labels;
pub mod networks;
pub mod nic;
pub mod ovs;
pub mod place;
pub mod podman_database;
pub mod ports;
pub mod router;
pub mod running;
pub mod starting;
pub mod underlay;

pub use abilities::Abilities;
pub use docker::{Container, Engine};
pub use inside::Inside;
pub use place::{Place, Wait};
pub use starting::{Starting, about_to_start};
