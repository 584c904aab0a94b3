//! The C library's allocator.

/// Keeps the heap of a long-lived process small; call it before threads start. glibc gives each
/// thread an arena that keeps its peak size, and stops unmapping large blocks after the first one is
/// freed (mallopt(3)).
#[allow(unsafe_code)]
pub fn tune_malloc_for_low_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` takes two integers, and locks the allocator itself.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
    }
}
