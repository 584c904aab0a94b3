//! The links of containers and namespaces: attach, detach, compare and repair.

pub mod at_start;
pub mod attach;
pub mod check;
pub mod detach;
pub mod dhcp;
mod displaced;
pub mod drift;
pub mod enter;
pub mod inspect;
pub mod kind;
pub mod names;
mod old_netns;
pub mod recover;
pub mod remove;
pub mod renamed;
pub mod repair;
pub mod sandbox;
pub mod shape;
pub mod site;
mod steps;
pub mod target_state;
mod transaction;
pub mod wait;
