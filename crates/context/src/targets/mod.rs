//! Containers and namespaces as the targets of links: their state, and access to them.

pub mod aliases;
pub mod compose_services;
pub mod interface_wait;
pub mod listed_names;
mod lookup;
pub mod netns_exec;
pub mod old_netns;
pub mod open_target;
pub mod renamed;
pub mod target_state;
