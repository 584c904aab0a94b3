//! Tunes the C library's memory allocator.

/// Configures malloc to keep a long-lived process's heap small. Call this before starting threads.
/// By default, glibc gives each thread an arena that stays at its peak size, and stops unmapping
/// large blocks once the first has been freed (mallopt(3)).
#[allow(unsafe_code)]
pub fn tune_malloc_for_low_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` takes two integers, and locks the allocator itself.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
    }
}
