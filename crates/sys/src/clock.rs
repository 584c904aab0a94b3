//! Formats timestamps in local time.

use std::mem::MaybeUninit;

/// Formats a Unix timestamp in the host's time zone, such as `2026-01-31 09:05:00`.
pub fn format_local_time(seconds: u64) -> Option<String> {
    let time = seconds.try_into().ok()?;
    let mut parts = MaybeUninit::uninit();
    // SAFETY: `localtime_r` returns either null, or its second argument after initialising it.
    #[allow(unsafe_code)]
    let parts = unsafe { libc::localtime_r(&raw const time, parts.as_mut_ptr()).as_ref() }?;

    let year = parts.tm_year + 1900;
    let month = parts.tm_mon + 1;
    let day = parts.tm_mday;
    let hour = parts.tm_hour;
    let minute = parts.tm_min;
    let second = parts.tm_sec;
    Some(format!("{year}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}"))
}
