//! The clients of Docker and Podman, and the readers of their files. It must not change the host's networking, or open
//! the store.

pub mod abilities;
mod api;
pub mod awake;
pub mod connected;
pub mod created;
mod described;
pub mod docker;
pub mod endpoint;
pub mod events;
pub mod health;
pub mod history;
mod inspect;
pub mod labels;
pub mod networks;
pub mod podman_database;
pub mod ports;
pub mod running;
pub mod starting;

pub use abilities::Abilities;
pub use docker::{Container, Engine};
pub use starting::{Starting, about_to_start};
