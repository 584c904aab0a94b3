//! The clients of Docker and Podman, and the readers of their files. It must not change the host's networking, or open
//! the store.

pub mod abilities;
mod api;
pub mod awake;
pub mod compose;
mod compose_down;
pub mod condition;
pub mod connected;
mod container;
pub mod created;
mod described;
pub mod docker;
pub mod endpoint;
pub mod events;
pub mod health;
pub mod history;
mod inspect;
mod labels;
pub mod listed;
pub mod networks;
pub mod podman_database;
pub mod ports;
pub mod starting;

pub use abilities::EngineInfo;
pub use container::Container;
pub use docker::EngineClient;
pub use labels::EngineLabels;
pub use listed::ListedContainer;
pub use starting::{StartingContainer, read_starting_container_labels};
