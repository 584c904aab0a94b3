//! The error that the kernel returns for a netlink request.

use std::{fmt, io};

use nix::errno::Errno;

/// An error from the kernel: its errno, and its explanatory text if it sent one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelError {
    /// The errno, as a positive number.
    pub errno: i32,
    /// The extended-ack message (NLMSGERR_ATTR_MSG in linux/netlink.h).
    pub text: Option<String>,
}

impl KernelError {
    pub fn is_not_found(&self) -> bool {
        [libc::ENODEV, libc::ENOENT, libc::ESRCH, libc::EADDRNOTAVAIL].contains(&self.errno)
    }

    pub fn is_already_exists(&self) -> bool {
        self.errno == libc::EEXIST
    }

    /// Returns whether the error may be due to a concurrent change, so that repeating the request
    /// can succeed.
    pub(crate) fn is_retryable(&self) -> bool {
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
        Self { errno: error as i32, text: None }
    }
}

pub type KernelResult<T> = Result<T, KernelError>;
