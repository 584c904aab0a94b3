//! Installs and removes netpipe.

#[cfg(feature = "cluster")]
pub mod deploy;
pub mod uninstall;
