//! Containers and namespaces as the targets of links: their state, and access to them.

pub mod enter;
pub mod listed;
pub mod names;
pub mod old_netns;
pub mod renamed;
pub mod services;
pub mod site;
pub mod target_state;
pub mod wait;
