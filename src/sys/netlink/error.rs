//! The kernel's refusals.

use std::{fmt, io};

use nix::errno::Errno;

/// A refusal by the kernel: its errno and, where it gave one, its own words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelError {
    /// The positive errno.
    pub errno: i32,
    /// The extended-ack message (NLMSGERR_ATTR_MSG in linux/netlink.h).
    pub text: Option<String>,
}

impl KernelError {
    /// Whether the kernel said that the object does not exist.
    pub fn is_absent(&self) -> bool {
        [libc::ENODEV, libc::ENOENT, libc::ESRCH, libc::EADDRNOTAVAIL].contains(&self.errno)
    }

    pub fn is_exists(&self) -> bool {
        self.errno == libc::EEXIST
    }

    /// Whether others changed the same table meanwhile: the same request can succeed now.
    pub(in crate::sys) fn is_race(&self) -> bool {
        [libc::ERESTART, libc::EINTR, libc::EBUSY, libc::EAGAIN].contains(&self.errno)
    }
}

impl fmt::Display for KernelError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Errno::from_raw(self.errno).desc())?;
        match &self.text {
            Some(text) => write!(f, " (kernel: {text})"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for KernelError {}

impl From<io::Error> for KernelError {
    fn from(error: io::Error) -> Self {
        Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO)).into()
    }
}

impl From<Errno> for KernelError {
    fn from(error: Errno) -> Self {
        Self {
            errno: error as i32,
            text: None,
        }
    }
}

pub type KernelResult<T> = Result<T, KernelError>;
