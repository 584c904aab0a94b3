//! Read-only views of the host: lists, statistics, metrics, traces, graphs and diagnoses. This
//! crate must not change the host's networks, or know how a view is printed. It writes only its
//! caches, and the queries and responses that hosts exchange through the store.
//!
//! Start reading at `list::local_attachments`, and then `health::HealthReport::collect`.

pub mod access;
mod cache_file;
mod conntrack_usage;
pub mod doctor;
pub mod fabric;
pub mod finding;
pub mod graph;
pub mod health;
pub mod host_list;
pub mod list;
mod managed_network;
pub mod metrics;
pub mod remote_attachments;
pub mod service;
pub mod stats;
pub mod summary;
pub mod trace;
mod tunnels;
