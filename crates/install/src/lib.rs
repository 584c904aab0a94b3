//! Installs and upgrades netpipe on other hosts over SSH, and removes it from this one. It must not know the command
//! line's options or output.

#[cfg(feature = "cluster")]
pub mod deploy;
pub mod uninstall;
