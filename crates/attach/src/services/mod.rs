//! Manages an attachment's role as a backend of services.

pub mod backend;
pub mod health;
pub mod service_labels;
