//! A tenant's exit: the host link or source address that its outbound traffic must use.

pub mod compare;
pub mod desired;
pub mod diagnose;
pub mod validate;
