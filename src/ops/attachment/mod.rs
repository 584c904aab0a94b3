//! The links of containers and namespaces: attach, detach, compare and repair.

pub mod at_start;
pub mod attach;
pub mod change;
pub mod check;
pub mod detach;
pub mod dhcp;
pub mod engine_network;
pub mod inspect;
pub mod link;
pub mod shape;
