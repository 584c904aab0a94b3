//! Clients for the Docker and Podman APIs, and readers for those engines' state files. This crate
//! must not change the host's networking, or open the store.
//!
//! Start reading at `engine::EngineClient::find_container`.

mod api;
pub mod compose;
pub mod compose_config;
mod compose_down;
mod container;
mod discovery;
pub mod engine;
pub mod engine_info;
pub mod engine_socket;
pub mod engine_status;
pub mod event_history;
pub mod events;
pub mod health;
mod labels;
pub mod list;
pub mod network_settings;
pub mod networks;
pub mod podman_database;
pub mod ports;
pub mod run_state;
pub mod runc_init;
pub mod starting;
mod volumes;

pub use container::Container;
pub use engine::EngineClient;
pub use engine_info::EngineInfo;
pub use labels::EngineLabels;
pub use list::ListedContainer;
pub use starting::{StartingContainer, read_labels_of_starting_containers};
