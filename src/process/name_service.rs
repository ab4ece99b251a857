//! Keeps a static binary from loading the libraries that `/etc/nsswitch.conf` names. They are built for the machine's glibc, not
//! for the one in the binary, and can crash it.
//!
//! This file uses no other module and no crate, because a test compiles it into a small static program.
#![allow(unsafe_code)]

/// Lets glibc look up names only in the files of `/etc` and in DNS, for which it needs no library. Must be called before any
/// other thread is started. A binary that uses the machine's glibc keeps the machine's configuration.
pub(crate) fn use_built_in_sources() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    {
        use std::ffi::{c_char, c_int};

        unsafe extern "C" {
            /// Declared in `nss.h`. Fails only for an unknown database, or without memory.
            fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
        }

        let others = [c"passwd", c"group", c"initgroups", c"shadow", c"services", c"protocols", c"networks"];
        for (database, sources) in
            others.map(|database| (database, c"files")).into_iter().chain([(c"hosts", c"files dns")])
        {
            // SAFETY: both strings end with a zero and are never freed.
            unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
        }
    }
}
