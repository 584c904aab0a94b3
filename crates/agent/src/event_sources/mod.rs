//! The sources of events. Each has a thread, and only puts keys into the queue.

mod attachments;
pub mod engine;
pub mod kernel;
pub mod ovsdb;
mod services;
pub mod store;
