//! Configures the C library's name service sources (nsswitch.conf(5)).

/// Restricts a statically linked program to glibc's built-in NSS sources. Call this before starting
/// threads. Other sources, such as `resolve` or `mdns`, are modules built for the host's C library,
/// and may crash when loaded into this program.
#[allow(unsafe_code)]
pub fn restrict_to_builtin_sources() {
    #[cfg(target_env = "gnu")]
    {
        use libc::{c_char, c_int};
        unsafe extern "C" {
            /// Overrides the nsswitch.conf entry for one database. Declared in glibc's nss.h.
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        // SAFETY: `getauxval` takes an integer, and `__nss_configure_lookup` only reads two
        // constant strings.
        unsafe {
            // AT_BASE is the dynamic loader's address, so it is 0 in a statically linked program.
            if libc::getauxval(libc::AT_BASE) == 0 {
                __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr());
                __nss_configure_lookup(c"passwd".as_ptr(), c"files".as_ptr());
                __nss_configure_lookup(c"group".as_ptr(), c"files".as_ptr());
            }
        }
    }
}
