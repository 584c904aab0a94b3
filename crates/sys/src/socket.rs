//! Socket options that nix lacks, and classic BPF filters (socket(7), linux/filter.h).

use std::os::fd::AsRawFd;

use nix::errno::Errno;

pub(super) fn set_option<T>(
    socket: &impl AsRawFd,
    level: i32,
    name: i32,
    value: &T,
) -> nix::Result<()> {
    let fd = socket.as_raw_fd();
    let size = size_of::<T>() as libc::socklen_t;
    // SAFETY: the kernel reads `size` bytes of `value`, and what they point to, during the call.
    #[allow(unsafe_code)]
    let result = unsafe { libc::setsockopt(fd, level, name, (&raw const *value).cast(), size) };
    Errno::result(result).map(drop)
}

/// Builds a classic BPF instruction. A jump skips `jt` instructions if its condition is true, and
/// `jf` otherwise.
pub(super) fn bpf_instruction(code: u32, k: u32, jt: u8, jf: u8) -> libc::sock_filter {
    let code = code as u16;
    libc::sock_filter { code, jt, jf, k }
}

pub(super) fn attach_bpf_filter(
    socket: &impl AsRawFd,
    instructions: &mut [libc::sock_filter],
) -> nix::Result<()> {
    let len = instructions.len() as u16;
    let filter = instructions.as_mut_ptr();
    let program = libc::sock_fprog { len, filter };
    set_option(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)
}
