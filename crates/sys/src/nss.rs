//! The C library's sources of names (nsswitch.conf(5)).

/// Has a static program use only the sources that it contains; call it before threads start. Any other,
/// such as `resolve` or `mdns`, is a module for the host's own C library, and may crash beside this one.
#[allow(unsafe_code)]
pub fn restrict_to_builtin_sources() {
    #[cfg(target_env = "gnu")]
    {
        use libc::{c_char, c_int};
        unsafe extern "C" {
            /// Of nss.h.
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        // SAFETY: `getauxval` takes an integer, and the other call reads two constant strings.
        unsafe {
            // A dynamic program has the address of its loader here.
            if libc::getauxval(libc::AT_BASE) == 0 {
                __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr());
                __nss_configure_lookup(c"passwd".as_ptr(), c"files".as_ptr());
                __nss_configure_lookup(c"group".as_ptr(), c"files".as_ptr());
            }
        }
    }
}
