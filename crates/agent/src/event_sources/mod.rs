//! The agent's event sources. They watch the kernel, the container engines, Open vSwitch and the
//! store, and add keys to the work queue. They repair nothing themselves.

mod attachments;
pub mod engine;
pub mod kernel;
pub mod ovsdb;
mod services;
pub mod store;
