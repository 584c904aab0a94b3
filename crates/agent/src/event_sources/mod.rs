//! The agent's event sources. Each runs on its own thread, and only adds keys to the work queue.

mod attachments;
pub mod engine;
pub mod kernel;
pub mod ovsdb;
mod services;
pub mod store;
